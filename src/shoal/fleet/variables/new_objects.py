"""Tell whether an epoch's body has created its loader anew, or keeps it for later epochs.

A resume between two epochs needs that, to choose between starting the sampler again and continuing it.
"""

from __future__ import annotations

import functools
import gc
from collections.abc import Sequence
from types import ModuleType
from typing import Any

from shoal.fleet.script.stack import ScriptStack
from shoal.fleet.variables import objects
from shoal.fleet.variables.objects import Field, Kind, layout_of
from shoal.fleet.variables.search import MAX_OBJECTS, Location, search

_CACHED_FUNCTION = type(functools.cache(len))
_HOLDER_DEPTH = 4


class EarlierObjects:
    """The objects that the script can reach now, before the body runs."""

    def __init__(self, stack: ScriptStack, model: object) -> None:
        self._stack = stack
        self._unset = {key for key, value in self._read_variables().items() if value is None}
        values = [*self._read_variables().values(), model]
        roots = (Location(("variable", ""), value) for value in values)
        self._objects = [each.value for each in search(roots, lambda at: self._is_read(at.value))]
        self._set_fields = [
            {field for field, item in self._read_fields(each).items() if item is not None}
            for each in self._objects
        ]

    def _read_variables(self) -> dict[tuple[object, str], Any]:
        """Return those of the running functions, and the globals of all the script's modules."""
        scopes: dict[object, dict[str, Any]] = dict(self._stack.list_modules().items())
        for scope in self._stack.list_scopes():
            scopes[scope.function or id(scope.namespace)] = self._stack.read(scope)
        return {
            (scope, name): value
            for scope, variables in scopes.items()
            for name, value in variables.items()
            if not name.startswith("__")
        }

    def _is_read(self, value: Any) -> bool:
        return layout_of(value).kind is not Kind.CLASS or self._stack.defines(value)

    def _read_fields(self, value: Any) -> dict[Field, Any]:
        return objects.read_fields(value) if self._is_read(value) else {}

    def are_new(self, values: Sequence[object]) -> bool:
        """Whether the script had none of these objects then, and has not cached them since.

        A cache is a location that was unset or None, a cached function, or an object that cannot be read.
        """
        ids = set(map(id, values))
        if len(self._objects) >= MAX_OBJECTS or not ids.isdisjoint(map(id, self._objects)):
            return False
        cached = [value for key, value in self._read_variables().items() if key in self._unset]
        for holder, were_set in zip(self._objects, self._set_fields, strict=True):
            is_unread = layout_of(holder).kind in (Kind.OPAQUE, Kind.ITERATOR)
            if is_unread or type(holder) is _CACHED_FUNCTION:
                cached += _list_referents(holder)
            else:
                fields = self._read_fields(holder).items()
                cached += [item for field, item in fields if field not in were_set]
        return ids.isdisjoint(map(id, self._stack.reach(cached, _HOLDER_DEPTH)))


def _list_referents(holder: object) -> list[Any]:
    """Return what an object holds, unless it is a module or one of shoal's, which has the loader too."""
    kind = type(holder)
    is_closed = issubclass(kind, ModuleType) or objects.name_class(kind)[0].startswith("shoal.")
    return [] if is_closed else gc.get_referents(holder)
