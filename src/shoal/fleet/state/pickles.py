"""Read and check the codec's pickles, and list what they hold in a form that workers can compare."""

from __future__ import annotations

import copyreg
import gc
import io
import itertools
import pickle
from collections.abc import Callable, Collection, Iterator, Sequence
from types import NoneType
from typing import Any, NoReturn

import numpy as np
from torch import Tensor

from shoal._support.classes import is_routine, qualify
from shoal.fleet.state.safe_globals import list_added, runs_no_own_code
from shoal.fleet.state.unpickler import SafeUnpickler, UnsafeGlobalError

PLAIN = frozenset({NoneType, bool, int, float, str, bytes})
# What a trial load has refused, by the globals that the pickle named and those that were allowed.
_verdicts: dict[tuple[frozenset[str], frozenset[str]], list[str]] = {}


class _PlainPickler(pickle.Pickler):
    def reducer_override(self, obj: Any) -> NoReturn:
        raise pickle.PicklingError


class _PlainUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> NoReturn:
        raise pickle.UnpicklingError(f"Expected only plain values, got {module}.{name}.")


def dump_plain(value: Any) -> bytes | None:
    """Return the bytes of plain values in built-in containers, or None for anything else."""
    file = io.BytesIO()
    pickler = _PlainPickler(file, protocol=4)
    pickler.fast = True  # Without a memo, the bytes do not depend on which values are identical.
    try:
        pickler.dump(value)
    except (pickle.PicklingError, ValueError, RecursionError):
        return None
    return file.getvalue()


def load_plain(data: bytes) -> Any:
    """Invert :func:`dump_plain`. It imports and calls nothing."""
    return _PlainUnpickler(io.BytesIO(data)).load()


def load_pickle(data: memoryview, tensors: Sequence[Tensor]) -> Any:
    """Load a pickle whose persistent ids are indices into ``tensors``."""

    class Unpickler(SafeUnpickler):
        def persistent_load(self, pid: int) -> Tensor:
            return tensors[pid]

    return Unpickler(io.BytesIO(data)).load()


def list_unsafe(data: memoryview, tensors: Sequence[Tensor], named: Collection[Any]) -> list[str]:
    """Return what the script must allow before :func:`load_pickle` accepts a new pickle.

    Only the loader knows its rules exactly, so it is tried, once for each set of ``named``
    classes and functions. Those include the classes of the pickled objects.
    """
    key = frozenset(map(qualify, named)), frozenset(list_added())
    if key not in _verdicts:
        try:
            load_pickle(data, tensors)
            _verdicts[key] = []
        except UnsafeGlobalError as error:
            # The loader stops at the first. Naming the other classes too saves the user some starts.
            others = (
                each
                for each in named
                if isinstance(each, type) and not runs_no_own_code(each, "__setstate__")
            )
            _verdicts[key] = sorted({error.name, *map(qualify, others)})
    return _verdicts[key]


def list_reducers() -> dict[type, Callable[[Any], Any]]:
    """Return a pickler's ``dispatch_table``. It adds ``itertools.count``, which Python cannot pickle."""
    return {itertools.count: _reduce_count, **copyreg.dispatch_table}


def _reduce_count(counter: object) -> tuple[type, tuple[Any, ...]]:
    start_and_step = tuple(
        each for each in gc.get_referents(counter) if each is not itertools.count
    )
    if len(start_and_step) == 2:
        return itertools.count, start_and_step
    # A counter of small integers with a step of 1 has no object for its next value.
    return itertools.count, (int(repr(counter).removeprefix("count(").removesuffix(")")),)


def list_contents(root: Any, enclosing_sets: tuple[int, ...] = ()) -> list[Any]:
    """Return the plain values and arrays in a picklable value. Equal values give equal lists."""
    contents: list[Any] = []
    entered: dict[int, object] = {}
    pending = [root]
    while pending:
        value = pending.pop()
        if type(value) in PLAIN or (type(value) is np.ndarray and not value.dtype.hasobject):
            contents.append(value)
        elif isinstance(value, np.number) and value.itemsize <= 8:
            pending.append(value.item())
        elif isinstance(value, type) or is_routine(value):
            contents.append(qualify(value))
        elif isinstance(value, set | frozenset):
            if id(value) not in enclosing_sets:
                inner = (*enclosing_sets, id(value))
                contents += sorted(repr(list_contents(member, inner)) for member in value)
        elif not isinstance(value, Tensor) and id(value) not in entered:
            if not isinstance(value, tuple) or getattr(value, "__dict__", None):
                entered[id(value)] = value
            pending += reversed(_list_members(value))
    return contents


def _list_members(value: Any) -> list[Any]:
    if type(value) in (list, tuple):
        return list(value)
    if isinstance(value, dict):
        items = list(dict.items(value))
        return sorted(items, key=lambda item: repr(item[0]) if type(item[0]) in PLAIN else "")
    reduce = list_reducers().get(type(value))
    reduced = reduce(value) if reduce else value.__reduce_ex__(4)
    return [list(part) if isinstance(part, Iterator) else part for part in reduced]
