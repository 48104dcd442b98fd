"""Find out whether a pass makes a collective whose result reaches the loss, which then follows the size."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from shoal._support.patches import Patch
from shoal._support.tensors import is_dense

_METHODS = Patch(
    "The collectives of `torch.distributed.ProcessGroup`, and after one of them a `TorchFunctionMode`",
    active="In the forward passes of a restarted trainer's first step",
    purpose="A run whose loss depends on the other ranks keeps its size.",
)
# Each torch has only some of them. Their first argument receives the result.
_COLLECTIVES = {
    "gather": "allgather allgather_coalesced all_gather_single _allgather_base gather",
    "sum": "allreduce allreduce_coalesced reduce reduce_scatter reduce_scatter_single "
    "_reduce_scatter_base",
    "broadcast": "broadcast scatter",
    "exchange": "alltoall alltoall_base all_to_all_single recv",
}


class CollectiveWatch(TorchFunctionMode):
    """Follows the results of collectives through torch's functions, from its creation to :meth:`close`.

    A result that has become a Python number, as for a log, is no longer followed.
    """

    def __init__(self) -> None:
        super().__init__()
        self._sources = weakref.WeakKeyDictionary[torch.UntypedStorage, str]()
        self._stack = ExitStack()
        self._is_following = False
        for kind, names in _COLLECTIVES.items():
            for name in names.split():
                if (method := getattr(dist.ProcessGroup, name, None)) is not None:
                    wrapper = self._wrap(method, kind)
                    self._stack.callback(_METHODS.set(dist.ProcessGroup, name, wrapper))

    def _wrap(self, method: Callable[..., Any], kind: str) -> Callable[..., Any]:
        @functools.wraps(method)
        def follow_and_call(group: dist.ProcessGroup, *args: Any, **kwargs: Any) -> Any:
            self._note(args[:1], kind)
            if kind == "gather" and group.size() == 1:
                # For their gradients, scripts put their own features in place of the result's copy.
                inputs = filter(is_dense, tree_leaves(args[1:2]))
                self._note([each for each in inputs if each.dim() > 1], kind)
            if not self._is_following:  # Until now, compiled code has run as it does without shoal.
                self._is_following = True
                self._stack.enter_context(self)
            return method(group, *args, **kwargs)

        return follow_and_call

    def __torch_function__(
        self, func: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **kwargs or {})
        if not torch.compiler.is_compiling() and (kind := self.find_source((args, kwargs))):
            self._note(args[0] if func is Tensor.__setitem__ else result, kind)
        return result

    def _note(self, tree: object, kind: str) -> None:
        for tensor in filter(is_dense, tree_leaves(tree)):
            self._sources[tensor.untyped_storage()] = kind

    def find_source(self, tree: object) -> str:
        """Return the kind of collective from which one of these tensors is computed, if any."""
        storages = (tensor.untyped_storage() for tensor in filter(is_dense, tree_leaves(tree)))
        return next(filter(None, map(self._sources.get, storages)), "")

    def close(self) -> None:
        self._stack.close()
