"""Read from the model's DDP wrappers whether the script wants a backward pass to be averaged.

DDP decides that in the forward pass, from ``require_backward_grad_sync``, and keeps its decision in
``require_forward_param_sync``. A pass stays local only if both are false, because an average too many changes
no result.
"""

from __future__ import annotations

from functools import cached_property

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from shoal.fleet.step.other_modules import list_wrappers


class NoSyncFlags:
    """The flags of the wrappers around a model or its parts. They are looked for at the first use."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model

    @cached_property
    def _wrappers(self) -> list[DistributedDataParallel]:
        own = set(self._model.parameters())
        modules = dict.fromkeys([*self._model.modules(), *list_wrappers()])
        wrappers = (each for each in modules if isinstance(each, DistributedDataParallel))
        return [wrapper for wrapper in wrappers if not own.isdisjoint(wrapper.parameters())]

    @property
    def are_set(self) -> bool:
        """Whether the current backward pass, and the forward pass before it, run under ``no_sync()``."""
        return bool(self._wrappers) and not any(
            wrapper.require_backward_grad_sync or wrapper.require_forward_param_sync
            for wrapper in self._wrappers
        )
