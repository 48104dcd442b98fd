"""Let a training function that takes an optimizer train through the fleet."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from shoal._support.torch_internals import SCHEDULER_MARK
from shoal.errors import UsageError


class OptimizerProxy:
    """The value of :attr:`shoal.Fleet.optimizer`. Other attributes are those of the optimizer."""

    _optimizer: Optimizer
    _step: Callable[[], bool]
    backward: Callable[..., None]

    def __init__(
        self,
        optimizer: Optimizer,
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

    # Tells torch's schedulers not to wrap this method. shoal marks the optimizer as stepped itself.
    vars(step)[SCHEDULER_MARK] = True

    @property
    def __class__(self) -> type:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Pass the ``isinstance`` check of a scheduler."""
        return type(self._optimizer) if isinstance(self._optimizer, Optimizer) else OptimizerProxy

    def __eq__(self, other: object) -> bool:
        return self._optimizer is (other._optimizer if type(other) is OptimizerProxy else other)

    def __hash__(self) -> int:
        return hash(self._optimizer)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._optimizer, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._optimizer, name, value)

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy or pickle the optimizer itself, as in ``torch.save({"optimizer": optimizer}, path)``."""
        return next, (iter([self._optimizer]),)
