"""The optimizer, learning rate schedule and search space of one curve in a study.

A schedule is constant, linear or cosine, after an optional warm-up.
The decay's length, in optimizer steps, and its final factor are searched like the learning rate.
Deriving the length from the budget would make S depend on the budget.

Source: Shallue et al. 2019.
"""

from __future__ import annotations

import ast
import hashlib
import inspect
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

from shoal._support.config import ConfigTable, check_choice
from shoal.errors import UsageError
from shoal.scaling.schedules import MAKERS
from shoal.study.trials.optimizer_spec import OptimizerSpec, ParameterGroup
from shoal.study.trials.space import LIMITS, Space

ScheduleName = Literal["constant", "linear_decay", "cosine"]

SCHEDULE_PARAMETERS: Mapping[str, tuple[str, ...]] = {
    "constant": (),
    "linear_decay": ("decay_steps", "end_factor"),
    "cosine": ("decay_steps",),
    "polynomial": ("decay_steps",),
}
"""The parameters that each schedule requires."""


def lr_factor(schedule: str, step: int, parameters: Mapping[str, float]) -> float:
    """Return a trial's learning rate factor after ``step`` completed updates.

    The factor rises linearly from 0 for ``warmup_steps``. The decay starts after that. A linear
    one is 1 - (1 - end_factor) min(1, step / decay_steps).
    """
    warmup = round(parameters.get("warmup_steps", 0))
    if step < warmup:
        return step / warmup
    step -= warmup
    if schedule == "constant":
        return 1.0
    if schedule == "cosine":
        end, done = parameters.get("end_factor", 0.0), min(1.0, step / parameters["decay_steps"])
        return end + (1 - end) * (1 + math.cos(math.pi * done)) / 2
    assert schedule == "linear_decay", schedule
    return 1 - (1 - parameters["end_factor"]) * min(1.0, step / parameters["decay_steps"])


OptimizerName = str

OPTIMIZERS: Mapping[str, Mapping[str, float | None]] = {
    "sgd": {"lr": None, "weight_decay": 0.0},
    "heavy_ball": {"lr": None, "momentum": 0.9, "weight_decay": 0.0},
    "nesterov": {"lr": None, "momentum": 0.9, "weight_decay": 0.0},
    "adamw": {"lr": None, "beta1": 0.9, "beta2": 0.999, "eps": 1e-8, "weight_decay": 0.01},
}
"""Default hyperparameters per optimizer. None marks a required one."""

SCRIPT = "script"
"""The optimizer of a studied script, which is its own. ``lr`` is then a factor on its rates."""

_SCHEDULE_KEYS = ("warmup_steps", "decay_steps", "end_factor")


@dataclass(frozen=True, kw_only=True)
class CurveSpec:
    """An optimizer with its searched and fixed hyperparameters.

    The optimizers match torch's. With g the gradient of the mean loss plus ``weight_decay`` w:

        sgd          w <- w - lr g
        heavy_ball   v <- momentum v + g,  w <- w - lr v
        nesterov     v <- momentum v + g,  w <- w - lr (g + momentum v)
        adamw        Adam with decoupled ``weight_decay``

    Other ``torch.optim`` classes go by their lower-case names, and any other class by
    ``package.module:Class`` or ``file.py:Class``. Each takes its own numeric arguments.
    Every curve may set ``warmup_steps`` and ``clip``, the maximum gradient norm. Any other parameter
    goes to the workload; see ``Workload.tuned``.

    Args:
        space: The search space for all batch sizes.
        spaces: Overrides per batch size, with the same parameters in the same order.
        schedule: "linear_decay" and "cosine" add the parameters ``decay_steps`` and ``end_factor``,
            which is 0 by default for "cosine". A recipe's other schedules are also accepted.
        fixed: Values of parameters that are not searched.
        groups: Parameter groups, each a ``ParameterGroup`` or a table as in a recipe.
        options: The optimizer's arguments that are not numbers.
        schedule_options: Further keys of a recipe's schedule table, such as ``milestones_epochs``.
        base: Directory for a relative ``optimizer`` file. A study sets it to its own.
        optimizer_fingerprint: The recorded fingerprint of an optimizer class from a file.

    Raises:
        UsageError: A name is unknown, or a parameter is missing, duplicated or out of range.
    """

    optimizer: OptimizerName
    space: Space
    spaces: Mapping[int, Space] = field(default_factory=dict[int, Space])
    schedule: str = "constant"
    fixed: Mapping[str, float] = field(default_factory=dict[str, float])
    groups: Sequence[ParameterGroup | Mapping[str, Any]] = ()
    options: Mapping[str, Any] = field(default_factory=dict[str, Any])
    schedule_options: Mapping[str, Any] = field(default_factory=dict[str, Any])
    base: Path | None = field(default=None, compare=False, repr=False)
    optimizer_fingerprint: str | None = field(default=None, compare=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "groups", self._optimizer.groups)
        check_choice(self.schedule, MAKERS, "schedule")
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
        if any(key.startswith(("total_", "decay_")) for key in self.schedule_options):
            return wanted
        return wanted | dict.fromkeys(SCHEDULE_PARAMETERS.get(self.schedule, ()))

    @cached_property
    def _optimizer(self) -> OptimizerSpec:
        groups = tuple(
            ParameterGroup.from_table(ConfigTable(group, f"groups[{index}]"))
            if not isinstance(group, ParameterGroup)
            else group
            for index, group in enumerate(self.groups)
        )
        return OptimizerSpec(
            name="sgd" if self.optimizer == SCRIPT else self.optimizer,
            options=self.options,
            groups=groups,
            base=self.base,
        )

    @property
    def _own_parameters(self) -> list[str]:
        decay = ["end_factor"] if SCHEDULE_PARAMETERS.get(self.schedule) else []
        options = self._optimizer.numeric_options
        if self._optimizer.is_custom:  # Also arguments without a numeric default
            options += [
                name for name in (*self.space, *self.fixed) if name in self._optimizer.signature
            ]
        return list(dict.fromkeys([*self.defaults, *options, *decay, "warmup_steps", "clip"]))

    def optimizer_at(self, parameters: Mapping[str, float]) -> OptimizerSpec:
        """Return the optimizer of a trial with these ``parameters``."""
        others = (*_SCHEDULE_KEYS, "clip", *self.workload_parameters)
        values = {name: value for name, value in parameters.items() if name not in others}
        return replace(self._optimizer, options={**self.options, **values})

    def schedule_at(self, parameters: Mapping[str, float]) -> dict[str, Any]:
        """Return the schedule of a trial with these ``parameters``, as a recipe's table."""
        values = {key: parameters[key] for key in _SCHEDULE_KEYS if key in parameters}
        values |= {key: round(value) for key, value in values.items() if key.endswith("_steps")}
        return {"name": self.schedule, **self.schedule_options, **values}

    @cached_property
    def stacked_kind(self) -> OptimizerName | None:
        """The optimizer of the stacked engines that can train every trial, if there is one."""
        if self.optimizer not in OPTIMIZERS or self.groups or self.options:
            return None
        names = {*self.space, *self.fixed} & set(self._optimizer.numeric_options)
        extra = names - OPTIMIZERS[self.optimizer].keys()
        if extra == {"momentum"}:
            return "heavy_ball"
        return None if extra else self.optimizer

    def fingerprint_optimizer(self) -> str | None:
        """Hash the code of an optimizer class from a file. Installed classes count by name."""
        if not self.optimizer.rpartition(":")[0].endswith(".py"):
            return None
        source = ast.unparse(ast.parse(inspect.getsource(self._optimizer.optimizer_class)))
        return hashlib.sha256(source.encode()).hexdigest()

    @property
    def extras(self) -> dict[str, object]:
        """The optional settings in use, as JSON values. Omitting the rest keeps older hashes."""
        extras = {
            "groups": [group.to_table() for group in self._optimizer.groups],
            "options": dict(sorted(self.options.items())),
            "schedule_options": dict(sorted(self.schedule_options.items())),
            "optimizer_fingerprint": self.optimizer_fingerprint or self.fingerprint_optimizer(),
        }
        return {key: value for key, value in extras.items() if value}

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
        alike = ("optimizer", "schedule", "fixed", "extras")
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
            **self.extras,
        }
        if self.spaces:
            facts["space_at"] = {str(b): space.canonical() for b, space in self.spaces.items()}
        return facts

    def check_names(self) -> None:
        """Refuse unknown options, and parameters of other optimizers. Imports a custom class."""
        for name in self.workload_parameters:
            if name in LIMITS:
                raise UsageError(
                    f"Unknown parameter {name!r}. {self.optimizer} with the schedule "
                    f"{self.schedule} has {', '.join(self._own_parameters)}."
                )
        _ = self._optimizer.arguments

    def _check_parameters(self) -> None:
        known = self.defaults
        if not self._optimizer.is_custom:  # A stored study opens without the user's code.
            self.check_names()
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
