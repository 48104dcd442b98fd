"""Walk from the script's variables to the objects that they lead to, without running its code."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from shoal.fleet.script.stack import Scope, ScriptStack
from shoal.fleet.variables import objects
from shoal.fleet.variables.objects import Field, is_scalar

MAX_OBJECTS = 50_000


class Location(NamedTuple):
    """A variable, an attribute or an item, with its present value.

    Attributes:
        holder: None for a variable.
        depth: the attributes and items on the way here. A module's layers do not count.
    """

    field: Field
    value: Any
    holder: Location | None = None
    depth: int = 0

    @property
    def name(self) -> str:
        """The path, as the script would write it."""
        return objects.name_field(self.holder.name if self.holder else "", self.field)


class BoundVariables:
    """The variables that were bound when a loop began. A new process binds the loop's own ones again."""

    def __init__(self, stack: ScriptStack) -> None:
        self._stack = stack
        self._bound: dict[object, set[str]] = {}
        self._seen: dict[object, set[str]] = {}

    def begin_loop(self) -> None:
        for scope in self._stack.list_scopes():
            key = _identify(scope)
            new = self._stack.read(scope).keys() - self._seen.get(key, ())
            self._bound.setdefault(key, set()).update(new)

    def end_loop(self) -> None:
        for scope in self._stack.list_scopes():
            self._seen.setdefault(_identify(scope), set()).update(self._stack.read(scope))

    def read(self) -> list[Location]:
        return [
            Location(("variable", name), value)
            for scope in self._stack.list_scopes()
            for name, value in self._stack.read(scope).items()
            if name in self._bound.get(_identify(scope), ())
        ]


def _identify(scope: Scope) -> object:
    return scope.function or id(scope.namespace)


def search(roots: Iterable[Location], enters: Callable[[Location], bool]) -> Iterator[Location]:
    """Yield each object once, under its shortest path, and at most ``MAX_OBJECTS`` of them."""
    seen: dict[int, Any] = {}  # It keeps the objects, so that no id is used again.
    pending = deque(roots)
    while pending and len(seen) < MAX_OBJECTS:
        location = pending.popleft()
        value = location.value
        if is_scalar(value) or id(value) in seen:
            continue
        seen[id(value)] = value
        yield location
        if enters(location):
            links = {("link", suffix): item for suffix, item in objects.list_links(value)}
            pending += (
                Location(field, item, location, location.depth + (field[0] != "_modules"))
                for field, item in (objects.read_fields(value) | links).items()
                if not is_scalar(item)
            )
