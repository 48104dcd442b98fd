"""Find an iterator that ``zip`` advances together with the batches. No variable refers to it."""

from __future__ import annotations

import gc
from itertools import repeat
from types import GeneratorType
from typing import Any

from shoal._support.heap import list_instances
from shoal.fleet.variables import objects
from shoal.fleet.variables.objects import Kind

_MAX_WRAPPERS = 4


def list_zipped(*, is_thorough: bool) -> list[Any]:
    """Return the other iterators of each ``zip`` that is waiting for the first batch.

    Args:
        is_thorough: whether to look at all objects. The ``zip`` has just been created, so it is nearly
            always among the few that the garbage collector considers young.
    """
    found: list[Any] = []
    for each in list_instances({zip}, (None,) if is_thorough else (0, 1)):
        sources = next((held for held in gc.get_referents(each) if type(held) is tuple), ())
        others = [source for source in sources if not _is_waiting(source, _MAX_WRAPPERS)]
        if len(others) < len(sources):
            found += [other for other in others if type(other) is not repeat]
    return found


def _is_waiting(iterator: Any, depth: int) -> bool:
    if type(iterator) is GeneratorType:
        return iterator.gi_running
    if not depth or objects.layout_of(iterator).kind is not Kind.ITERATOR:
        return False
    return any(_is_waiting(source, depth - 1) for source in objects.list_sources(iterator))
