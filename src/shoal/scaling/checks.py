"""Hyperparameter validation and serialization of rule states."""

from __future__ import annotations

from dataclasses import asdict, fields
from math import ceil, isfinite
from typing import TYPE_CHECKING, TypeVar

from shoal.errors import UsageError

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

    DataclassT = TypeVar("DataclassT", bound=DataclassInstance)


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


def ceil_of_ratio(value: float) -> int:
    """Round up, ignoring floating-point error: 24.000000000000004 gives 24."""
    return ceil(value * (1.0 - 1e-12))


def state_to_dict(state: DataclassInstance) -> dict[str, float | int | None]:
    """Serialize a rule state."""
    return asdict(state)


def state_from_dict(
    kind: type[DataclassT], values: dict[str, float | int | None], *, rule: str
) -> DataclassT:
    """Restore a state dataclass whose fields are annotated ``int`` or ``float``.

    Raises:
        UsageError: a value is None, or the keys differ because another rule saved the state.
    """
    expected = {field.name: field.type for field in fields(kind)}
    if set(values) != set(expected):
        raise UsageError(
            f"The saved scaling state has the keys {sorted(values)}, but rule {rule!r} expects "
            f"{sorted(expected)}, so another rule wrote this state. Resume with the scaling= "
            "rule that started the run."
        )
    numbers: dict[str, float | int] = {}
    for name, declared in expected.items():
        value = values[name]
        if value is None:
            raise UsageError(
                f"The saved state of scaling rule {rule!r} has no value for {name!r}. Resume "
                "from an earlier checkpoint."
            )
        numbers[name] = int(value) if declared == "int" else float(value)
    return kind(**numbers)
