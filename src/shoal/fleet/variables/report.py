"""Write the one message about state that nothing carries.

The ranking uses only the values that were seen. It orders the message, and leaves nothing out.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from shoal.fleet.variables import objects
from shoal.fleet.variables.objects import MISSING, Kind, is_scalar, layout_of
from shoal.fleet.variables.search import Change, Record

_MAX_NAMES = 8
_MAX_LINES = 4
_NESTED_CONTAINERS = 3


class Likelihood(enum.IntEnum):
    """How likely it is that a change affects training, most likely first."""

    MODULE = enum.auto()
    TENSOR = enum.auto()
    GENERATOR = enum.auto()
    """A generator of random numbers, or an iterator."""
    COUNTER = enum.auto()
    OTHER = enum.auto()
    UNLIKELY = enum.auto()
    """It looks like a temporary value, a meter or a timer."""


@dataclass(frozen=True)
class Finding:
    """One name in the message.

    Attributes:
        line: the statement that carries it, if a simple one does.
        advice: a sentence that takes the place of that statement.
    """

    name: str
    likelihood: Likelihood
    line: str = ""
    advice: str = ""


ZIPPED = Finding(
    "zip()",
    Likelihood.GENERATOR,
    advice="The iterator that zip() pairs with the batches starts again after a join or resume. Put both "
    "into one data set.",
)


def describe(
    change: Change, *, is_derived: bool, is_in_epoch: bool, is_partly_saved: bool, is_per_rank: bool
) -> Finding:
    """Rank a change, and find the line that carries it.

    Args:
        is_derived: whether the new value is a time, the epoch's number, or an object that the script had.
        is_in_epoch: whether the variable is set again for each epoch.
        is_partly_saved: whether a ``save`` function holds other changes of the same object. The finding
            then names the location instead of the object.
        is_per_rank: whether it is inside an object that is registered with ``per_rank=True``.
    """
    whole = change.whole
    if is_partly_saved or (whole is not None and _holds_objects(whole.get())):
        whole = _find_smallest_whole(change, is_partly_saved=is_partly_saved)
    name = change.name if whole is None else whole.name
    likelihood = Likelihood.UNLIKELY if is_derived else _rank(change)
    if is_in_epoch and _is_meter(change):
        likelihood = Likelihood.UNLIKELY
    if is_in_epoch:  # Its object does not exist before the loop.
        return Finding(name, likelihood)
    options = ", per_rank=True" if is_per_rank else ""
    return Finding(name, likelihood, _write_line(change, name, whole, options))


def _find_smallest_whole(change: Change, *, is_partly_saved: bool) -> Record | None:
    """Return what to register where the outermost object will not do, or None for a lone field."""
    if not is_partly_saved:
        for record in reversed([*change.record.list_ancestors()]):
            if record.whole is change.whole and layout_of(record.get()).has_state_dict:
                return record
        if change.record.kind is Kind.DICT:
            return change.record
    return change.record if change.field is None else None


def _rank(change: Change) -> Likelihood:
    value = change.value
    whole = change.whole
    kind = layout_of(value).kind
    if whole is not None and whole.kind is Kind.ITERATOR:
        return Likelihood.GENERATOR
    if kind is Kind.MODULE or (whole is not None and whole.kind is Kind.MODULE):
        return Likelihood.MODULE
    if kind is Kind.TENSOR and value.grad_fn is not None:
        return Likelihood.UNLIKELY
    if kind in (Kind.TENSOR, Kind.ARRAY):
        return Likelihood.TENSOR
    if kind in (Kind.RANDOM, Kind.ITERATOR):
        return Likelihood.GENERATOR
    if type(value) in (int, bool):
        return Likelihood.COUNTER
    if kind is Kind.COLLECTION and all(_is_measurement(v) for _, v in objects.select_items(value)):
        return Likelihood.UNLIKELY
    return Likelihood.UNLIKELY if value is MISSING or type(value) is str else Likelihood.OTHER


def _is_measurement(value: Any) -> bool:
    if layout_of(value).kind is Kind.TENSOR:
        return not value.is_nested and value.numel() == 1
    return is_scalar(value) and isinstance(value, float)


def _is_meter(change: Change) -> bool:
    """Whether it is a sum, or a part of an object that keeps one."""
    if _is_measurement(change.value):
        return True
    if change.record.kind is not Kind.INSTANCE or change.record.scope is not None:
        return False
    return any(map(_is_measurement, objects.read_fields(change.record.get()).values()))


def _write_line(change: Change, name: str, whole: Record | None, options: str) -> str:
    record = change.record
    if not all(map(_has_expression, (whole or record).list_ancestors())):
        return ""
    label = re.sub(r"^self\.", "", name)
    if whole is not None:
        value = whole.get()
        is_plain = whole.kind in (Kind.TENSOR, Kind.ARRAY, Kind.RANDOM, Kind.DICT, Kind.COLLECTION)
        can_register = layout_of(value).has_state_dict or (
            is_plain and not issubclass(type(value), set)
        )
        can_register &= not _holds_objects(value)
        return f'fleet.register("{label}", {name}{options})' if can_register else ""
    assert change.field is not None
    table, attribute = change.field
    if table in ("cell", "item") or not _is_storable(change.value):
        return ""
    if record.scope is not None and record.scope.function is not None:
        if not is_scalar(change.value):
            return ""
        return f'{name} = fleet.register("{label}", {name})  # then use {name}.value'
    if record.scope is not None and not record.name:
        load = f"globals().update({name}=value)"
    else:
        load = f'setattr({record.name.removesuffix(".")}, "{attribute}", value)'
    return f'fleet.register("{label}", save=lambda: {name}, load=lambda value: {load}{options})'


def _holds_objects(value: Any, depth: int = _NESTED_CONTAINERS) -> bool:
    """Whether a container has instances or modules in it, which ``register`` cannot store."""
    layout = layout_of(value)
    if layout.container is None or layout.has_state_dict or not depth:
        return False
    return any(
        layout_of(item).kind in (Kind.INSTANCE, Kind.MODULE) or _holds_objects(item, depth - 1)
        for _, item in objects.select_items(value)
        if not is_scalar(item)
    )


def _has_expression(record: Record) -> bool:
    """Whether the script can write a record's name as it is printed."""
    return record.kind not in (Kind.FUNCTION, Kind.ITERATOR) or record.scope is not None


def _is_storable(value: Any) -> bool:
    return is_scalar(value) or layout_of(value).kind is Kind.TENSOR


def write_message(findings: Sequence[Finding]) -> str:
    """Return the message. It is one line, so that a launcher shows it whole and once for all workers."""
    ranked = sorted(findings, key=lambda finding: finding.likelihood)
    likely = [finding for finding in ranked if finding.likelihood is not Likelihood.UNLIKELY]
    unlikely = [finding.name for finding in ranked[len(likely) :]]
    names = join_names([finding.name for finding in likely] or unlikely)
    sentences = [f"Training changes {names}, which a joining or resumed worker would not get."]
    lines = [f"`{finding.line}`" for finding in likely if finding.line][:_MAX_LINES]
    advice = [finding.advice for finding in likely if finding.advice]
    if lines:
        sentences.append(f"Before the loop, add {'; '.join(lines)}.")
    if len(lines) + len(advice) < len(likely):
        others = "the others" if lines or advice else "each"
        sentences.append(f"Carry {others} with fleet.register(name, save=..., load=...).")
    sentences += advice
    ignorable = unlikely or [likely[-1].name]
    declaration = f"`fleet.ignore_state({', '.join(map(repr, ignorable[:_MAX_NAMES]))})`"
    if unlikely and likely:
        sentences.append(
            f"It also changes {join_names(unlikely)}: probably temporaries, meters or timers."
        )
    elif unlikely:
        sentences.append("Such values are usually temporaries, meters or timers.")
    sentences.append(f"Declare what is not state, as in {declaration}.")
    return " ".join(sentences)


def join_names(names: Sequence[str]) -> str:
    """List names. Those that differ only by an index, as in a model's layers, count as one."""
    groups: dict[str, list[str]] = {}
    for name in names:
        groups.setdefault(re.sub(r"\[\d+\]", "[]", name), []).append(name)
    shown = [
        first if not rest else f"{first} (and {len(rest)} like it)"
        for first, *rest in groups.values()
    ]
    return ", ".join(shown)
