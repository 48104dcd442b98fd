"""Look through the garbage collector's objects while other threads run.

Their list includes the tuples that other threads are still building. A thread that finishes such a tuple
while the list refers to it gets a ``SystemError``. Python can switch threads after any call. So the list is
created, read and freed inside one call of C code, which the lazy iterators here arrange.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, compress
from typing import Any


def list_instances(kinds: Iterable[type], generations: Iterable[int | None] = (None,)) -> list[Any]:
    """Return the objects of exactly these types. The generation None stands for all."""
    ids = {*map(id, kinds)}  # A metaclass may define how classes are hashed.
    objects: list[Any] = []
    # These two make their call when they are reached, and yield nothing.
    fill = iter(partial(objects.extend, _iterate(generations)), None)
    clear = iter(objects.clear, None)
    matches = compress(objects, map(ids.__contains__, map(id, map(type, objects))))
    return list(chain(fill, matches, clear))


def list_types() -> list[type]:
    """Return the type of each object."""
    return list(map(type, _iterate([None])))


def _iterate(generations: Iterable[int | None]) -> Iterator[Any]:
    return chain.from_iterable(map(gc.get_objects, generations))
