"""Replace attributes of a framework's objects for the duration of a block.

A script may pickle or copy such an object in a hook, as it can under DDP. The functions that shoal
has set are left out then, because they belong to this process's run.
"""

from __future__ import annotations

import copyreg
import weakref
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from shoal._support.patches import Patch

_ATTRIBUTES = Patch(
    "Attributes of a framework's objects, such as the trainer, its callbacks and its metrics, and the "
    "entries of their classes in `copyreg.dispatch_table`",
    active="During one call of the framework, at most until training ends",
    purpose="The framework's own code then runs with shoal's hooks, counters and ranks. "
    "Pickles and copies get the original attributes.",
)


@dataclass(eq=False)
class _Replacement:
    """The ``functions`` that one block has set on ``owner``, and the values that it had ``before``."""

    owner: object
    functions: list[str]
    before: dict[str, object]


_replacements: list[_Replacement] = []  # oldest first


@contextmanager
def patching(obj: object, **attributes: object) -> Iterator[None]:
    """Set instance attributes for the duration of the block."""
    before = {name: vars(obj)[name] for name in attributes if name in vars(obj)}
    functions = [name for name, value in attributes.items() if callable(value)]
    replacement, kind = _Replacement(obj, functions, before), type(obj)

    def restore() -> None:
        # The others keep their place, which a pickle shows.
        for name in attributes.keys() - before:
            del vars(obj)[name]
        vars(obj).update(before)
        if functions:
            _replacements.remove(replacement)
            _unregister_reducer(kind)

    if functions:
        _replacements.append(replacement)
        # pickle and copy both ask this table, so the script's classes stay as they are.
        for each in (kind, *weakref.ProxyTypes):
            copyreg.dispatch_table.setdefault(each, _reduce_without_functions)
    vars(obj).update(attributes)
    undo = _ATTRIBUTES.track(restore)
    try:
        yield
    finally:
        undo()


def read_own_attributes(obj: object, omitted: Collection[str] = ()) -> dict[str, Any]:
    """Return an object's attributes as they are without the functions of :func:`patching`."""
    attributes = _undo_functions(obj, vars(obj))
    return {name: value for name, value in attributes.items() if name not in omitted}


def _undo_functions(obj: object, state: dict[str, Any]) -> dict[str, Any]:
    state = dict(state)
    for replacement in reversed([one for one in _replacements if one.owner is obj]):
        for name in replacement.functions:
            if name in state and name in replacement.before:
                state[name] = replacement.before[name]
            else:
                state.pop(name, None)
    return state


def _reduce_without_functions(obj: Any) -> Any:
    reduce = obj.__reduce_ex__
    if type(obj) in weakref.ProxyTypes:  # Lightning's profiler has such a reference to the module.
        obj = reduce.__self__
    reduced = reduce(2)
    has_attributes = isinstance(reduced, tuple) and reduced[2:] and isinstance(reduced[2], dict)
    if not has_attributes:
        return reduced
    return (*reduced[:2], _undo_functions(obj, reduced[2]), *reduced[3:])


def _unregister_reducer(kind: type) -> None:
    unneeded: list[type] = [] if _replacements else [*weakref.ProxyTypes]
    if not any(type(one.owner) is kind for one in _replacements):
        unneeded.append(kind)
    for each in unneeded:
        if copyreg.dispatch_table.get(each) is _reduce_without_functions:
            del copyreg.dispatch_table[each]
