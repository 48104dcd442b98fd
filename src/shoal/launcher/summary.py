"""``summary.json``: what a run did, from its own files alone; the newest state decides."""

from __future__ import annotations

import contextlib
import json
import math
import os
from collections.abc import Container, Iterable, Mapping
from pathlib import Path

from shoal._support.journal import read
from shoal.launcher.restart_policy import RESUMABLE

Row = Mapping[str, object]
MEMBERSHIP_KINDS = ("join", "leave", "kill")
NEW_STARTS = ("start", "fleet_lost")  # all workers after it go on from a checkpoint


def build_summary(run_dir: Path, exit_code: int, more: Iterable[Row] = ()) -> dict[str, object]:
    """The summary of the run in ``run_dir``, over all its starts and resumptions.

    Args:
        run_dir: holds ``events.jsonl`` and ``metrics/*.jsonl``; either may be missing.
        exit_code: what ``shoal run`` exits with.
            In a run with groups ``steps`` and the samples are those behind the state that has come
            furthest, and ``groups`` holds those of each group.
        more: events that could not be written.

    Raises:
        OSError: a file cannot be read.
        UsageError: a file is damaged.
    """
    events = [*_rows([run_dir / "events.jsonl"]), *map(dict, more)]
    begun = [_number(event, "time") for event in events if event.get("kind") in NEW_STARTS]
    by_worker = {path.stem: _rows([path]) for path in sorted((run_dir / "metrics").glob("*.jsonl"))}
    metrics = [row for rows in by_worker.values() for row in rows]
    since = max(begun, default=0.0)
    chain = committed_rows(metrics, since=since)
    expected = _expected(events)
    used, repeated, missed = sample_coverage(chain, expected)
    account = _account(events, since)
    if account and expected is not None:
        used, repeated, missed = account["used"], 0, max(0, expected - account["used"])
    last = chain[-1] if chain else {}
    groups = by_group(events, by_worker, since, expected)
    return {
        "run": run_dir.name,
        "seconds": round(_running_seconds(events), 3),
        "steps": last.get("step", 0) if account else len(chain),
        "samples_expected": expected,
        "samples_used": used,
        "samples_repeated": repeated,
        "samples_missed": missed,
        **({"samples_discarded": account["discarded"]} if account else {}),
        "loss": last.get("loss"),
        "restarts_of_survivors": sum(event.get("survivor") is True for event in events),
        "respawns": sum(event.get("kind") == "respawn" for event in events),
        "events": [_membership(event) for event in events if event.get("kind") in MEMBERSHIP_KINDS],
        **({"groups": groups} if groups else {}),
        "workers": {
            str(event["worker"]): event.get("code")
            for event in events
            if event.get("kind") == "worker_exited"
        },
        "evaluations": [dict(event) for event in events if event.get("kind") == "evaluate"],
        "resumable": exit_code == RESUMABLE,
        "exit_code": exit_code,
    }


def by_group(
    events: Iterable[Row],
    metrics: Mapping[str, list[dict[str, object]]],
    since: float,
    expected: int | None,
) -> list[dict[str, object]]:
    """What each group did; empty for a run without groups.

    Args:
        events: of the run, in the order of their writing.
        metrics: rows of each worker.
        since: when the fleet was last started.
        expected: samples the run was to train.

    Returns:
        One object per group that ever had a worker. Steps and samples are those behind the group's newest
        state since it was last without workers; groups that exchange states share a history up to there.
    """
    workers: dict[int, list[str]] = {}
    lost: dict[int, list[float]] = {}
    for event in events:
        group = event.get("group")
        if not isinstance(group, int):
            continue
        if event.get("kind") in ("worker_started", "worker_joined"):
            workers.setdefault(group, []).append(str(event["worker"]))
        elif event.get("kind") == "group_empty":
            lost.setdefault(group, []).append(_number(event, "time"))
    rows = [row for own in metrics.values() for row in own]
    found: list[dict[str, object]] = []
    for group, names in sorted(workers.items()):
        ends = {row["row"] for name in names for row in metrics.get(name, [])}
        chain = committed_rows(rows, since=max([since, *lost.get(group, [])]), ends=ends)
        used, repeated, missed = sample_coverage(chain, expected)
        found.append(
            {
                "group": group,
                "workers": names,
                "steps": len(chain),
                "samples_used": used,
                "samples_repeated": repeated,
                "samples_missed": missed,
                "loss": chain[-1].get("loss") if chain else None,
                "times_empty": len(lost.get(group, [])),
            }
        )
    return found


def write_json(path: Path, document: Mapping[str, object], mode: int = 0o644) -> None:
    """Write a JSON document so that readers see the old one or the new one, never a part.

    Raises:
        OSError: it could not be written; the old one is there.
    """
    partial = path.with_name(f".{path.name}.{os.getpid()}")
    fd = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode)
    try:
        with os.fdopen(fd, "w", encoding="utf-8") as file:
            file.write(to_json(document) + "\n")
            file.flush()
            os.fsync(file.fileno())
        os.replace(partial, path)
    except OSError:
        with contextlib.suppress(OSError):
            partial.unlink()
        raise


def to_json(document: Mapping[str, object]) -> str:
    """The document as :func:`write_json` writes it."""
    return json.dumps(_finite(document), indent=2, allow_nan=False)


def _running_seconds(events: list[dict[str, object]]) -> float:
    """Seconds between each start and the last event after it; not those in between."""
    total, started, latest = 0.0, None, 0.0
    for event in events:
        now = _number(event, "time")
        if event.get("kind") == "start":
            total += latest - started if started is not None else 0.0
            started = now
        latest = now
    return total + (latest - started if started is not None else 0.0)


def _rows(paths: Iterable[Path]) -> list[dict[str, object]]:
    return [row for path in paths if path.exists() for row in read(path)]


def _expected(events: list[dict[str, object]]) -> int | None:
    """Samples the run was to train, as the workers last said."""
    for event in reversed(events):
        for key in ("samples_expected", "total_samples"):
            value = event.get(key)
            if isinstance(value, int):
                return value
        config = event.get("config")
        if isinstance(config, Mapping) and isinstance(config.get("total_samples"), int):
            return config["total_samples"]
    return None


def _account(events: list[dict[str, object]], since: float) -> dict[str, int]:
    """Where replicas differ: what became of all samples, as the fleet said last; empty for others.

    A row of metrics then covers one worker's samples, and none of them covers all.
    """
    for event in reversed(events):
        if event.get("kind") == "account" and _number(event, "time") >= since:
            return {key: int(_number(event, key)) for key in ("used", "discarded")}
    return {}


def _membership(event: Row) -> dict[str, object]:
    return {key: value for key, value in event.items() if key != "worker"}


def _number(event: Row, key: str) -> float:
    value = event.get(key)
    return float(value) if isinstance(value, int | float) else 0.0


def _finite(value: object) -> object:
    """The same with non-finite numbers as text: strict JSON has none."""
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    if isinstance(value, Mapping):
        return {str(key): _finite(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(inner) for inner in value]
    return value


"""Which steps count: the chain of committed steps behind the newest state. Pure functions on rows.

Every worker writes one row per step that it committed, so a step of four workers has four rows
with one id. A worker that was lost, or overwritten by a peer's state, leaves rows that are no part
of the history of the final state. They are told apart by walking back from the newest row.
"""


Row = Mapping[str, object]


def committed_rows(
    rows: Iterable[Row], since: float = 0.0, ends: Container[object] | None = None
) -> list[Row]:
    """The rows of the steps behind the newest state, oldest first, one per step.

    Starts at the row with the most ``commits`` (of several, the latest ``time``) and follows
    ``parent_row`` to the rows whose ``row`` it names, until a row has no parent or it is not there.

    Args:
        rows: the rows of all workers, in any order.
        since: when the fleet was last started, in unix seconds: steps of an earlier start that the
            checkpoint did not hold are no part of the history, however many they were. The newest
            row is looked for from then on; where there is none, among all rows.
        ends: ids of rows among which the newest is looked for; None for all.
    """
    by_id: dict[object, Row] = {}
    newest: Row | None = None
    for row in rows:
        by_id.setdefault(row["row"], row)
        if ends is not None and row["row"] not in ends:
            continue
        if newest is None or _rank(row, since) > _rank(newest, since):
            newest = row
    chain: list[Row] = []
    seen: set[object] = set()
    while newest is not None and newest["row"] not in seen:
        seen.add(newest["row"])
        chain.append(newest)
        newest = by_id.get(newest.get("parent_row"))
    chain.reverse()
    return chain


def sample_coverage(chain: Iterable[Row], n_total: int | None) -> tuple[int, int, int]:
    """How the samples of a run were used: (used, repeated, missed).

    A row covers the positions ``from`` (included) to ``to`` (excluded), counted from the start of the
    run on through all epochs.

    Args:
        chain: rows of :func:`committed_rows`.
        n_total: samples the run was to train, over all epochs; None where it is not known: then
            only gaps before the last position count as missed.

    Returns:
        positions trained at least once; how often positions were trained again; positions never
        trained.
    """
    used = trained = end = 0
    for first, last in sorted((_position(row, "from"), _position(row, "to")) for row in chain):
        trained += last - first
        used += max(0, last - max(first, end))
        end = max(end, last)
    return used, trained - used, max(0, (end if n_total is None else n_total) - used)


def _rank(row: Row, since: float) -> tuple[bool, float, float]:
    commits, time = row["commits"], row.get("time", 0.0)
    assert isinstance(commits, int | float) and isinstance(time, int | float)
    return time >= since, commits, time


def _position(row: Row, key: str) -> int:
    value = row[key]
    assert isinstance(value, int)
    return value
