"""Write the messages about state that nothing carries.

The ranking uses only the values that were seen. What is unlikely to be state gets only a note.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Sequence
from dataclasses import dataclass
from types import MethodType
from typing import Any

from shoal._support.dtensors import is_sharded
from shoal.check.variables.search import Change, Record
from shoal.fleet.variables import objects
from shoal.fleet.variables.objects import INDEX, MISSING, Kind, is_scalar, layout_of

_SMALL_ELEMENTS = 1024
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
        line: the statements that carry it, one per line, if simple ones do.
        advice: a sentence that takes the place of those.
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
WRAPS_STATE = (
    "Its tensors belong to the run's state already, as in a checkpoint that is about to be saved. If the "
    "script reads a number from it later, keep that number in a registered part instead."
)


def describe(
    change: Change, *, is_derived: bool, is_in_epoch: bool, is_partly_saved: bool, is_per_rank: bool
) -> Finding:
    """Rank a change, and find the line that carries it.

    Args:
        is_derived: whether the new value is a time, a total, a loop's index, or an object that the script had.
        is_in_epoch: whether the variable is set again for each epoch.
        is_partly_saved: whether a ``save`` function holds other changes of the same object. The finding
            then names the location instead of the object.
        is_per_rank: whether it is inside an object that is registered with ``per_rank=True``.
    """
    whole = change.whole
    if is_partly_saved or (whole is not None and _holds_objects(whole.get())):
        whole = _find_smallest_whole(change, is_partly_saved=is_partly_saved)
    name = change.name if whole is None else whole.name
    likelihood = rank(change, is_derived=is_derived, is_in_epoch=is_in_epoch)
    if is_in_epoch:  # Its object does not exist before the loop.
        return Finding(name, likelihood)
    options = ""
    if is_per_rank:
        options = ", per_rank=True"
    elif _is_small(change.value if whole is None else whole.get()):
        # One worker cannot tell whether the other ranks, or those of a larger run, make the same change.
        options = ', per_rank="auto"'
    return Finding(name, likelihood, _write_line(change, name, whole, options))


def _is_small(value: Any, depth: int = _NESTED_CONTAINERS) -> bool:
    """Whether a value is cheap to send to a peer after every step."""
    layout = layout_of(value)
    if is_scalar(value) or layout.kind is Kind.RANDOM:
        return True
    if layout.kind is Kind.TENSOR:
        return not is_sharded(value) and value.numel() <= _SMALL_ELEMENTS
    if layout.container is None or not depth or objects.count_items(value) > _SMALL_ELEMENTS:
        return False
    return all(_is_small(item, depth - 1) for _, item in objects.select_items(value))


def _find_smallest_whole(change: Change, *, is_partly_saved: bool) -> Record | None:
    """Return what to register where the outermost object will not do, or None for a lone field."""
    if not is_partly_saved:
        for record in reversed([*change.record.list_ancestors()]):
            if record.whole is change.whole and layout_of(record.get()).has_state_dict:
                return record
        if change.record.kind is Kind.DICT:
            return change.record
    return change.record if change.field is None else None


def rank(change: Change, *, is_derived: bool, is_in_epoch: bool) -> Likelihood:
    if is_derived or (is_in_epoch and _is_meter(change)):
        return Likelihood.UNLIKELY
    value = change.value
    whole = change.whole
    kind = layout_of(value).kind
    if whole is not None and whole.kind is Kind.ITERATOR:
        return Likelihood.GENERATOR
    if kind is Kind.MODULE or (whole is not None and whole.kind is Kind.MODULE):
        return Likelihood.MODULE
    is_loss = kind is Kind.TENSOR and value.grad_fn is not None and _is_measurement(value)
    if is_loss or type(value) is MethodType:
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


def is_running_total(change: Change) -> bool:
    """Whether it is a float variable that began at zero, or in an object whose numbers all did."""
    record = change.record
    if record.kind is Kind.MODULE or type(change.first) not in (int, float) or change.first != 0:
        return False
    if record.scope is not None:
        return type(change.value) is float
    firsts = record.fields.values()
    if not all(type(v) is str or v == 0 for v in firsts):
        return False
    return any(map(_is_measurement, objects.read_fields(record.get()).values()))


def _is_meter(change: Change) -> bool:
    """Whether it is a sum or a count, a part of an object that keeps one, or a dict of such objects."""
    if _is_measurement(change.value) or type(change.value) is int:
        return True
    if layout_of(change.value).kind is Kind.DICT:
        items = [item for _, item in objects.select_items(change.value) if type(item) is not str]
        if items and all(map(_is_meter_object, items)):
            return True
    if change.record.kind is Kind.DICT:
        return _is_meter_object(change.value)
    if change.record.kind is not Kind.INSTANCE or change.record.scope is not None:
        return False
    return any(map(_is_measurement, objects.read_fields(change.record.get()).values()))


def _is_meter_object(value: Any) -> bool:
    """Whether it is an object with a measurement, and otherwise only scalars and lists of them."""
    if layout_of(value).kind is not Kind.INSTANCE:
        return False
    items: list[Any] = []
    for field in objects.read_fields(value).values():
        if layout_of(field).kind is Kind.COLLECTION:
            items += [item for _, item in objects.select_items(field)]
        else:
            items.append(field)
    others = [item for item in items if not _is_measurement(item)]
    return len(others) < len(items) and all(map(is_scalar, others))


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
        holder, _, attribute = name.rpartition(".")
        is_attribute = whole.parent is not None and whole.parent.name == holder
        if is_attribute and options and type(value) in (list, dict) and _may_be_none(whole.parent):
            name = f'getattr({holder}, "{attribute}", {type(value)()})'
        return f'fleet.register("{label}", {name}{options})' if can_register else ""
    assert change.field is not None
    table, attribute = change.field
    if table in ("cell", "item") or not _is_storable(change.value):
        return ""
    definition = ""
    save = f"lambda: {name}"
    if record.scope is not None and record.scope.function is not None:
        load = f"set_{name}"
        definition = f"def {load}(v): nonlocal {name}; {name} = v\n"
    elif record.scope is not None and not record.name:
        load = f"lambda v: globals().update({name}=v)"
    else:
        holder = record.name.removesuffix(".")
        guard = f"{holder} and " if options and _may_be_none(record) else ""
        save = f"lambda: {guard}{name}"
        if guard:  # A worker without the object may have held this rank meanwhile.
            guard += "v is not None and "
        load = f'lambda v: {guard}setattr({holder}, "{attribute}", v)'
    return f'{definition}fleet.register("{label}", save={save}, load={load}{options})'


def _may_be_none(record: Record | None) -> bool:
    """Whether other ranks may have None in an object's place, and a test of its truth would tell."""
    if record is None or record.scope is not None or record.kind is not Kind.INSTANCE:
        return False
    members = map(objects.read_class, objects.list_bases(type(record.get())))
    return record.name != "self" and not any("__len__" in m or "__bool__" in m for m in members)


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
    kinds = Kind.TENSOR, Kind.ARRAY, Kind.DICT, Kind.COLLECTION, Kind.TUPLE
    return is_scalar(value) or (layout_of(value).kind in kinds and not _holds_objects(value))


def write_warnings(findings: Sequence[Finding]) -> list[str]:
    """Return one line for each name, which is the same whichever worker finds it, and whenever."""
    groups: dict[str, list[Finding]] = {}
    for finding in findings:
        groups.setdefault(INDEX.sub("[]", finding.name), []).append(finding)
    return [_write_warning(group) for group in groups.values()]


def _write_warning(group: Sequence[Finding]) -> str:
    first = group[0]
    advice = first.advice or "Carry it with fleet.register(name, save=..., load=...)."
    if first.line:
        statements = " and ".join(f"`{line}`" for line in first.line.splitlines())
        others = ", and the same for the others" if len(group) > 1 else ""
        advice = f"Before the loop, add {statements}{others}."
    ignored = INDEX.split(first.name)[0] if len(group) > 1 else first.name
    edit = f"{advice} If it is not state, add `fleet.ignore_state({ignored!r})`."
    return (
        f"Training changes {join_names([each.name for each in group])}, which a joining or resumed "
        f"worker would not get. {edit}"
    )


def write_caveats(names: Sequence[str]) -> list[str]:
    """Return one line for each variable, which names all of its attributes."""
    groups: dict[str, list[str]] = {}
    for name in dict.fromkeys(INDEX.sub("[...]", name) for name in names):
        holder = name.partition("[")[0].rpartition(".")[0]
        groups.setdefault(holder or name, []).append(f"`{name}`")
    advice = "Register it if it is more than a temporary, a meter or a timer."
    return [
        f"A joining or resumed worker would not get {', '.join(group)}. {advice}"
        for group in groups.values()
    ]


def join_names(names: Sequence[str]) -> str:
    """List names. Those that differ only by an index, as in a model's layers, count as one."""
    groups: dict[str, list[str]] = {}
    for name in names:
        groups.setdefault(INDEX.sub("[]", name), []).append(name)
    shown = [
        first if not rest else f"{first} (and {len(rest)} like it)"
        for first, *rest in groups.values()
    ]
    return ", ".join(shown)
