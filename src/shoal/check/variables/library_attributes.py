"""Recognize a library's own settings, such as the function with which transformers checkpoints a layer.

A library sets these again in every process, and a script has no way to register them. Numbers, flags, tensors
and generators can be what training has learned, so they count as state wherever they are. The exception is
bitsandbytes, whose layers fill their attributes from their weights in every process's first forward pass.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any

from torch.utils.hooks import RemovableHandle

from shoal.check.variables.search import Change
from shoal.fleet.script.stack import ScriptStack
from shoal.fleet.variables import objects
from shoal.fleet.variables.objects import MISSING, Kind, layout_of

_NESTED_CONTAINERS = 2


def is_library_setting(change: Change, stack: ScriptStack) -> bool:
    """Whether a change puts a setting into a private attribute that a library's class uses."""
    record, field, value = change.record, change.field, change.value
    if (field is None or field[0] == "item") and record.parent is not None:
        fields = record.parent.fields.items()
        field = next((name for name, first in fields if first is record), None)
        record, value = record.parent, record.get()
    if field is None or field[0] != "attribute":
        return False
    is_private_setting = str(field[1]).startswith("_") and _is_setting(value)
    return any(
        not stack.defines(base) and field[1] in _list_used_names(base)
        for base in objects.list_bases(type(record.get()))
        if is_private_setting or str(base.__module__).startswith("bitsandbytes.")
    )


def _is_setting(value: Any, depth: int = _NESTED_CONTAINERS) -> bool:
    layout = layout_of(value)
    if layout.container is not None:
        items = objects.select_items(value)
        return depth > 0 and all(_is_setting(item, depth - 1) for _, item in items)
    if value is None or value is MISSING or layout.kind in (Kind.FUNCTION, Kind.CLASS):
        return True
    return issubclass(type(value), str | enum.Enum | RemovableHandle)


@functools.lru_cache(maxsize=256)
def _list_used_names(owner: type) -> frozenset[str]:
    """Return a class's own members, and the names that its methods read or assign."""
    members = objects.read_class(owner)
    codes = (code for member in members.values() for code in _list_code(member))
    return frozenset([*members, *(name for code in codes for name in code.co_names)])


def _list_code(member: Any) -> Iterator[CodeType]:
    if type(member) is CodeType:
        yield member
        inner = member.co_consts
    elif type(member) is FunctionType:
        inner = member.__code__, vars(member).get("__wrapped__")
    elif type(member) is property:
        inner = member.fget, member.fset
    else:
        inner = ()
    for each in inner:
        yield from _list_code(each)
