"""Check the settings of sync rules, scaling rules and schedules.

A rule declares each setting's range on its field, as in ``pull: float = fraction(0.1)``, and inherits
from :class:`CheckedFields`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import MISSING, field
from functools import partial
from math import inf, isfinite
from typing import Any

from shoal.errors import UsageError


def whole_number(owner: str, field: str, value: object, *, at_least: int) -> None:
    """Raise UsageError unless argument ``field`` of ``owner`` is an int >= ``at_least`` (not a bool)."""
    if isinstance(value, bool) or not isinstance(value, int):
        raise UsageError(
            f"{owner} expects {field} to be an integer of at least {at_least}, got {value!r}."
        )
    if value < at_least:
        raise UsageError(f"{owner} expects {field} to be at least {at_least}, got {value}.")


def number_in(
    owner: str, field: str, value: object, *, low: float, high: float, open_low: bool = False
) -> None:
    """Raise UsageError unless ``value`` is finite and in [low, high], or (low, high] if ``open_low``."""
    fits = (
        not isinstance(value, bool)
        and isinstance(value, (int, float))
        and isfinite(value)
        and low <= value <= high
        and not (open_low and value == low)
    )
    if not fits:
        bracket = "(" if open_low else "["
        raise UsageError(
            f"{owner} expects {field} to be a number in {bracket}{low:g}, {high:g}], got {value!r}."
        )


def flag(owner: str, field: str, value: object) -> None:
    """Raise UsageError unless ``value`` is a bool."""
    if not isinstance(value, bool):
        raise UsageError(f"{owner} expects {field} to be True or False, got {value!r}.")


def check_choice(owner: str, field: str, value: object, *, choices: tuple[str, ...]) -> None:
    """Raise UsageError unless ``value`` is one of ``choices``."""
    if value not in choices:
        known = ", ".join(repr(choice) for choice in choices)
        raise UsageError(f"{owner}: {field} must be one of {known}, got {value!r}.")


def check_multiple(
    owner: str, field: str, value: int, *, of: int, of_field: str = "sync_every"
) -> None:
    """Raise UsageError unless ``value`` is a multiple of ``of``."""
    if value % of:
        nearest = max(of, round(value / of) * of)
        raise UsageError(
            f"{field} must be a multiple of {of_field}={of}, got {value}. Try "
            f"{owner}({field}={nearest})."
        )


def _declare(default: Any, check: Callable[..., None], **limits: Any) -> Any:
    return field(default=default, metadata={"check": partial(check, **limits)})


def integer(default: Any = MISSING, *, at_least: int = 1) -> Any:
    """Declare an integer field."""
    return _declare(default, whole_number, at_least=at_least)


def number(
    default: Any = MISSING, *, low: float = 0, high: float = inf, open_low: bool = False
) -> Any:
    """Declare a finite number in [low, high], or in (low, high] with ``open_low``."""
    return _declare(default, number_in, low=low, high=high, open_low=open_low)


fraction = partial(number, high=1)
"""Declare a number in [0, 1]."""
below_one = partial(number, high=1 - 1e-9)
"""Declare a number in [0, 1), such as a momentum."""
positive = partial(number, open_low=True)
"""Declare a number above 0."""


def boolean(default: bool) -> Any:
    """Declare a field that is True or False."""
    return _declare(default, flag)


def choice(*choices: str) -> Any:
    """Declare a field that is one of ``choices``, by default the first."""
    return _declare(choices[0], check_choice, choices=choices)


class CheckedFields:
    """Base of a dataclass whose declared fields are checked on creation.

    A field whose default is None may be None. A subclass that declares a field again, to give it
    another default, keeps the check.
    """

    def __post_init__(self) -> None:
        declared = {
            name: entry
            for kind in reversed(type(self).__mro__)
            for name, entry in vars(kind).get("__dataclass_fields__", {}).items()
            if "check" in entry.metadata
        }
        for name, entry in declared.items():
            value = getattr(self, name)
            if value is not None or entry.default is not None:
                entry.metadata["check"](type(self).__name__, name, value)
