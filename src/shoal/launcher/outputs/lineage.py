"""Find the committed steps among the workers' metrics, and count their samples.

A row may stand for several steps (:mod:`shoal._support.thinning`), and rows may have been lost.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Container, Iterable, Sequence
from itertools import pairwise

from shoal._support.thinning import Row, count_merged, get_first
from shoal.launcher.membership.records import get_number


def committed_rows(
    rows: Iterable[Row],
    since: float = 0.0,
    ends: Container[object] | None = None,
    fleet_times: Sequence[float] = (),
) -> list[Row]:
    """Return the lineage of the newest state: one metrics row per step or interval, oldest first.

    Every participant writes a row for a step, with the same id. Workers that were lost or healed
    also leave rows that did not lead to the final state. Following ``parent_row`` back from the row
    with the most commits (then the highest step, then the latest time) excludes those. If a parent
    was merged or lost, the lineage continues at the nearest earlier step.

    Args:
        since: Unix time of the last restart. Later rows take precedence as the starting point,
            because a restart discards steps after the checkpoint.
        ends: If given, only rows with these ids can be the starting point.
        fleet_times: When the script began another model, whose steps count from 1 again.
    """
    rows = list(rows)
    by_id = {row["row"]: row for row in sorted(rows, key=count_merged)[::-1]}
    candidates = (row for row in rows if ends is None or row["row"] in ends)
    newest = max(candidates, key=lambda row: _rank(row, since), default=None)
    index = None
    chain: list[Row] = []
    while newest is not None:
        chain.append(newest)
        by_id.pop(newest["row"], None)  # so that a cycle ends
        parent = by_id.get(newest.get("parent_row"))
        if parent is None and newest.get("parent_row"):
            if index is None:
                ended = get_number(chain[0], "time", 0)
                began = max((at for at in fleet_times if at <= ended), default=-math.inf)
                index = _StepIndex([row for row in rows if get_number(row, "time", 0) >= began])
            parent = index.find_predecessor(newest)
        newest = parent
    chain.reverse()
    return chain


class _StepIndex:
    """Finds rows by their steps."""

    def __init__(self, rows: Sequence[Row]) -> None:
        # Rows of similar length share a list, so that a search looks at few of each.
        self._by_length: dict[int, list[Row]] = {}
        for row in sorted(rows, key=_get_first_step):
            if "step" in row:
                length = 1 << int(row["step"] - _get_first_step(row)).bit_length()
                self._by_length.setdefault(length, []).append(row)

    def find_predecessor(self, child: Row) -> Row | None:
        """Return the row that comes closest to the step before ``child``, cut off at that step."""
        step = _get_first_step(child) - 1
        nearby: list[Row] = []
        for length, rows in self._by_length.items():
            if end := bisect_right(rows, step, key=_get_first_step):
                earliest = _get_first_step(rows[end - 1]) - length
                nearby += rows[bisect_right(rows, earliest, key=_get_first_step) : end]

        def rank(row: Row) -> tuple[int, bool, float]:
            time = get_first(row, "time")
            return min(row["step"], step), time <= get_first(child, "time"), time

        found = max(nearby, key=rank, default=None)
        if found is None or found["step"] <= step:
            return found
        return {**cut_row(found, step, _position(child, "from")), "row": child["parent_row"]}


def cut_row(row: Row, step: int, position: int) -> Row:
    """Return the part of a merged row that ends with ``step``, at the sample ``position``."""
    share = (step - row["first_step"] + 1) / (row["step"] - row["first_step"] + 1)
    elapsed = (step - row["first_step"]) / (row["step"] - row["first_step"])
    totals = {key: round(share * row[key]) for key in ("merged", "own_samples") if key in row}
    totals["merged"] = max(1, totals["merged"])
    time = row["first_time"] + elapsed * (row["time"] - row["first_time"])
    return {**row, **totals, "step": step, "to": position, "samples": position, "time": time}


def sample_coverage(chain: Sequence[Row], n_total: int | None) -> tuple[int, int, int]:
    """Count the sample positions that a lineage used, repeated and missed.

    A row covers positions ``[from, to)``, counted across epochs. If the planned total ``n_total``
    is None, only gaps before the last position count as missed.
    """
    spans = [(_position(row, "from"), _position(row, "to")) for row in chain]
    spans += [(first, last) for _, first, last in _list_gaps(chain)]
    used = trained = end = 0
    for first, last in sorted(spans):
        trained += last - first
        used += max(0, last - max(first, end))
        end = max(end, last)
    repeated = trained - used + sum(row.get("repeated", 0) for row in chain)
    used = max(0, used - sum(row.get("skipped", 0) for row in chain))
    return used, repeated, max(0, (end if n_total is None else n_total) - used)


def count_steps(chain: Sequence[Row]) -> int:
    return sum(map(count_merged, chain)) + sum(steps for steps, _, _ in _list_gaps(chain))


def count_unlogged_samples(chain: Sequence[Row]) -> int:
    return sum(last - first for _, first, last in _list_gaps(chain))


def count_unlogged_steps(earlier: Row, row: Row) -> int:
    """Count the steps between two rows of a lineage that were lost with a machine or to a full disk."""
    if not row.get("parent_row") or row["parent_row"] == earlier.get("row"):
        return 0
    return max(0, _get_first_step(row) - 1 - earlier.get("step", 0))


def _list_gaps(chain: Sequence[Row]) -> list[tuple[int, int, int]]:
    """Return the number of steps, and the first and last position, of each stretch without rows."""
    gaps = []
    for earlier, row in pairwise([{}, *chain]):
        if steps := count_unlogged_steps(earlier, row):
            first = _position(earlier, "to")
            gaps.append((steps, first, max(first, _position(row, "from"))))
    return gaps


def _get_first_step(row: Row) -> int:
    return get_first(row, "step")


def _rank(row: Row, since: float) -> tuple[bool, float, float, float]:
    """Local steps make no commit, and the worker that writes last may not have taken the last one."""
    time = get_number(row, "time", 0)
    return time >= since, get_number(row, "commits", 0), get_number(row, "step", 0), time


def _position(row: Row, key: str) -> int:
    return int(get_number(row, key, 0))
