"""Keep the method names that worlds had up to 0.2.0 working, for callers and for custom worlds."""

from __future__ import annotations

from typing import TypeVar

ClassT = TypeVar("ClassT", bound=type)

_CURRENT_NAMES = {
    "settle": "finish_step",
    "meet": "start_sync_point",
    "adjourn": "finish_sync_point",
}


def alias_released_methods(cls: ClassT) -> ClassT:
    """Make the methods that ``cls`` defines callable under their released names too."""
    for released, current in _CURRENT_NAMES.items():
        if current in vars(cls):
            setattr(cls, released, vars(cls)[current])
    return cls


def adopt_released_methods(world: object) -> None:
    """Make shoal call the methods that a custom world defines or overrides under a released name."""
    for released, current in _CURRENT_NAMES.items():
        for owner in (world, *type(world).__mro__):
            defined = getattr(owner, "__dict__", {})
            if current in defined:
                break
            if released in defined:
                setattr(owner, current, defined[released])
                break
        if hasattr(world, released) and not hasattr(world, current):  # a proxy with __getattr__
            setattr(world, current, getattr(world, released))
