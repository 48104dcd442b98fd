"""Map points of the unit cube to hyperparameter values.

For u in [0, 1), each range increases with u, so its upper side is the same in both coordinates:

    Linear       v = min + u (max - min)
    Log          v = min (max / min)^u
    ReverseLog   v = 1 - (1 - min) ((1 - max) / (1 - min))^u          1 - v is log-uniform
    Integer      v = floor(min + u (max + 1 - min)), at most max      or log-uniform
    Discrete     v = values[floor(u n)]

Invalid ranges raise ``UsageError``.

Source: The search spaces released with Shallue et al. 2019 (types DOUBLE, INTEGER and DISCRETE;
scales LINEAR_SCALE, LOG_SCALE and REVERSE_LOG_SCALE).

Deviates: Integer can draw ``max``, which a truncated uniform draw never does.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar

from shoal.errors import UsageError

_BELOW_ONE = 1 - 2.0**-53


def _check_ends(scale: str, low: float, high: float, *, whole: bool = False) -> None:
    for name, value in (("min", low), ("max", high)):
        if not math.isfinite(value):
            raise UsageError(f"{name} of the {scale} range must be finite, got {value}.")
    for name, value in (("min", low), ("max", high)):
        if whole and value != int(value):
            raise UsageError(
                f"{name} of an {scale} range must be an integer, got {value}. Round it or use the "
                "linear scale."
            )
    if low >= high:
        raise UsageError(
            f"The {scale} range needs min < max, got {low:g} and {high:g}. Swap them, or put a "
            "constant in the curve's `fixed`."
        )


def _inside(u: float) -> float:
    if not 0 <= u <= 1:
        raise ValueError(f"A unit coordinate must be in [0, 1], got {u}.")
    return min(u, _BELOW_ONE)


@dataclass(frozen=True, kw_only=True)
class Linear:
    """A uniform range with finite ``min < max``."""

    kind: ClassVar[str] = "linear"
    min: float
    max: float

    def __post_init__(self) -> None:
        _check_ends(self.kind, self.min, self.max)

    def value(self, u: float) -> float:
        """Return the value at ``u`` in [0, 1]."""
        return min(self.min + _inside(u) * (self.max - self.min), self.max)

    def unit(self, value: float) -> float:
        """Return the unit coordinate of ``value``, extrapolating outside the range."""
        return (value - self.min) / (self.max - self.min)

    def window(self, low: float, high: float) -> Linear:
        """Return the range between two unit coordinates, which may lie outside [0, 1]."""
        width = self.max - self.min
        return replace(self, min=self.min + low * width, max=self.min + high * width)


@dataclass(frozen=True, kw_only=True)
class Log:
    """A log-uniform range with finite ``0 < min < max``, for learning rates."""

    kind: ClassVar[str] = "log"
    min: float
    max: float

    def __post_init__(self) -> None:
        _check_ends(self.kind, self.min, self.max)
        if self.min <= 0:
            raise UsageError(
                f"min of a log range must be positive, got {self.min:g}. Raise it or use the "
                "linear scale."
            )

    def value(self, u: float) -> float:
        """Return the value at ``u`` in [0, 1]."""
        return min(max(self.min * (self.max / self.min) ** _inside(u), self.min), self.max)

    def unit(self, value: float) -> float:
        """Return the unit coordinate of ``value`` > 0, extrapolating outside the range."""
        return math.log(value / self.min) / math.log(self.max / self.min)

    def window(self, low: float, high: float) -> Log:
        """Return the range between two unit coordinates, which may lie outside [0, 1]."""
        ratio = self.max / self.min
        return replace(self, min=self.min * ratio**low, max=self.min * ratio**high)

    @property
    def decade(self) -> float:
        """The width of a factor of ten in unit coordinates."""
        return 1 / math.log10(self.max / self.min)


@dataclass(frozen=True, kw_only=True)
class ReverseLog:
    """A range that is log-uniform in 1 - v, with finite ``min < max < 1``, for momentum."""

    kind: ClassVar[str] = "reverse_log"
    min: float
    max: float

    def __post_init__(self) -> None:
        _check_ends(self.kind, self.min, self.max)
        if self.max >= 1:
            raise UsageError(
                f"max of a reverse_log range must be below 1, got {self.max:g}. Try 0.9999."
            )

    def value(self, u: float) -> float:
        """Return the value at ``u`` in [0, 1]."""
        rest = (1 - self.min) * ((1 - self.max) / (1 - self.min)) ** _inside(u)
        return min(max(1 - rest, self.min), self.max)

    def unit(self, value: float) -> float:
        """Return the unit coordinate of ``value`` < 1, extrapolating outside the range."""
        return math.log((1 - value) / (1 - self.min)) / math.log((1 - self.max) / (1 - self.min))

    def window(self, low: float, high: float) -> ReverseLog:
        """Return the range between two unit coordinates. A non-negative range stays non-negative."""
        ratio = (1 - self.max) / (1 - self.min)
        lowest = 1 - (1 - self.min) * ratio**low
        if self.min >= 0:
            lowest = max(lowest, 0.0)
        return replace(self, min=lowest, max=1 - (1 - self.min) * ratio**high)

    @property
    def decade(self) -> float:
        """The width of a factor of ten in 1 - v, in unit coordinates."""
        return 1 / math.log10((1 - self.min) / (1 - self.max))


@dataclass(frozen=True, kw_only=True)
class Integer:
    """An inclusive integer range with ``min < max``. With ``log``, ``min`` must be at least 1."""

    kind: ClassVar[str] = "integer"
    min: int
    max: int
    log: bool = False

    def __post_init__(self) -> None:
        _check_ends(self.kind, self.min, self.max, whole=True)
        object.__setattr__(self, "min", int(self.min))
        object.__setattr__(self, "max", int(self.max))
        if self.log and self.min < 1:
            raise UsageError(f"min of an integer log range must be at least 1, got {self.min}.")

    def value(self, u: float) -> int:
        """Return the value at ``u`` in [0, 1]."""
        u = _inside(u)
        if self.log:
            drawn = self.min * ((self.max + 1) / self.min) ** u
        else:
            drawn = self.min + u * (self.max + 1 - self.min)
        return min(max(math.floor(drawn), self.min), self.max)

    def unit(self, value: float) -> float:
        """Return the midpoint of the unit coordinates that map to ``value``."""
        if self.log:
            middle = math.sqrt(value * (value + 1))
            return math.log(middle / self.min) / math.log((self.max + 1) / self.min)
        return (value + 0.5 - self.min) / (self.max + 1 - self.min)

    def window(self, low: float, high: float) -> Integer:
        """Return the range between two unit coordinates, which may lie outside [0, 1]."""
        if self.log:
            ratio = (self.max + 1) / self.min
            ends = self.min * ratio**low, self.min * ratio**high - 1
            return replace(self, min=max(1, round(ends[0])), max=round(ends[1]))
        width = self.max + 1 - self.min
        return replace(
            self, min=round(self.min + low * width), max=round(self.min + high * width) - 1
        )


@dataclass(frozen=True, kw_only=True)
class Discrete:
    """A uniform choice among one or more distinct, finite numbers."""

    kind: ClassVar[str] = "discrete"
    values: tuple[float, ...]

    def __post_init__(self) -> None:
        object.__setattr__(self, "values", tuple(self.values))
        if not self.values:
            raise UsageError("A discrete parameter needs at least one value.")
        for value in self.values:
            if not math.isfinite(value):
                raise UsageError(f"Discrete values must be finite, got {value}.")
        if len(set(self.values)) < len(self.values):
            raise UsageError(
                f"The discrete values {list(self.values)} contain a value twice. Remove the "
                "duplicate."
            )

    @property
    def min(self) -> float:
        """The smallest value."""
        return min(self.values)

    @property
    def max(self) -> float:
        """The largest value."""
        return max(self.values)

    def value(self, u: float) -> float:
        """Return the value at ``u`` in [0, 1]."""
        return self.values[min(int(_inside(u) * len(self.values)), len(self.values) - 1)]

    def unit(self, value: float) -> float:
        """Return the midpoint of the coordinates that map to ``value``, or raise ``ValueError``."""
        return (self.values.index(value) + 0.5) / len(self.values)

    def window(self, low: float, high: float) -> Discrete:
        """Return this scale, since a list cannot be extrapolated."""
        return self


type Scale = Linear | Log | ReverseLog | Integer | Discrete

SCALES: Mapping[str, Callable[..., Scale]] = {
    scale.kind: scale for scale in (Linear, Log, ReverseLog, Integer, Discrete)
}


class ParameterLimits:
    """A parameter's valid range [least, below), which excludes ``least`` with ``open_below``."""

    def __init__(self, least: float, below: float = math.inf, *, open_below: bool = False) -> None:
        self.least, self.below, self.open_below = least, below, open_below

    def check(self, name: str, low: float, high: float) -> None:
        """Raise ``UsageError`` unless [low, high] is finite and within the limits."""
        if not (math.isfinite(low) and math.isfinite(high)):
            raise UsageError(f"{name} must be finite, got {high}.")
        if high >= self.below:
            raise UsageError(
                f"{name} must stay below {self.below:g}, got {high:g}. Try "
                f"{0.9999 if self.below == 1 else self.below / 2:g}."
            )
        if low < self.least or (self.open_below and low == self.least):
            rule = "above" if self.open_below else "at least"
            raise UsageError(f"{name} must be {rule} {self.least:g}, got {low:g}.")


LIMITS: Mapping[str, ParameterLimits] = {
    "lr": ParameterLimits(0.0, open_below=True),
    "momentum": ParameterLimits(0.0, 1.0),
    "beta1": ParameterLimits(0.0, 1.0),
    "beta2": ParameterLimits(0.0, 1.0),
    "eps": ParameterLimits(0.0, open_below=True),
    "weight_decay": ParameterLimits(0.0),
    "decay_steps": ParameterLimits(1.0),
    "end_factor": ParameterLimits(0.0),
    "warmup_steps": ParameterLimits(0.0),
    "clip": ParameterLimits(0.0, open_below=True),
}
"""The valid range of every optimizer and schedule parameter."""


class Space(Mapping[str, Scale]):
    """An ordered mapping from parameter names to scales. Coordinate k is parameter k.

    Raises:
        UsageError: The space is empty, or a range exceeds its parameter's :data:`LIMITS`.
    """

    def __init__(self, scales: Mapping[str, Scale]) -> None:
        self._scales = dict(scales)
        if not self._scales:
            raise UsageError(
                "The search space is empty. Add a range, such as lr = {scale = 'log', min = 1e-3, max = 1.0}."
            )
        for name, scale in self._scales.items():
            if name in LIMITS:
                LIMITS[name].check(name, scale.min, scale.max)

    def __getitem__(self, name: str) -> Scale:
        return self._scales[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._scales)

    def __len__(self) -> int:
        return len(self._scales)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Space) and list(self.items()) == list(other.items())

    def __hash__(self) -> int:
        return hash(tuple(self._scales.items()))

    def __repr__(self) -> str:
        return f"Space({self._scales!r})"

    def values(self) -> Sequence[Scale]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the scales in order."""
        return list(self._scales.values())

    def parameters(self, unit: Sequence[float]) -> dict[str, float]:
        """Map a point of the unit cube to values. An invalid point raises ``ValueError``."""
        pairs = zip(self._scales.items(), unit, strict=True)
        return {name: scale.value(u) for (name, scale), u in pairs}

    def unit(self, parameters: Mapping[str, float]) -> tuple[float, ...]:
        """Map values to a point of the unit cube, ignoring parameters that are not searched."""
        return tuple(scale.unit(parameters[name]) for name, scale in self._scales.items())

    def canonical(self) -> dict[str, dict[str, object]]:
        """Convert to JSON values, keeping the order."""
        return {name: scale_facts(scale) for name, scale in self._scales.items()}


def scale_facts(scale: Scale) -> dict[str, object]:
    """Convert a scale to JSON values, with its kind under ``scale``."""
    if isinstance(scale, Discrete):
        return {"scale": scale.kind, "values": list(scale.values)}
    facts: dict[str, object] = {"scale": scale.kind, "min": scale.min, "max": scale.max}
    if isinstance(scale, Integer) and scale.log:
        facts["log"] = True
    return facts


def cast_like(default: object, value: Any) -> Any:
    """Give a whole number the type of an integer or boolean default. Searches draw only floats."""
    is_whole = isinstance(value, float) and value.is_integer()
    return type(default)(value) if is_whole and isinstance(default, int) else value
