"""Let a training function that takes an optimizer train through the fleet."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from shoal.errors import UsageError


class OptimizerProxy:
    """The value of :attr:`shoal.Fleet.optimizer`. Other attributes are those of the optimizer."""

    _optimizer: torch.optim.Optimizer
    _step: Callable[[], bool]
    backward: Callable[..., None]

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        backward: Callable[..., None],
        step: Callable[[], bool],
    ) -> None:
        vars(self).update(_optimizer=optimizer, _step=step, backward=backward)

    def step(self, closure: Callable[[], Tensor] | None = None) -> bool:
        if closure is not None:
            raise UsageError(
                "fleet.optimizer.step() takes no closure. Compute the loss, and call "
                "optimizer.backward(loss) and optimizer.step()."
            )
        return self._step()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._optimizer, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._optimizer, name, value)

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy or pickle the optimizer itself, as in ``torch.save({"optimizer": optimizer}, path)``."""
        return next, (iter([self._optimizer]),)
