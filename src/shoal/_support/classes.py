"""Recognize the classes of libraries that may not be imported, and find classes by name."""

from __future__ import annotations

import functools
import inspect
import sys
from typing import Any


def is_instance(value: object, module: str, name: str) -> bool:
    """As ``isinstance``, without importing ``module``. No instance can exist before that import."""
    kind = getattr(sys.modules.get(module), name, None)
    return isinstance(kind, type) and issubclass(type(value), kind)


def is_routine(value: object) -> bool:
    """As ``inspect.isroutine``, but false for a ``partial``, which has arguments and no name."""
    return inspect.isroutine(value) and not isinstance(value, functools.partial)


def qualify(value: Any) -> str:
    """Return ``module:qualified name`` of a class or function, or else of the value's class."""
    named = value if callable(value) and hasattr(value, "__qualname__") else type(value)
    return f"{getattr(named, '__module__', None)}:{named.__qualname__}"


def find_global(name: str) -> Any:
    """Invert :func:`qualify` within the imported modules, or return None."""
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found


def find_class(name: str) -> type | None:
    """As :func:`find_global`, but also find a class that a function has defined. The newest one wins."""
    if isinstance(found := find_global(name), type):
        return found
    pending: list[type] = [object]
    seen: set[int] = set()
    while pending:
        kind = pending.pop()
        if id(kind) not in seen:
            seen.add(id(kind))
            if name.endswith(type.__getattribute__(kind, "__qualname__")) and qualify(kind) == name:
                return kind
            pending += type.__subclasses__(kind)
    return None
