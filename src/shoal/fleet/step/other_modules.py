"""Average the gradients of DDP wrappers around modules that are not part of the fleet's model.

Such a module is a loss with parameters, or a discriminator. As under DDP, a call of the wrapper declares that a
backward pass may follow, and all workers with a batch must make the same calls.

The step's own backward passes leave each worker with a weighted share of the gradient. :class:`OtherModules`
collects those shares and sums them after the model's. Any other pass is averaged when it ends, by
:mod:`shoal.fleet.default_group.wrappers`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from shoal._support.tensors import is_dense
from shoal._support.torch_internals import ignored_by_ddp
from shoal._support.trees import read_bytes
from shoal.fleet.step.reducer import find_sparse_weights

Reduce = Callable[[Tensor], Tensor]
Gather = Callable[[str, bytes], Sequence[bytes]]
SavedGradient = Tensor | dict[str, Tensor] | None
"""A state holds only dense tensors, so a sparse gradient is saved as its indices and values."""

# Oldest first, each with the thread that made it. Only tests train on several threads.
_wrappers: WeakKeyDictionary[nn.Module, int] = WeakKeyDictionary()


def add_wrapper(wrapper: nn.Module) -> None:
    _wrappers[wrapper] = threading.get_ident()


def list_wrappers(thread: int | None = None) -> list[nn.Module]:
    """Return the DDP wrappers that a thread has made, by default this one, oldest first."""
    thread = thread or threading.get_ident()
    return [wrapper for wrapper, maker in list(_wrappers.items()) if maker == thread]


@torch.no_grad()
def average_gradients(
    model: nn.Module, average: Reduce, parameters: Iterable[Tensor] | None = None
) -> None:
    """Average the gradients of ``parameters``, by default all. Missing ones count as zero."""
    chosen = model.parameters() if parameters is None else parameters
    trainable = [p for p in chosen if p.requires_grad]
    sparse_weights = find_sparse_weights(model)
    for dtype in dict.fromkeys(p.dtype for p in trainable):
        group = [p for p in trainable if p.dtype == dtype]
        parts = [torch.zeros_like(p) if p.grad is None else p.grad for p in group]
        is_used = parts[0].new_tensor([p.grad is not None for p in group]).to_dense()
        flat = average(torch.cat([*(g.to_dense().flatten() for g in parts), is_used]))
        *means, usage = flat.split([*(p.numel() for p in group), len(group)])
        for parameter, mean, used in zip(group, means, usage.tolist(), strict=True):
            if used:
                gradient = torch.empty_like(parameter).copy_(mean.view(parameter.shape))
                parameter.grad = gradient.to_sparse(1) if parameter in sparse_weights else gradient


def list_gradients(parameters: Sequence[Tensor]) -> list[SavedGradient]:
    return [None if p.grad is None else _to_saved(p.grad.detach()) for p in parameters]


def _to_saved(gradient: Tensor) -> SavedGradient:
    if not gradient.is_sparse:
        return gradient
    gradient = gradient.coalesce()
    return {"indices": gradient.indices(), "values": gradient.values()}


def load_gradients(parameters: Sequence[Tensor], gradients: Sequence[SavedGradient]) -> None:
    """Give each parameter a copy with its own strides, which fused optimizers assume."""
    for parameter, saved in zip(parameters, gradients, strict=True):
        if isinstance(saved, dict):
            saved = torch.sparse_coo_tensor(
                saved["indices"], saved["values"], parameter.shape, check_invariants=True
            )
        if saved is None:
            parameter.grad = None
        elif saved.is_sparse:
            parameter.grad = saved.to(parameter, copy=True)
        else:
            parameter.grad = torch.empty_like(parameter).copy_(saved)


def broadcast_buffers(wrapper: nn.Module, gather: Gather, *, is_source: bool) -> None:
    """Give a wrapper the buffers that DDP would give it at its next call: those of rank 0."""
    module = wrapper.get_submodule("module")
    ignored = ignored_by_ddp(module)
    named = module.named_buffers() if wrapper.broadcast_buffers else ()
    buffers = [b for name, b in named if is_dense(b) and b.numel() and name not in ignored]
    if not buffers:
        return
    own = b"".join(read_bytes(buffer).tobytes() for buffer in buffers) if is_source else b""
    data = next(filter(None, gather("a broadcast of a DDP wrapper's buffers", own)), b"")
    if is_source or not data:  # Without data, the source was lost.
        return
    start = 0
    for buffer in buffers:
        value = torch.frombuffer(bytearray(data[start : start + buffer.nbytes]), dtype=buffer.dtype)
        start += buffer.nbytes
        # A constant buffer may be an expanded view, which cannot be written.
        if not torch.equal(value := value.view(buffer.shape).to(buffer.device), buffer):
            buffer.data.copy_(value)


class OtherModules:
    """The wrappers that the script calls in one fleet's steps.

    Attributes:
        called: those called since the step began, each with its parameters outside the model.
        in_optimizer: the parameters outside the model that the fleet's optimizer holds.
        is_collecting: whether one of the step's own backward passes is running.
        on_first_call: called before the step can update any of them.
    """

    def __init__(self, own: Iterable[Tensor], optimizer: torch.optim.Optimizer) -> None:
        self._own = set(own)
        self._thread = threading.get_ident()
        held = (p for group in optimizer.param_groups for p in group["params"])
        self.in_optimizer: list[Tensor] = [p for p in held if p not in self._own]
        self.called: dict[nn.Module, list[Tensor]] = {}
        self.is_collecting = False
        self.on_first_call: Callable[[], None] = lambda: None
        self._before: dict[Tensor, Tensor | None] = {}
        self._shares: dict[Tensor, Tensor] = {}

    def list_parameters(self, wrapper: nn.Module) -> list[Tensor]:
        """Return a wrapper's parameters that the fleet's reducer does not average."""
        return [p for p in wrapper.parameters() if p not in self._own]

    def averages(self, module: nn.Module) -> bool:
        """Return whether a wrapper averages the gradient of any of a module's parameters."""
        wrapped = {
            p for wrapper in list_wrappers(self._thread) for p in self.list_parameters(wrapper)
        }
        return any(p.requires_grad and p in wrapped for p in module.parameters())

    def begin(self) -> None:
        """Start a step."""
        self.called = {}
        self._before = {}
        self._shares = {}

    def note_call(self, wrapper: nn.Module) -> None:
        if wrapper in self.called:
            return
        parameters = [p for p in self.list_parameters(wrapper) if p.requires_grad]
        if not parameters:
            return
        if not self.called:
            self.on_first_call()
        self.called[wrapper] = parameters
        for parameter in parameters:
            gradient = parameter.grad
            self._before.setdefault(parameter, None if gradient is None else gradient.clone())

    @property
    def parameters(self) -> list[Tensor]:
        """Those of the wrappers that have been called, each once."""
        return list(self._before)

    @contextmanager
    def collecting(self) -> Generator[None]:
        """Add one backward pass to this worker's shares, and leave ``p.grad`` as it was."""
        with self._setting_aside():
            self.is_collecting = True
            try:
                yield
            finally:
                self.is_collecting = False
            for parameter in self._before:
                if (gradient := parameter.grad) is not None:
                    earlier = self._shares.get(parameter)
                    self._shares[parameter] = gradient if earlier is None else earlier + gradient

    @contextmanager
    def _setting_aside(self) -> Generator[None]:
        kept = {parameter: parameter.grad for parameter in self._before}
        for parameter in kept:
            parameter.grad = None
        try:
            yield
        finally:
            for parameter, gradient in kept.items():
                parameter.grad = gradient

    def publish(self, reduce: Reduce) -> list[Tensor]:
        """Add the reduced shares to ``p.grad``, and return them."""
        with self._setting_aside():
            for parameter, share in self._shares.items():
                parameter.grad = share
            average_gradients(nn.ModuleList(self.called), reduce, self._before)
            totals = {p: p.grad for p in self._before if p.grad is not None}
        self._shares = {}
        for parameter, total in totals.items():
            parameter.grad = total if parameter.grad is None else total + parameter.grad
        return list(totals.values())

    def undo(self) -> None:
        """Restore the gradients from before the step."""
        load_gradients(self.parameters, list(self._before.values()))

    def fill_missing(self) -> None:
        """Give gradients to code that will be undone. A ``GradScaler`` refuses an optimizer without any."""
        for wrapper, parameters in self.called.items():
            sparse_weights = find_sparse_weights(wrapper)
            for parameter in parameters:
                if parameter.grad is None:
                    zeros = torch.zeros_like(parameter)
                    parameter.grad = zeros.to_sparse(1) if parameter in sparse_weights else zeros

    def save_gradients(self) -> dict[str, list[SavedGradient]]:
        """Return the gradients that a plain loop has accumulated, without a copy."""
        return {key: list_gradients(group) for key, group in self._label_parameters().items()}

    def load_gradients(self, saved: Mapping[str, Sequence[SavedGradient]]) -> None:
        for key, group in self._label_parameters().items():
            if key in saved:
                load_gradients(group, saved[key])

    def _label_parameters(self) -> dict[str, list[Tensor]]:
        """Count from the newest wrapper, since those of earlier fleets may or may not be freed yet."""
        groups = filter(None, map(self.list_parameters, reversed(list_wrappers(self._thread))))
        return {f"{i}: {[p.numel() for p in group]}": group for i, group in enumerate(groups)}
