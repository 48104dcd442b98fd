"""The optimizer and search space of one curve in a study."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from shoal.errors import UsageError
from shoal.trials.schedule import SCHEDULE_PARAMETERS, ScheduleName
from shoal.trials.space import LIMITS, Space
from shoal.trials.torch_optimizers import TORCH_OPTIMIZERS, list_options

OptimizerName = str

OPTIMIZERS: Mapping[str, Mapping[str, float | None]] = {
    "sgd": {"lr": None, "weight_decay": 0.0},
    "heavy_ball": {"lr": None, "momentum": None, "weight_decay": 0.0},
    "nesterov": {"lr": None, "momentum": None, "weight_decay": 0.0},
    "adamw": {"lr": None, "beta1": 0.9, "beta2": 0.999, "eps": 1e-8, "weight_decay": 0.01},
}
"""Default hyperparameters per optimizer. None marks a required one."""

OPTIMIZER_NAMES = tuple({**OPTIMIZERS, **TORCH_OPTIMIZERS})


@dataclass(frozen=True, kw_only=True)
class CurveSpec:
    """An optimizer with its searched and fixed hyperparameters.

    The optimizers match torch's. With g the gradient of the mean loss plus ``weight_decay`` w:

        sgd          w <- w - lr g
        heavy_ball   v <- momentum v + g,  w <- w - lr v
        nesterov     v <- momentum v + g,  w <- w - lr (g + momentum v)
        adamw        Adam with decoupled ``weight_decay``

    Other ``torch.optim`` classes go by their lower-case names and take their own numeric arguments.
    Every curve may set ``warmup_steps`` and ``clip``, the maximum gradient norm. Any other parameter
    goes to the workload; see ``Workload.tuned``.

    Args:
        space: The search space for all batch sizes.
        spaces: Overrides per batch size, with the same parameters in the same order.
        schedule: "linear_decay" and "cosine" add the parameters ``decay_steps`` and ``end_factor``,
            which is 0 by default for "cosine".
        fixed: Values of parameters that are not searched.

    Raises:
        UsageError: A name is unknown, or a parameter is missing, duplicated or out of range.
    """

    optimizer: OptimizerName
    space: Space
    spaces: Mapping[int, Space] = field(default_factory=dict[int, Space])
    schedule: ScheduleName = "constant"
    fixed: Mapping[str, float] = field(default_factory=dict[str, float])

    def __post_init__(self) -> None:
        if self.optimizer not in OPTIMIZER_NAMES:
            raise UsageError(
                f"Unknown optimizer {self.optimizer!r}. Expected one of: {', '.join(OPTIMIZER_NAMES)}."
            )
        if self.schedule not in SCHEDULE_PARAMETERS:
            raise UsageError(
                f"Unknown schedule {self.schedule!r}. Expected one of: "
                f"{', '.join(SCHEDULE_PARAMETERS)}."
            )
        object.__setattr__(self, "fixed", dict(self.fixed))
        object.__setattr__(self, "spaces", dict(sorted(self.spaces.items())))
        for batch, space in self.spaces.items():
            if list(space) != list(self.space):
                raise UsageError(
                    f"The space for batch size {batch} has {list(space)}, but must have the same "
                    f"parameters in the same order as the default space: {list(self.space)}."
                )
        self._check_parameters()

    @property
    def defaults(self) -> dict[str, float | None]:
        """The default of every parameter; None if it must be searched or fixed."""
        wanted: dict[str, float | None] = dict(OPTIMIZERS.get(self.optimizer, {"lr": None}))
        return wanted | dict.fromkeys(SCHEDULE_PARAMETERS[self.schedule])

    @property
    def _own_parameters(self) -> list[str]:
        options = [] if self.optimizer in OPTIMIZERS else list_options(self.optimizer)
        decay = ["end_factor"] if self.schedule == "cosine" else []
        return list(dict.fromkeys([*self.defaults, *options, *decay, "warmup_steps", "clip"]))

    @property
    def workload_parameters(self) -> list[str]:
        """The searched and fixed parameters that go to the model or loss."""
        own = self._own_parameters
        return [name for name in (*self.space, *self.fixed) if name not in own]

    def space_at(self, global_batch: int) -> Space:
        """Return the search space for a batch size."""
        return self.spaces.get(global_batch, self.space)

    def parameters(self, global_batch: int, unit: tuple[float, ...]) -> dict[str, float]:
        """Return the searched, fixed and default parameters at the point ``unit``."""
        given = dict(self.fixed) | self.space_at(global_batch).parameters(unit)
        found = self.defaults | given
        return {name: value for name, value in found.items() if value is not None}

    def draws_as(self, other: CurveSpec, global_batches: Sequence[int]) -> bool:
        """Return whether ``other`` draws the same trials at all ``global_batches``."""
        alike = ("optimizer", "schedule", "fixed")
        return all(getattr(self, name) == getattr(other, name) for name in alike) and all(
            self.space_at(batch) == other.space_at(batch) for batch in global_batches
        )

    def canonical(self) -> dict[str, object]:
        """Convert to JSON values."""
        facts: dict[str, object] = {
            "optimizer": self.optimizer,
            "schedule": self.schedule,
            "fixed": {name: float(self.fixed[name]) for name in sorted(self.fixed)},
            "space": self.space.canonical(),
        }
        if self.spaces:
            facts["space_at"] = {str(b): space.canonical() for b, space in self.spaces.items()}
        return facts

    def _check_parameters(self) -> None:
        known = self.defaults
        for name in self.workload_parameters:
            if name in LIMITS:
                raise UsageError(
                    f"Unknown parameter {name!r}. {self.optimizer} with the schedule "
                    f"{self.schedule} has {', '.join(self._own_parameters)}."
                )
        for name, value in self.fixed.items():
            if name in self.space:
                raise UsageError(
                    f"The parameter {name!r} is both fixed and searched. Remove one of them."
                )
            if name in LIMITS:
                LIMITS[name].check(name, value, value)
            elif not math.isfinite(value):
                raise UsageError(f"{name} must be finite, got {value}.")
        for name, value in known.items():
            if value is None and name not in self.space and name not in self.fixed:
                raise UsageError(
                    f"Missing parameter {name!r}, which {self.optimizer} with the schedule "
                    f"{self.schedule} requires. Add a range to `space` or a value to `fixed`."
                )
