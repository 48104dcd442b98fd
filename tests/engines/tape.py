"""A CPU stand-in for CUDA graphs that replays the same operations on the same memory."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


class Tape:
    """Replays captured operations without running their Python code."""

    def __init__(self) -> None:
        self.recorded = self.replayed = 0

    def run(self, work: Callable[[], None]) -> None:
        with _Waiting():
            work()

    def record(self, work: Callable[[], None]) -> Callable[[], None]:
        self.recorded += 1
        with _Recording() as recording:
            work()
        recording.undo()

        def replay() -> None:
            self.replayed += 1
            recording.replay()

        return replay


class _Waiting(TorchDispatchMode):
    """Rejects operations that would synchronize with a device."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten._local_scalar_dense.default:
            raise RuntimeError("called a synchronizing operation")
        return func(*args, **(kwargs or {}))


class _Recording(_Waiting):
    """Every operation with its arguments and results, and what it overwrote."""

    def __init__(self) -> None:
        super().__init__()
        self._done: list[tuple[Any, Any, Any, Any]] = []
        self._before: list[tuple[Tensor, Tensor]] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        self._before += [(tensor, tensor.clone()) for tensor in _written(func, args, kwargs)]
        found = super().__torch_dispatch__(func, types, args, kwargs)
        self._done.append((func, args, kwargs, found))
        return found

    def undo(self) -> None:
        """Undo all writes, because capture must have no effect."""
        for tensor, before in reversed(self._before):
            tensor.copy_(before)
        self._before.clear()

    def replay(self) -> None:
        for func, args, kwargs, first in self._done:
            for mine, fresh in zip(_tensors(first), _tensors(func(*args, **kwargs)), strict=True):
                if mine.data_ptr() != fresh.data_ptr():
                    mine.copy_(fresh)


def _written(func: Any, args: Any, kwargs: Any) -> Iterator[Tensor]:
    for place, argument in enumerate(func._schema.arguments):
        # BatchNorm's schema does not declare that it writes the running statistics.
        is_told = argument.alias_info is not None and argument.alias_info.is_write
        if is_told or argument.name.startswith("running_"):
            given = args[place] if place < len(args) else kwargs.get(argument.name)
            yield from _tensors(given)


def _tensors(tree: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)]
