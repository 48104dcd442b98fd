"""Keep a state that is staged in a file out of the resident size, while it is written or sent."""

from __future__ import annotations

import mmap
import weakref

_mappings: weakref.WeakValueDictionary[int, mmap.mmap] = weakref.WeakValueDictionary()


def track_staged_pages(memory: mmap.mmap) -> None:
    """Note a shared mapping of a staging file, for as long as it lives."""
    _mappings[id(memory)] = memory


def release_staged_pages() -> None:
    """Take the pages that were read from staging files out of the resident size. Contents are kept."""
    for reference in _mappings.valuerefs():
        if (memory := reference()) is not None:
            memory.madvise(mmap.MADV_DONTNEED)
