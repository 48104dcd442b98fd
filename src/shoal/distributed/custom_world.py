"""Give a custom :class:`World` the defaults of the members that it leaves out."""

from __future__ import annotations

import inspect
from typing import Any, cast

from shoal.distributed.base import World, WorldDefaults

_MISSING = object()
_DEFAULTS = WorldDefaults()
_OPTIONAL_MEMBERS = tuple(name for name in vars(WorldDefaults) if not name.startswith("_"))
# shoal finds these through ``isinstance`` with a protocol, which ignores ``__getattr__``.
_PROTOCOL_METHODS = ("connect_rows", "exchange_rows")


def complete_world(world: object) -> World:
    """Return ``world``, or if it lacks an optional member, a view of it that has the default."""
    # A property is not evaluated, since it may fail until the world has connected.
    if all(
        inspect.getattr_static(world, name, _MISSING) is not _MISSING for name in _OPTIONAL_MEMBERS
    ):
        return cast(World, world)
    return cast(World, _WorldWithDefaults(world))


def name_world(world: World) -> str:
    """Return the name of the class that the user has passed."""
    given = world.given_world if isinstance(world, _WorldWithDefaults) else world
    return type(given).__name__


class _WorldWithDefaults:
    """Asks the world at every use, since that may gain a member when it connects."""

    def __init__(self, world: object) -> None:
        self.given_world = world
        for name in _PROTOCOL_METHODS:
            if hasattr(world, name):
                setattr(self, name, getattr(world, name))

    def __getattr__(self, name: str) -> Any:
        if name not in _OPTIONAL_MEMBERS:
            return getattr(self.given_world, name)
        own = getattr(self.given_world, name, None)
        return getattr(_DEFAULTS, name) if own is None else own
