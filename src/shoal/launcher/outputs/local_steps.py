"""Combine the workers' metrics under a sync rule, where each worker's row describes only its own step.

Workers may then make different numbers of steps, and a row's sample positions are only estimates. The run's
step n ends when the first worker finishes its step n. It holds the samples and the mean loss of all rows
since step n - 1 ended. Groups never align their step numbers, so there the steps are those of one group.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any

from shoal._support.thinning import Row, count_merged, get_first
from shoal.launcher.membership.records import get_number

# A merged row counts the jumps of its estimated positions as these.
_NO_OVERLAP = {"repeated": 0, "skipped": 0}

ReadMetrics = Callable[[], Iterable[tuple[str, Sequence[Row]]]]
"""Yields each worker's name and rows. It is called repeatedly, so that only one worker's are in memory."""


class LocalSteps:
    """The steps of a run under a sync rule, without those that a restart has discarded.

    Args:
        rows: The result of ``merge_workers``.
        starts: The times at which all workers loaded a checkpoint or began anew.

    Attributes:
        has_groups: Whether the workers form groups, each of which counts its own steps and samples.
        is_uneven: Whether the workers' step numbers are unrelated, so that only time orders their rows.
    """

    def __init__(
        self, read: ReadMetrics, rows: Sequence[Row], events: Sequence[Row], starts: Sequence[float]
    ) -> None:
        self._read = read
        self._events = events
        self._group_of = {
            str(event.get("worker")): event["group"]
            for event in events
            if event.get("kind") in ("worker_started", "worker_joined")
            if isinstance(event.get("group"), int)
        }
        self.has_groups = len(set(self._group_of.values())) > 1
        # Without each worker's own samples, the steps cannot be summed by time.
        is_counted = all(row.keys() >= {"own_samples", "step", "time"} for row in rows)
        self.is_uneven = is_counted and (self.has_groups or _find_trigger(events) != "fixed")
        self._restarts = _list_restarts(read, events, sorted(starts))

    def select(self, name: str, rows: Iterable[Row]) -> list[Row]:
        """Return those of a worker's rows that no later restart has discarded."""
        group = self._group_of.get(name)
        limits = [(time, steps.get(group, steps[None])) for time, steps in self._restarts]
        return [
            row
            for row in rows
            if "step" in row and "time" in row
            if all(row["time"] >= time or get_first(row, "step") <= step for time, step in limits)
        ]

    def combine(self, lineage: Sequence[Row]) -> list[Row]:
        """Return one row per step or interval of the run, given one worker's ``lineage``."""
        chain = self._list_first_rows() if self.is_uneven and not self.has_groups else lineage
        if not chain:
            return list(lineage)
        samples, losses = self._sum_rows(chain, "time" if self.is_uneven else "step")
        chain = [{**row, **loss} for row, loss in zip(chain, losses, strict=True)]
        if not self.is_uneven:
            return list(chain)
        totals = list(accumulate(samples, initial=0.0))
        if self.has_groups:
            chain = self._add_groups(chain)
        else:
            totals = self._correct_totals(chain, totals)
        return [
            {**row, "from": round(begin), "to": round(end), "samples": round(end), **_NO_OVERLAP}
            for row, (begin, end) in zip(chain, pairwise(totals), strict=True)
        ]

    def _list_rows(self) -> Iterator[tuple[str, Row]]:
        return ((name, row) for name, rows in self._read() for row in self.select(name, rows))

    def _list_first_rows(self) -> list[Row]:
        """List the rows that reached a step first. A sync point's step waits for the last worker."""
        first: dict[int, Row] = {}
        ended: dict[object, float] = {}  # by the commits, which count the sync points
        for _, row in self._list_rows():
            ended[row.get("commits")] = max(ended.get(row.get("commits"), 0), row["time"])
            if row["step"] not in first or row["time"] < first[row["step"]]["time"]:
                first[row["step"]] = row
        chain: list[dict[str, Any]] = []
        for row in sorted(first.values(), key=lambda row: (row["time"], row["step"])):
            if chain and row["step"] <= chain[-1]["step"]:
                continue
            row = dict(row)
            if chain and "merged" in row:  # It may overlap another worker's.
                row["first_step"] = max(row["first_step"], chain[-1]["step"] + 1)
                row["first_time"] = max(row["first_time"], chain[-1]["time"])
                row["merged"] = row["step"] - row["first_step"] + 1
            chain.append(row)
        for row, following in pairwise([*chain, {"time": math.inf}]):
            if row.get("commits") != following.get("commits"):
                row["time"] = min(ended[row.get("commits")], get_first(following, "time"))
        return list(chain)

    def _sum_rows(self, chain: Sequence[Row], key: str) -> tuple[list[float], list[Row]]:
        """Return the samples and the mean ``loss`` of the rows that end in each step of ``chain``."""
        ends = [get_number(row, key, 0) for row in chain]
        samples = [0.0] * len(chain)
        losses = [0.0] * len(chain)
        for _, row in self._list_rows():
            first = min(bisect_left(ends, get_first(row, key)), len(chain) - 1)
            last = min(bisect_left(ends, row[key]), len(chain) - 1)
            weight = get_number(row, "own_samples", count_merged(row))
            if not weight:
                continue
            for index in range(first, last + 1):
                share = weight / (last + 1 - first)
                samples[index] += share
                losses[index] += share * get_number(row, "loss", math.nan)
        pairs = zip(losses, samples, strict=True)
        return samples, [{"loss": loss / count} if count else {} for loss, count in pairs]

    def _correct_totals(self, chain: Sequence[Row], totals: Sequence[float]) -> list[float]:
        """Fit the running totals to the positions that sync points have established.

        The totals include samples that were lost with a worker, and lack those whose rows were lost.
        """
        known = {0: get_number(chain[0], "from", 0)}
        for index, (earlier, row) in enumerate(pairwise(chain), start=1):
            if row.get("commits") != earlier.get("commits") and "merged" not in row:
                known[index] = get_number(row, "from", 0)
        for event in self._events:
            is_final = get_number(event, "time", 0) >= chain[-1]["time"]
            if event.get("kind") == "finish" and is_final and "samples" in event:
                known[len(chain)] = event["samples"]
        places = list(known)
        corrected: list[float] = []
        for index, total in enumerate(totals):
            after = bisect_right(places, index)
            start = places[after - 1]
            position = known[start] + total - totals[start]
            if after < len(places):
                position = min(position, known[places[after]])
            corrected.append(max([position, *corrected[-1:]]))
        return corrected

    def _add_groups(self, chain: Sequence[Row]) -> list[Row]:
        """Replace one group's ``workers`` and ``global_batch`` with the sums over all groups."""
        changes: list[tuple[float, object, float, float]] = [
            (get_number(event, "time", 0), event.get("group"), 0, 0)
            for event in self._events
            if event.get("kind") == "group_empty"
        ]
        previous = None
        for name, row in self._list_rows():
            size = get_number(row, "workers", 0), get_number(row, "global_batch", 0)
            if (name, size) != previous:
                time = 0.0 if get_first(row, "step") == 1 else get_first(row, "time")
                changes.append((time, self._group_of.get(name), *size))
            previous = name, size
        changes.sort(key=lambda change: change[0], reverse=True)
        sizes: dict[object, tuple[float, float]] = {}
        added: list[Row] = []
        for row in chain:
            while changes and changes[-1][0] <= row["time"]:
                _, group, workers, global_batch = changes.pop()
                sizes[group] = workers, global_batch
            workers = sum(size[0] for size in sizes.values())
            global_batch = sum(size[1] for size in sizes.values())
            added.append({**row, "workers": workers, "global_batch": global_batch})
        return added


def _find_trigger(events: Sequence[Row]) -> object:
    for event in reversed(events):
        described = event.get("config") if event.get("kind") == "describe" else None
        if isinstance(described, Mapping) and "trigger" in described:
            return described["trigger"]
    return "fixed"


def _list_restarts(
    read: ReadMetrics, events: Sequence[Row], starts: Sequence[float]
) -> list[tuple[float, dict[object, float]]]:
    """List the time of each later start that has trained, and the step that it continued from.

    The steps are by group. That of None holds for all others.
    """
    found: dict[int, dict[object, float]] = {}
    if len(starts) > 1:
        for row in (row for _, rows in read() for row in rows):
            launch = bisect_right(starts, get_number(row, "time", 0)) - 1
            steps = found.setdefault(launch, {None: math.inf})
            steps[None] = min(steps[None], get_first(row, "step") - 1)
    for event in events:
        launch = bisect_right(starts, get_number(event, "time", 0)) - 1
        if event.get("kind") == "resume" and launch in found:
            found[launch][event.get("group")] = get_number(event, "step", 0)
    return [(starts[launch], steps) for launch, steps in found.items() if launch > 0]
