"""Keep all of an optimizer's state on every worker, although each rank updates only a part of it.

Such an optimizer, as distributed Muon is, has to exchange its results in ``step()``. From the first step
with a collective in it, the worker that changed a parameter's state therefore sends that state to the workers
that did not. Any worker can then write a checkpoint, serve a joiner, or take over the parameter.
"""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from shoal._support.tensors import is_dense
from shoal._support.torch_internals import tree_leaves
from shoal.errors import UsageError
from shoal.fleet.state.unpickler import load_torch_file
from shoal.fleet.step.collectives import StepCollectives

# Processors round differently. The sums of unrelated tensors differ by about their norm.
_TOLERANCE = 0.05

_Summary = list[tuple[float, float]]
"""The sum and the norm of each tensor and number in one parameter's state."""


class SplitStateSharing:
    """Encloses ``optimizer.step()``. An optimizer without collectives costs one pass in the first step.

    Attributes:
        has_collectives: Whether any step of the run had one, or None before the first. It is replicated.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, parameters: Sequence[Tensor]) -> None:
        self._optimizer = optimizer
        self._parameters = parameters
        self.has_collectives: bool | None = None

    @contextmanager
    def stepping(self, collectives: StepCollectives) -> Generator[None]:
        """Let the optimizer make collectives, and then share the state that it has changed.

        Raises:
            UsageError: Several workers changed one parameter's state, and differently.
            ShoalError: A peer was lost.
        """
        is_local = self.has_collectives is False
        before = [[]] * len(self._parameters) if is_local else self._summarize()
        calls = collectives.calls
        with collectives.optimizer_step():
            yield
            self.has_collectives = self.has_collectives or collectives.calls > calls
            if self.has_collectives:
                self._share(before, collectives.gather_from_all)

    def _summarize(self) -> list[_Summary]:
        state = self._optimizer.state
        return [_summarize(state.get(parameter, {})) for parameter in self._parameters]

    def _share(self, before: list[_Summary], gather: Callable[[bytes], list[bytes]]) -> None:
        own = {str(i): now for i, now in enumerate(self._summarize()) if now != before[i]}
        changes: list[dict[str, _Summary]] = [*map(json.loads, gather(json.dumps(own).encode()))]
        for number, summary in own.items():
            if not all(_is_close(summary, other.get(number, summary)) for other in changes):
                raise UsageError(
                    f"The optimizer keeps a different state for parameter {number} on each rank, which "
                    "would be lost with a worker. Use its single-device variant, or one that gives each "
                    "parameter's whole state to one rank."
                )
        if all(change.keys() == own.keys() for change in changes):
            return
        state = self._optimizer.state
        missing = [int(number) for number in own if not all(number in one for one in changes)]
        buffer = io.BytesIO()
        torch.save({i: state[self._parameters[i]] for i in missing}, buffer)
        for part in gather(buffer.getvalue()):
            received = load_torch_file(io.BytesIO(part), _to_own_device)
            for i in received.keys() - set(missing):
                state[self._parameters[i]] = received[i]


def _to_own_device(storage: Any, location: str) -> Any:
    return storage if location == "cpu" else storage.cuda()


def _summarize(state: object) -> _Summary:
    leaves = tree_leaves(state)
    tensors = [torch.as_tensor(v) for v in leaves if is_dense(v) or isinstance(v, float | int)]
    reals = (torch.view_as_real(t) if t.is_complex() else t for t in tensors)
    doubles = (tensor.detach().double().nan_to_num() for tensor in reals)
    return [(float(values.sum()), float(values.norm())) for values in doubles]


def _is_close(first: _Summary, second: _Summary) -> bool:
    return len(first) == len(second) and all(
        max(abs(a[0] - b[0]), abs(a[1] - b[1])) <= _TOLERANCE * max(a[1], b[1])
        for a, b in zip(first, second, strict=True)
    )
