"""The registry of everything that shoal changes in torch, Python or a framework.

A module declares each change as a module-level :class:`Patch`, and makes it only through that object.
``docs/generate.py`` lists the declarations in ``docs/architecture.md``.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable
from typing import Any

Undo = Callable[[], None]

_MISSING = object()
_declared: list[Patch] = []
# The changes in effect, oldest first.
_applied: dict[int, tuple[Patch, Callable[[], object]]] = {}
_numbers = itertools.count()


class Patch:
    """One kind of change to code or objects that shoal does not own.

    Args:
        target: What is changed, as Markdown.
        active: When the change is in effect.
        purpose: Why it is needed, as one sentence.
    """

    def __init__(self, target: str, *, active: str, purpose: str) -> None:
        self.target = target
        self.active = active
        self.purpose = purpose
        _declared.append(self)

    def set(self, owner: Any, name: str, value: Any) -> Undo:
        """Replace an attribute, which may be ``__class__``, and return the function that restores it.

        Raises:
            AttributeError: It does not exist, so nothing would use the replacement.
        """
        if not hasattr(owner, name):
            label = getattr(owner, "__name__", type(owner).__name__)
            raise AttributeError(
                f"shoal needs {label}.{name}, which this version of its library does not have. "
                "Upgrade shoal, or install an earlier version of that library."
            )
        return self.add(owner, name, value)

    def add(self, owner: Any, name: str, value: Any) -> Undo:
        """Like :meth:`set`, for an attribute that may be new. Neither keeps ``owner`` alive."""
        if name == "__class__" or not hasattr(owner, "__dict__"):
            previous = getattr(owner, name)
        else:
            previous = vars(owner).get(name, _MISSING)  # An inherited attribute is not copied down.
        setattr(owner, name, value)
        number = next(_numbers)
        reference: Callable[[], Any]
        try:
            reference = weakref.ref(owner, lambda _, pop=_applied.pop: pop(number, None))
        except TypeError:
            reference = lambda: owner  # noqa: E731

        def restore() -> None:
            if (current := reference()) is None:
                return
            if previous is _MISSING:
                if name in vars(current):
                    delattr(current, name)
            else:
                setattr(current, name, previous)

        return self._record(number, restore)

    def track(self, restore: Callable[[], object]) -> Undo:
        """Record a change that the caller made, such as a hook, with the function that reverts it."""
        return self._record(next(_numbers), restore)

    def undo(self) -> None:
        """Revert every change that was made through this patch, newest first."""
        for number, (patch, _) in reversed(_applied.copy().items()):
            if patch is self:
                _revert(number)

    def _record(self, number: int, restore: Callable[[], object]) -> Undo:
        _applied[number] = (self, restore)
        return lambda: _revert(number)


def _revert(number: int) -> None:
    if (entry := _applied.pop(number, None)) is not None:
        entry[1]()


def list_declared() -> list[Patch]:
    """Return the patches that the imported modules declare."""
    return list(_declared)


def list_active() -> list[Patch]:
    """Return the patches that are in effect, oldest first."""
    return list(dict.fromkeys(patch for patch, _ in _applied.copy().values()))
