"""Bring the sync rule's part of a stored state to today's format.

Up to 0.8, releases added keys without raising the format's number. So each function here looks at the keys, and
leaves a state unchanged that has today's.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

_log = logging.getLogger(__name__)

type State = dict[str, Any]
type Span = tuple[int, int]

EARLIER_MARGIN = 0.5
"""``LeaderGated``'s default up to 0.6, which stored runs and simulations keep."""

_RULES_WITH_OUTER_STEP = ("diloco", "leader_gated", "sparse_loco", "slowmo", "bmuf")


def migrate_rounds(state: State) -> State:
    """Take and return a worker's whole state, whose other entries are in today's format already."""
    parts = state.get("extra", {})
    if (worker := parts.get("shoal.sync")) is not None:
        _migrate_driver(worker["rounds"])
        _migrate_worker(worker, state["progress"])
    if (group := parts.get("shoal.groups")) is not None:
        _migrate_driver(group["rounds"])
        _migrate_group(group, state["progress"])
    return state


def _add_missing(values: State, **defaults: Any) -> None:
    values.update(defaults | values)


# The rule


def _migrate_driver(driver: State) -> None:
    # A run of 0.7 or earlier has trained with the papers' values, which an empty choice stands for.
    _add_missing(
        driver,
        choice={"settings": {}, "is_made": True},
        totals={"count": 0, "payload_bytes": 0},
        coverage="",
        unfrozen=[],
    )
    _add_missing(driver["choice"], defaults={})
    server = driver["server"]
    if "visits" in server:  # up to 0.2
        server["version"] = server.pop("visits")
    _add_missing(server, coverage="", counted={})
    if driver["rule"] == "leader_gated" and driver["settings"].get("margin") == EARLIER_MARGIN:
        driver["choice"]["defaults"]["margin"] = EARLIER_MARGIN
    if not driver.pop("ends_on_mean", False) and driver["rule"] in _RULES_WITH_OUTER_STEP:
        _log.warning(
            "shoal 0.7 or earlier began this run. If it ends on a round, that round now averages the "
            "workers without an outer step, so the final model differs from that release's."
        )


# A worker's samples


def _migrate_worker(worker: State, progress: Mapping[str, Any]) -> None:
    _add_missing(worker, final=None, parts=None, round_workers=0)
    if worker["final"] is not None:  # At first, only the mean was kept.
        _add_missing(worker["final"], which="mean")
    if "ledger" not in worker:
        ledger = worker["ledger"] = convert_leases(
            worker, samples=progress["samples"], epoch=_find_epoch(progress)
        )
        _set_coverage(worker["rounds"], ledger["accounted"] if ledger else "")
    for key in ("pool", "mark", "drawn", "missed", "unshared"):
        worker.pop(key, None)


def convert_leases(values: Mapping[str, Any], *, samples: int | None, epoch: int) -> State | None:
    """Return the ledger for the leases of 0.1 or 0.2. The stored weights cover its ``accounted``.

    Those releases counted discarded samples without their positions, so these stay in ``accounted``.
    """
    if "mark" in values:
        return _convert_background_leases(values["mark"], samples, epoch) if samples else None
    if (pool := values["pool"]) is None:
        return None
    drawn, leases = values["drawn"], pool["leases"]
    open_spans = [*pool["returned"], *(span for spans in leases.values() for span in spans)]
    accounted = _list_gaps(open_spans, pool["mark"])
    for name, spans in leases.items():
        accounted += _take_first(spans, drawn.get(name, 0))
    # Samples counted as used that the stored replica or leader was not trained on.
    lacking = values.get("missed", 0)
    lacking += sum(n for name, n in values.get("unshared", {}).items() if name not in drawn)
    return _make_ledger(
        pool["samples"], accounted, pool["discarded"] + lacking, skipped=pool.get("skipped", 0)
    )


def _convert_background_leases(table: Mapping[str, Any], samples: int, epoch: int) -> State:
    # The table can be older than the weights, whose earlier epochs are complete in any case.
    accounted = [(0, epoch * samples)]
    for number, _, high_water, returned in table.get("epochs", []):
        if number >= epoch:
            first = number * samples
            used = _list_gaps(returned, high_water)
            accounted += [(first + start, first + stop) for start, stop in used]
    return _make_ledger(samples, accounted, table.get("discarded", 0))


def _make_ledger(
    samples: int, accounted: Iterable[Span], discarded: int, *, skipped: int = 0
) -> State:
    return {
        "samples": samples,
        "accounted": _encode(accounted),
        "written_off": "",
        "discarded": discarded,
        "skipped": skipped,
        "closed": 0,
        "late": "",
    }


# A group's samples


def _migrate_group(group: State, progress: Mapping[str, Any]) -> None:
    _add_missing(group, training=group["groups"], waits=False, compared=False, signaled=False)
    no_traffic = {"link": {"intra": 0, "inter": 0}, "kind": {}}
    _add_missing(group["rounds"], prepared="", traffic=no_traffic)
    if "accounts" in group:
        return
    # Up to 0.2, each group had a cursor into its own part of the epochs.
    cursors = {**group.pop("cursors"), group["group"]: progress["cursor"]}
    samples = group["samples"]
    covered = [] if samples is None else _cover_cursors(cursors, group["groups"], samples)
    _set_coverage(group["rounds"], _encode(covered))
    group["accounts"] = {
        "status": 0,
        "surviving": _encode(covered),
        "planned": _encode([*covered, (0, _find_epoch(progress) * (samples or 0))]),
        "trained": "",
        "lost": "",
        "claims": "",
        "is_full": False,
        "unit": 0,
        "is_limited": False,
        "rereads": False,
        "parts": None,
    }


def _cover_cursors(cursors: Mapping[int, int], groups: int, samples: int) -> list[Span]:
    """Return the positions before each group's cursor."""
    spans: list[Span] = []
    for group, cursor in cursors.items():
        offset = samples * int(group) // groups
        size = samples * (int(group) + 1) // groups - offset
        for epoch, done in enumerate(range(0, cursor, size)):
            first = epoch * samples + offset
            spans.append((first, first + min(size, cursor - done)))
    return spans


# Positions


def _find_epoch(progress: Mapping[str, Any]) -> int:
    position = progress["cursor"] + progress.get("skipped", 0)
    return position // progress["samples"] if progress["samples"] else 0


def _set_coverage(driver: State, coverage: str) -> None:
    driver["coverage"] = driver["server"]["coverage"] = coverage


def _list_gaps(spans: Iterable[Sequence[int]], end: int) -> list[Span]:
    """Return the positions below ``end`` that are in none of the spans. Some results may be empty."""
    gaps: list[Span] = []
    position = 0
    for start, stop in sorted(map(tuple, spans)):
        gaps.append((position, min(start, end)))
        position = max(position, stop)
    return [*gaps, (position, end)]


def _take_first(spans: Iterable[Sequence[int]], count: int) -> list[Span]:
    taken: list[Span] = []
    for start, stop in spans:
        size = min(stop - start, count)
        count -= size
        taken.append((start, start + size))
    return taken


def _encode(spans: Iterable[Span]) -> str:
    """Return the text of a coverage. Its reader merges spans that touch or overlap."""
    return ",".join(f"{start}-{stop}" for start, stop in sorted(spans) if start < stop)
