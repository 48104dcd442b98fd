"""Merge a journal's older rows, so that their number does not grow with the run.

A merged row is the last of the rows that it replaces, with their number under ``merged`` and their totals.
It can be merged again, so the totals stay exact however often a journal is thinned.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from itertools import pairwise
from typing import Any

Row = Mapping[str, Any]

INTERVALS = 1024
"""A series is divided into at most this many intervals, and at least half as many."""
# These recur in a healthy run. Events of all other kinds are kept.
_PERIODIC_KINDS = frozenset(
    {"round", "lost_round", "refused", "replaced", "lock_in"}
    | {"checkpoint", "checkpoint_failed", "account"}
)
_STEP_KEYS = frozenset({"step", "row", "parent_row", "from", "to", "time", "loss"})


def count_merged(row: Row) -> int:
    """Return how many rows this one stands for."""
    return row.get("merged", 1)


def get_first(row: Row, key: str) -> Any:
    """Return the ``step`` or ``time`` of the first row that this one stands for."""
    return row.get(f"first_{key}", row.get(key, 0))


def _choose_grain(length: int) -> int:
    """A power of two, so that the intervals of all workers and all passes are nested."""
    return 1 << (max(length - 1, 0) // INTERVALS).bit_length()


def thin_steps(rows: Sequence[Row], run_steps: int = 0) -> list[Row]:
    """Merge one worker's consecutive metrics rows, in a run of at least ``run_steps``."""
    last_step = rows[-1].get("step", 0) if rows else 0
    grain = _choose_grain(max(run_steps, last_step, sum(map(count_merged, rows))))
    intervals: list[list[Row]] = []
    for row in rows:
        if intervals and _continues(intervals[-1][-1], row, grain):
            intervals[-1].append(row)
        else:
            intervals.append([row])
    return [_merge_steps(interval) for interval in intervals]


def _continues(earlier: Row, row: Row, grain: int) -> bool:
    if not (earlier.keys() >= _STEP_KEYS and row.keys() >= _STEP_KEYS):
        return False
    # Local steps have no common lineage: a worker skips steps, and takes over another's state.
    is_local = "local" in row and row["step"] > earlier["step"]
    return (
        (is_local or row["parent_row"] == earlier["row"])
        and (earlier["step"] - 1) // grain == (row["step"] - 1) // grain
        and earlier.get("workers") == row.get("workers")
        and earlier.get("rank") == row.get("rank")
        and earlier.get("global_batch") == row.get("global_batch")
    )


def _merge_steps(rows: Sequence[Row]) -> Row:
    first = rows[0]
    if len(rows) == 1:
        return first
    count = sum(map(count_merged, rows))
    merged = {
        **rows[-1],
        "merged": count,
        "parent_row": first["parent_row"],
        "from": first["from"],
        "first_step": get_first(first, "step"),
        "first_time": get_first(first, "time"),
        "loss": sum(row["loss"] * count_merged(row) for row in rows) / count,
    }
    repeated = sum(row.get("repeated", 0) for row in rows)
    skipped = sum(row.get("skipped", 0) for row in rows)
    pauses = [row["longest_pause"] for row in rows if "longest_pause" in row]
    for earlier, row in pairwise(rows):
        repeated += max(0, earlier["to"] - row["from"])
        skipped += max(0, row["from"] - earlier["to"])
        pauses.append([get_first(row, "time") - earlier["time"], earlier["step"]])
    merged |= {"repeated": repeated, "skipped": skipped, "longest_pause": max(pauses)}
    merged.pop("own_samples", None)
    if all("own_samples" in row for row in rows):
        merged["own_samples"] = sum(row["own_samples"] for row in rows)
    if measured := next((row for row in reversed(rows) if "noise" in row), None):
        merged |= {"noise": measured["noise"], "noise_row": get_noise_row(measured)}
    return merged


def get_noise_row(row: Row) -> object:
    """Return the id of the step in which the row's ``noise`` was measured."""
    return row.get("noise_row", row["row"])


def thin_series(rows: Sequence[Row]) -> list[Row]:
    """Merge logged values and periodic events. Each series has its own grain, so a rare one stays whole."""
    series = [_name_series(row) for row in rows]
    lengths: Counter[Hashable] = Counter()
    for name, row in zip(series, rows, strict=True):
        lengths[name] += count_merged(row)
    kept: dict[int, Row] = {}
    latest: dict[Hashable, int] = {}
    for index, (name, row) in enumerate(zip(series, rows, strict=True)):
        kept[index] = row
        if index and _goes_back(rows[index - 1], row.get("step", 0)):
            latest.clear()
        # Keeping these apart preserves each one's share of the rounds.
        key = (name, str(row.get("leader")), str(row.get("group")))
        if name is not None and key in latest:
            earlier = kept[latest[key]]
            fits = count_merged(earlier) + count_merged(row) <= _choose_grain(lengths[name])
            if fits and not _goes_back(earlier, get_first(row, "step")):
                kept[index] = _merge_values(kept.pop(latest[key]), row)
        latest[key] = index
        if row.get("kind") in ("finish", "next_fleet"):
            latest.clear()  # What follows is of another data set or model.
    return list(kept.values())


def _goes_back(earlier: Row, step: int) -> bool:
    """Among logged values, only the step shows that the next fleet has begun."""
    return "kind" not in earlier and step < earlier.get("step", 0)


def _get_values(row: Row) -> Mapping[str, float]:
    """Return the numbers of a logged row or of an evaluation."""
    if row.get("kind", "evaluate") != "evaluate":
        return {}
    values = row.get("scores") or row.get("values") or {}
    return {key: value for key, value in values.items() if isinstance(value, int | float)}


def _name_series(row: Row) -> Hashable:
    if values := _get_values(row):
        return row.get("name"), row.get("which"), *values
    # The summary needs each preempted group's coverage.
    is_periodic = row.get("kind") in _PERIODIC_KINDS and "coverage" not in row
    return row["kind"] if is_periodic else None


def _merge_values(earlier: Row, row: Row) -> Row:
    count = count_merged(earlier) + count_merged(row)
    merged = {**row, "merged": count, "first_step": get_first(earlier, "step")}
    values = _get_values(row)
    if not values:
        return merged
    earlier_values = _get_values(earlier)
    share = count_merged(row) / count
    combiners = {
        "mean": lambda a, b: (1 - share) * a + share * b,
        "min": lambda a, b: b if math.isnan(a) else min(a, b),
        "max": lambda a, b: b if math.isnan(a) else max(a, b),
    }
    for name, combine in combiners.items():
        before = earlier.get(name, earlier_values)
        after = row.get(name, values)
        merged[name] = {key: combine(before[key], after[key]) for key in values}
    return merged
