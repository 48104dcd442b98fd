"""Searching the heap does not disturb other threads."""

import sys

from shoal._support.heap import list_instances


def test_no_unfinished_tuple_is_held_where_another_thread_could_run():
    wanted = zip((), (), strict=True)
    holder = [([],)]
    counts = []
    sys.setprofile(lambda *_: counts.append(sys.getrefcount(holder[0])))
    try:
        found = list_instances({zip})
    finally:
        sys.setprofile(None)
    assert wanted in found
    assert len(set(counts)) == 1
