"""Schedules: factors in [0, 1] of the learning rate, as functions of progress in samples.

Progress is counted in samples, not in steps, because the number of steps in an epoch changes with
the number of workers. Every schedule may begin with a linear warm-up from 0. A decay's length is
that of the run unless ``total_samples`` is given; :meth:`Schedule.resolve` fills it in.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from inspect import signature
from itertools import pairwise
from math import cos, inf, pi
from typing import Any, Protocol, SupportsFloat, cast

from shoal._support.config import check_type
from shoal.errors import UsageError
from shoal.scaling.checks import number_in, whole_number


class Schedule(Protocol):
    """A learning-rate factor as a function of the number of samples seen."""

    def resolve(self, total_samples: int) -> Schedule:
        """Return this schedule for a run of ``total_samples``, keeping any explicit length."""
        ...

    def __call__(self, samples: float) -> float:
        """Return the factor, in [0, 1], after ``samples`` samples."""
        ...


def _warmup(samples: float, warmup_samples: int) -> float:
    return 1.0 if samples >= warmup_samples else samples / warmup_samples


@dataclass(frozen=True, kw_only=True)
class Constant:
    """Factor 1 after a linear warm-up; made by :func:`constant` and :func:`linear_warmup`."""

    warmup_samples: int = 0

    def __post_init__(self) -> None:
        whole_number("schedules.constant", "warmup_samples", self.warmup_samples, at_least=0)

    def resolve(self, total_samples: int) -> Constant:
        return self

    def __call__(self, samples: float) -> float:
        return _warmup(samples, self.warmup_samples)


@dataclass(frozen=True, kw_only=True)
class Decay:
    """A decay from 1 at the end of the warm-up to ``floor`` at ``total_samples`` and beyond.

    With p = (samples - warmup_samples) / (total_samples - warmup_samples) and ``shape`` falling
    from 1 at p = 0 to 0 at p = 1, the factor is ``floor + (1 - floor) * shape(p)``. Made by
    :func:`linear_decay`, :func:`cosine` and :func:`polynomial`, or with a shape of your own.
    """

    owner: str
    shape: Callable[[float], float]
    warmup_samples: int = 0
    total_samples: int | None = None
    floor: float = 0.0

    def __post_init__(self) -> None:
        whole_number(self.owner, "warmup_samples", self.warmup_samples, at_least=0)
        if self.total_samples is not None:
            whole_number(self.owner, "total_samples", self.total_samples, at_least=1)
            if self.warmup_samples >= self.total_samples:
                raise UsageError(
                    f"{self.owner} expects warmup_samples to be below the schedule's {self.total_samples} "
                    f"samples, got {self.warmup_samples}. Lower warmup_samples, train longer, or raise "
                    "total_samples."
                )
        number_in(self.owner, "floor", self.floor, low=0.0, high=1.0)

    def resolve(self, total_samples: int) -> Decay:
        """Return this schedule for a run of ``total_samples``, keeping any explicit length.

        Raises:
            UsageError: the warm-up does not end before the run does.
        """
        if self.total_samples is not None:
            return self
        return replace(self, total_samples=total_samples)

    def __call__(self, samples: float) -> float:
        """Return the factor after ``samples`` samples.

        Raises:
            UsageError: the length is not known yet.
        """
        if self.total_samples is None:
            raise UsageError(
                f"{self.owner} has no length yet. Pass total_samples, or call "
                "resolve(total_samples) first."
            )
        if samples < self.warmup_samples:
            return _warmup(samples, self.warmup_samples)
        if samples >= self.total_samples:
            return float(self.floor)
        fraction = (samples - self.warmup_samples) / (self.total_samples - self.warmup_samples)
        return self.floor + (1.0 - self.floor) * self.shape(fraction)


def _decay(
    name: str, shape: Callable[[float], float], warmup: int, total: int | None, floor: float
) -> Decay:
    owner = f"schedules.{name}"
    return Decay(owner=owner, shape=shape, warmup_samples=warmup, total_samples=total, floor=floor)


def _linear_shape(fraction: float) -> float:
    return 1.0 - fraction


def _cosine_shape(fraction: float) -> float:
    return 0.5 * (1.0 + cos(pi * fraction))


@dataclass(frozen=True, kw_only=True)
class _PowerShape:
    power: float

    def __call__(self, fraction: float) -> float:
        return (1.0 - fraction) ** self.power


@dataclass(frozen=True, kw_only=True)
class Step:
    """``factor`` to the power of milestones passed, after a linear warm-up; see :func:`step`."""

    milestones_samples: tuple[int, ...]
    factor: float = 0.1
    warmup_samples: int = 0

    def __post_init__(self) -> None:
        owner = "schedules.step"
        whole_number(owner, "warmup_samples", self.warmup_samples, at_least=0)
        number_in(owner, "factor", self.factor, low=0.0, high=1.0)
        if not self.milestones_samples:
            raise UsageError(
                "schedules.step expects milestones_samples to have at least one entry. Use "
                "schedules.constant() for no decay."
            )
        for milestone in self.milestones_samples:
            whole_number(owner, "milestones_samples", milestone, at_least=1)
        rises = all(left < right for left, right in pairwise(self.milestones_samples))
        if not rises or self.milestones_samples[0] < self.warmup_samples:
            raise UsageError(
                "schedules.step expects milestones_samples to be increasing and not below "
                f"warmup_samples ({self.warmup_samples}), got {self.milestones_samples}."
            )

    def resolve(self, total_samples: int) -> Step:
        return self

    def __call__(self, samples: float) -> float:
        """Return the factor. A milestone applies once ``samples`` reaches it."""
        passed = sum(samples >= milestone for milestone in self.milestones_samples)
        return _warmup(samples, self.warmup_samples) * self.factor**passed


@dataclass(frozen=True)
class FunctionSchedule:
    """A plain function from samples to a factor, which may exceed 1."""

    function: Callable[..., object]

    def resolve(self, total_samples: int) -> FunctionSchedule:
        return self

    def __call__(self, samples: float) -> float:
        factor = self.function(int(samples))
        if not isinstance(factor, SupportsFloat) or not 0 <= float(factor) < inf:
            raise UsageError(
                f"The schedule returned {factor!r} at {int(samples)} samples. Return a finite factor of "
                "at least 0, which multiplies the optimizer's lr."
            )
        return float(factor)


def constant(warmup_samples: int = 0) -> Constant:
    """Hold the factor at 1, after a linear warm-up from 0 over ``warmup_samples``.

    Raises:
        UsageError: ``warmup_samples`` is not an integer >= 0.
    """
    return Constant(warmup_samples=warmup_samples)


def linear_warmup(warmup_samples: int) -> Constant:
    """Raise the factor linearly from 0 to 1 over ``warmup_samples``, then hold it.

    Raises:
        UsageError: ``warmup_samples`` is not an integer >= 1.

    Example:
        >>> linear_warmup(100)(25)
        0.25
    """
    whole_number("schedules.linear_warmup", "warmup_samples", warmup_samples, at_least=1)
    return Constant(warmup_samples=warmup_samples)


def linear_decay(
    warmup_samples: int = 0, total_samples: int | None = None, floor: float = 0.0
) -> Decay:
    """Decay linearly from 1 to ``floor``.

    Args:
        warmup_samples: samples of linear warm-up from 0 before the decay begins; 0 for none.
        total_samples: where the floor is reached; None for the end of the run.
        floor: the factor at and after the end, in [0, 1].

    Raises:
        UsageError: an argument is out of range, or the warm-up outlasts the schedule.
    """
    return _decay("linear_decay", _linear_shape, warmup_samples, total_samples, floor)


def cosine(warmup_samples: int = 0, total_samples: int | None = None, floor: float = 0.0) -> Decay:
    """Decay from 1 to ``floor`` as (1 + cos(pi p)) / 2, where p is the fraction of the decay done.

    Args:
        warmup_samples: samples of linear warm-up from 0 before the decay begins; 0 for none.
        total_samples: where the floor is reached; None for the end of the run.
        floor: the factor at and after the end, in [0, 1].

    Raises:
        UsageError: an argument is out of range, or the warm-up outlasts the schedule.

    Example:
        >>> schedule = cosine().resolve(6_400)
        >>> schedule(0), round(schedule(3_200), 12), schedule(6_400)
        (1.0, 0.5, 0.0)
    """
    return _decay("cosine", _cosine_shape, warmup_samples, total_samples, floor)


def polynomial(
    power: float = 2.0,
    warmup_samples: int = 0,
    total_samples: int | None = None,
    floor: float = 0.0,
) -> Decay:
    """Decay from 1 to ``floor`` as (1 - p)^power, where p is the fraction of the decay done.

    Args:
        power: the exponent, > 0; 1 equals :func:`linear_decay`.
        warmup_samples: samples of linear warm-up from 0 before the decay begins; 0 for none.
        total_samples: where the floor is reached; None for the end of the run.
        floor: the factor at and after the end, in [0, 1].

    Raises:
        UsageError: an argument is out of range, or the warm-up outlasts the schedule.
    """
    number_in("schedules.polynomial", "power", power, low=0.0, high=100.0, open_low=True)
    return _decay("polynomial", _PowerShape(power=power), warmup_samples, total_samples, floor)


def step(milestones_samples: Sequence[int], factor: float = 0.1, warmup_samples: int = 0) -> Step:
    """Multiply by ``factor`` at each milestone.

    Args:
        milestones_samples: rising numbers of samples, each >= 1 and not inside the warm-up.
        factor: in [0, 1].
        warmup_samples: samples of linear warm-up from 0; 0 for none.

    Raises:
        UsageError: an argument is out of range, or the milestones do not increase.

    Example:
        >>> schedule = step([100, 200], factor=0.5)
        >>> [schedule(samples) for samples in (99, 100, 250)]
        [1.0, 0.5, 0.25]
    """
    return Step(
        milestones_samples=tuple(milestones_samples), factor=factor, warmup_samples=warmup_samples
    )


MAKERS: dict[str, Callable[..., Schedule]] = {
    "constant": constant,
    "linear_warmup": linear_warmup,
    "linear_decay": linear_decay,
    "cosine": cosine,
    "polynomial": polynomial,
    "step": step,
}
"""Schedule factories by name."""


def by_name(name: str, **settings: int | float | Sequence[int] | None) -> Schedule:
    """Create an unresolved schedule from a key of ``MAKERS`` and that factory's arguments.

    Raises:
        UsageError: the name is unknown, or a setting is unknown, missing or invalid.

    Example:
        >>> by_name("cosine", floor=0.1) == cosine(floor=0.1)
        True
    """
    if name not in MAKERS:
        raise UsageError(f"Unknown schedule {name!r}. Choose one of {', '.join(MAKERS)}.")
    make = MAKERS[name]
    known = ", ".join(signature(make).parameters)
    try:
        signature(make).bind(**settings)
    except TypeError as error:
        raise UsageError(f"Cannot create schedule {name!r}: {error}. It takes {known}.") from error
    return make(**settings)


def from_table(
    table: Mapping[str, Any], *, epoch_samples: int, step_samples: int | None
) -> Schedule:
    """Create a schedule from the ``schedule`` table of a recipe, study or simulation.

    Raises:
        UsageError: See :func:`by_name` and :func:`convert_lengths`.
    """
    return by_name(**convert_lengths(table, epoch_samples=epoch_samples, step_samples=step_samples))


def convert_lengths(
    table: Mapping[str, Any], *, epoch_samples: int, step_samples: int | None
) -> dict[str, Any]:
    """Convert a ``schedule`` table to the arguments of :func:`by_name`.

    A length may be in ``_samples``, ``_epochs`` or ``_steps``. ``decay_*`` is the length after the
    warm-up, in place of ``total_*``, and ``end_factor`` is another name for ``floor``.

    Raises:
        UsageError: A value is given twice, or is in steps although ``step_samples`` is None.
    """
    units = {"epochs": epoch_samples, "steps": step_samples}
    settings: dict[str, Any] = {}
    for key, value in table.items():
        stem, _, unit = key.rpartition("_")
        name = f"{stem}_samples" if unit in units else "floor" if key == "end_factor" else key
        if name in settings:
            raise UsageError(f"schedule.{key} repeats another key of the schedule. Remove one.")
        if unit not in units:
            settings[name] = value
        elif (size := units[unit]) is None:
            raise UsageError(
                f"schedule.{key} depends on the number of workers. Use {stem}_samples or "
                f"{stem}_epochs, or count steps of a fixed size with scaling.reference_batch."
            )
        elif isinstance(value, list | tuple):
            settings[name] = [
                _count_samples(key, item, size) for item in cast("list[object]", value)
            ]
        else:
            settings[name] = _count_samples(key, value, size)
    if "decay_samples" in settings:
        if "total_samples" in settings:
            raise UsageError("The schedule has both a decay length and a total length. Remove one.")
        lengths = settings.pop("decay_samples"), settings.get("warmup_samples", 0)
        settings["total_samples"] = sum(check_type(n, int, "A length in samples") for n in lengths)
    return settings


def _count_samples(key: str, length: object, unit_samples: int) -> int:
    length = check_type(length, float, f"schedule.{key}")
    if not 0 <= length < 2**63:
        raise UsageError(f"schedule.{key} must be at least 0 and below 2**63, got {length}.")
    return round(length * unit_samples)
