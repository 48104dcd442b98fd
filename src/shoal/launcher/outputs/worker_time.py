"""Count a run's worker-hours, and compare its wanted workers with those that it had."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from shoal.launcher.membership.records import get_number

Row = Mapping[str, Any]
_HOUR_SECONDS = 3600


class _Interval(NamedTuple):
    """The time between two events, with the worker processes and the last ``wanted_workers`` event."""

    seconds: float
    workers: int
    request: Row | None


def summarize_worker_time(events: Sequence[Row]) -> dict[str, object]:
    """Return the summary's ``worker_hours``, and ``wanted_workers`` if the batch grew."""
    total = 0.0
    periods: list[dict[str, Any]] = []
    for seconds, workers, request in _list_intervals(events):
        hours = seconds * workers / _HOUR_SECONDS
        total += hours
        if request is None:
            continue
        if not periods or periods[-1]["wanted"] != request["wanted"]:
            start = {key: request.get(key) for key in ("step", "wanted", "reason")}
            periods.append(start | {"seconds": 0.0, "worker_hours": 0.0})
        period = periods[-1]
        period["seconds"] += seconds
        period["worker_hours"] += hours
        period["mean_workers"] = period["worker_hours"] * _HOUR_SECONDS / period["seconds"]
    return {"worker_hours": total, **({"wanted_workers": periods} if periods else {})}


def _backdate_starts(events: Sequence[Row]) -> list[Row]:
    """A start is recorded only after the fork server's imports, during which the device is taken too."""
    ordered: list[Row] = []
    for event in events:
        index = len(ordered)
        if event.get("kind") == "worker_started":
            began = get_number(event, "time", 0) - get_number(event, "start_seconds", 0)
            event = {**event, "time": began}
            for earlier in reversed(ordered):
                if earlier.get("kind") == "start" or get_number(earlier, "time", 0) <= began:
                    break
                index -= 1
        ordered.insert(index, event)
    return ordered


def _list_intervals(events: Sequence[Row]) -> Iterator[_Interval]:
    """A worker whose exit was not recorded counts until the last event of its launch."""
    running: set[object] = set()
    request = None
    previous = None
    for event in _backdate_starts(events):
        kind = event.get("kind")
        if kind == "start":
            running = set(event.get("adopted") or ())
            if not running:  # The run was stopped until now.
                previous = None
        # Workers stamp their events with their own machine's clock.
        if (now := get_number(event, "time", None)) is not None:
            if previous is not None and now > previous:
                yield _Interval(now - previous, len(running), request)
            previous = now if previous is None else max(now, previous)
        if kind in ("worker_started", "worker_joined"):
            running.add(event.get("worker"))
        elif kind == "worker_exited":
            running.discard(event.get("worker"))
        elif kind == "wanted_workers":
            request = event if event.get("wanted") else None
