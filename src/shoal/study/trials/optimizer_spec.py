"""The optimizer table that recipes, studies and simulations share."""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cached_property
from pathlib import Path
from typing import Any, cast

import torch
from torch import Tensor

from shoal._support.config import ConfigTable, check_type, suggest
from shoal._support.user_code import load_callable, wrap_user_errors
from shoal.errors import UsageError
from shoal.study.trials.space import cast_like

_TORCH_OPTIMIZERS: Mapping[str, Any] = {
    name.lower(): cls
    for name, cls in sorted(vars(torch.optim).items())
    # LBFGS needs a closure, and SparseAdam sparse gradients.
    if inspect.isclass(cls) and name not in ("Optimizer", "LBFGS", "SparseAdam")
}
_SGD_FORMS: Mapping[str, Mapping[str, Any]] = {
    "sgd": {},
    "heavy_ball": {"momentum": 0.9},
    "nesterov": {"momentum": 0.9, "nesterov": True},
}
OPTIMIZER_NAMES = tuple({**_SGD_FORMS, **_TORCH_OPTIMIZERS})


@dataclass(frozen=True, kw_only=True)
class ParameterGroup:
    """The parameters that meet all given conditions, and the options that differ for them.

    Attributes:
        match: Shell-style patterns, one of which the parameter's name must match.
        max_ndim: The most dimensions. 1 selects biases and the scales of normalization layers.
        lr_factor: Multiplies the optimizer's learning rate.
    """

    match: tuple[str, ...] = ("*",)
    max_ndim: int | None = None
    lr_factor: float = 1.0
    options: Mapping[str, Any] = field(default_factory=dict[str, Any], hash=False)

    @classmethod
    def from_table(cls, table: ConfigTable) -> ParameterGroup:
        """Read a table whose other keys are the optimizer's options."""
        if "match" not in table and "max_ndim" not in table:
            raise UsageError(f"{table.path} selects no parameters. Set match or max_ndim.")
        if "lr" in table:
            raise UsageError(f"{table.path} cannot set lr. Set lr_factor, which multiplies it.")
        given: dict[str, Any] = table.pick(max_ndim=int, lr_factor=float)
        if not 0 <= (factor := given.get("lr_factor", 1)) < math.inf:
            raise UsageError(f"{table.path_of('lr_factor')} must be at least 0, got {factor}.")
        if "match" in table:
            match = table.values["match"]
            given["match"] = tuple(
                [match] if isinstance(match, str) else table.list_of("match", str)
            )
        return cls(**given, options={k: v for k, v in table.values.items() if k not in given})

    def to_table(self) -> dict[str, Any]:
        """Invert :meth:`from_table`."""
        limit = {} if self.max_ndim is None else {"max_ndim": self.max_ndim}
        options = dict(sorted(self.options.items()))
        return {"match": list(self.match), **limit, "lr_factor": float(self.lr_factor), **options}

    def selects(self, name: str, parameter: Tensor) -> bool:
        """Return whether a parameter meets the conditions."""
        fits = self.max_ndim is None or parameter.ndim <= self.max_ndim
        return fits and any(fnmatchcase(name, pattern) for pattern in self.match)


def read_groups(table: ConfigTable) -> tuple[ParameterGroup, ...]:
    """Read the key ``groups`` of a table, if it has one."""
    return tuple(map(ParameterGroup.from_table, table.tables("groups")))


@dataclass(frozen=True, kw_only=True)
class OptimizerSpec:
    """An optimizer class with its options. Options that are not given keep the class's defaults.

    Attributes:
        name: A ``torch.optim`` class in lower case, ``heavy_ball`` or ``nesterov`` (SGD with a
            default momentum of 0.9), ``package.module:Class`` or ``file.py:Class``.
        options: The class's arguments. The members of a tuple may also be numbered, as in
            ``beta1``, and flags may be 0 or 1, so that a study can search them.
        groups: A parameter belongs to the first group that selects it. The others come first.
        base: The directory that a file is relative to.
    """

    name: str
    options: Mapping[str, Any] = field(default_factory=dict[str, Any], hash=False)
    groups: tuple[ParameterGroup, ...] = ()
    base: Path | None = field(default=None, compare=False)

    def __post_init__(self) -> None:
        if not self.is_custom and self.name not in OPTIMIZER_NAMES:
            raise UsageError(
                f"Unknown optimizer {self.name!r}. {suggest(self.name, OPTIMIZER_NAMES)} Refer to "
                "another class as package.module:Class or file.py:Class."
            )

    @classmethod
    def from_table(cls, values: Mapping[str, Any], base: Path | None = None) -> OptimizerSpec:
        """Read an ``optimizer`` table. Its ``clip`` is for the training loop to apply."""
        table = ConfigTable(values, "optimizer")
        options = {k: v for k, v in values.items() if k not in ("name", "groups", "clip")}
        name = table.require("name", str)
        return cls(name=name, options=options, groups=read_groups(table), base=base)

    @property
    def is_custom(self) -> bool:
        """Whether the class must be imported from the user's code or another package."""
        return ":" in self.name

    @cached_property
    def optimizer_class(self) -> Any:
        """The class, which is imported on first use."""
        if self.is_custom:
            return load_callable(self.name, self.base, "optimizer")
        return torch.optim.SGD if self.name in _SGD_FORMS else _TORCH_OPTIMIZERS[self.name]

    @cached_property
    def signature(self) -> dict[str, inspect.Parameter]:
        """The class's arguments after the parameters."""
        return dict(list(inspect.signature(self.optimizer_class).parameters.items())[1:])

    @cached_property
    def _members(self) -> dict[str, tuple[str, int]]:
        """Map each numbered option to its tuple's name and its position."""
        return {
            f"{name if name == 'eps' else name.removesuffix('s')}{index + 1}": (name, index)
            for name, argument in self.signature.items()
            for index in range(_count_members(argument.default))
        }

    @property
    def numeric_options(self) -> list[str]:
        """The options that a study can search."""
        names = [
            name
            for name, argument in self.signature.items()
            if isinstance(argument.default, int | float)
            and name not in ("capturable", "differentiable")
        ]
        return list(dict.fromkeys(["lr", *names, *self._members]))

    def split_options(self) -> tuple[dict[str, float], dict[str, Any]]:
        """Split the options into those that a study can search, and the others."""
        _ = self.arguments
        others = dict(self.options)
        numbers = {n: others.pop(n) for n in self.numeric_options if n in others}
        for option, (name, index) in self._members.items():
            if name in self.options:
                numbers[option] = self.arguments[name][index]
                others.pop(name, None)
        return {
            n: float(v) if v is True or v is False else check_type(v, float, f"optimizer.{n}")
            for n, v in numbers.items()
        }, others

    def takes(self, option: str) -> bool:
        """Return whether the class may accept an option."""
        is_open = any(a.kind is a.VAR_KEYWORD for a in self.signature.values())
        return is_open or option in self.signature or option in self._members

    @cached_property
    def arguments(self) -> dict[str, Any]:
        """The class's keyword arguments.

        Raises:
            UsageError: The class does not take an option.
        """
        arguments = self._convert(self.options, _SGD_FORMS.get(self.name, {}))
        if self.name == "nesterov" and not arguments["momentum"]:
            arguments["nesterov"] = False  # torch refuses it, but a search may draw momentum 0.
        return arguments

    def _convert(self, options: Mapping[str, Any], inherited: Mapping[str, Any]) -> dict[str, Any]:
        defaults = {name: argument.default for name, argument in self.signature.items()}
        arguments = dict(inherited)
        # A numbered member overrides its tuple.
        for option, value in sorted(options.items(), key=lambda item: item[0] in self._members):
            if not self.takes(option):
                raise UsageError(
                    f"{self.name} has no option {option!r}. Correct or remove optimizer.{option}. "
                    f"{suggest(option, self.signature)}"
                )
            if option in self._members:
                name, index = self._members[option]
                old = arguments.get(name, defaults[name])
                arguments[name] = (*old[:index], value, *old[index + 1 :])
            elif (count := _count_members(defaults.get(option))) not in (0, _count_members(value)):
                raise UsageError(f"optimizer.{option} must be {count} numbers, got {value}.")
            elif count:
                arguments[option] = tuple(value)
            else:
                arguments[option] = cast_like(defaults.get(option), value)
        return arguments

    @property
    def stacked_kind(self) -> str | None:
        """The name under which the stacked engines implement these settings, if they do."""
        if self.groups or self.name not in (*_SGD_FORMS, "adamw"):
            return None
        changed = {k for k, v in self.arguments.items() if v != self.signature[k].default}
        if not changed <= {"lr", "weight_decay", "momentum", "nesterov", "betas", "eps"}:
            return None
        if self.name == "adamw":
            return "adamw"
        if "nesterov" in changed:
            return "nesterov" if "momentum" in changed else None  # torch refuses the latter.
        return "heavy_ball" if "momentum" in changed and self.name == "sgd" else self.name

    def build(self, parameters: Iterable[tuple[str, Tensor]]) -> torch.optim.Optimizer:
        """Create the optimizer for named parameters. A group keeps its ``lr_factor`` as a key.

        Raises:
            UsageError: A group is empty, or the class rejects a value.
        """
        named = dict(parameters)
        groups = self._assign(named) if self.groups else list(named.values())
        with wrap_user_errors(f"The optimizer {self.name!r}"):
            optimizer = self.optimizer_class(groups, **self.arguments)
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise UsageError(
                f"{self.name} returned {type(optimizer).__name__}. Name a torch.optim.Optimizer."
            )
        if self.groups:
            for group in optimizer.param_groups:
                group["lr"] *= group.get("lr_factor", 1.0)
        return optimizer

    def _assign(self, named: Mapping[str, Tensor]) -> list[dict[str, Any]]:
        left = dict(named)
        groups: list[dict[str, Any]] = []
        for index, group in enumerate(self.groups):
            names = [name for name, parameter in left.items() if group.selects(name, parameter)]
            if not names:
                raise UsageError(
                    f"optimizer.groups[{index}] selects none of the remaining parameters "
                    f"({', '.join(list(left)[:8])}{', ...' * (len(left) > 8)}). Correct or remove it."
                )
            options = self._convert(group.options, self.arguments)
            groups.append(
                {**options, "params": [left.pop(n) for n in names], "lr_factor": group.lr_factor}
            )
        return [{"params": list(left.values())}, *groups] if left else groups


def _count_members(value: object) -> int:
    return len(cast("list[object]", value)) if isinstance(value, list | tuple) else 0
