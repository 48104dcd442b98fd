"""Load a run directory for reporting.

Missing or truncated files produce notes instead of errors, so a crashed run still gets a report.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import cast

import numpy as np

from shoal.doctor.run_config import configuration
from shoal.errors import UsageError
from shoal.report.columns import (
    Row,
    Steps,
    Worker,
    columns_of,
    count_samples,
    number,
    place_events,
    workers_of,
)

MEMBERSHIP = ("join", "leave", "kill")
LIGHT = ("hang", "fleet_lost", "coordinator_restarted", "resume", "checkpoint")
ROUNDS = ("round", "rounds", "replaced", "refused", "lock_in", "lost_round", "discarded")


@dataclass(frozen=True, kw_only=True)
class Run:
    """The contents of a run directory.

    Rows of ``events``, ``evaluations`` and ``rounds`` are sorted by time and have the added keys
    ``at`` (samples) and ``seconds`` (since the start).

    Attributes:
        config: ``run.json``, or empty.
        summary: ``summary.json``, or empty.
        finished: Whether the run ended cleanly.
        rounds: Sync round events. Empty under all-reduce.
        counts: Samples ``used``, ``repeated`` and ``missed``, or empty if unknown.
        notes: Warnings about incomplete data.
    """

    directory: Path
    config: Row
    summary: Row
    finished: bool
    steps: Steps
    events: tuple[Row, ...]
    evaluations: tuple[Row, ...]
    rounds: tuple[Row, ...]
    workers: tuple[Worker, ...]
    counts: Mapping[str, int]
    notes: tuple[str, ...] = field(default=())

    @property
    def name(self) -> str:
        return self.directory.resolve().name

    @property
    def changes(self) -> tuple[Row, ...]:
        return tuple(row for row in self.events if row["kind"] in MEMBERSHIP)

    @property
    def seconds(self) -> float:
        """Elapsed time so far, or NaN if unknown."""
        told = number(self.summary.get("seconds"))
        if not math.isnan(told):
            return told
        last = [number(row.get("seconds")) for row in (*self.events, *self.evaluations)]
        last += [float(self.steps.seconds[-1])] if len(self.steps) else []
        known = [value for value in last if not math.isnan(value)]
        return max(known) if known else math.nan


def find_run(run: Path) -> Path:
    """Resolve a run directory or a name under ``runs/``."""
    named = Path("runs") / run
    return named if not run.is_dir() and named.is_dir() else run


def is_run_directory(directory: Path) -> bool:
    """Return whether ``directory`` contains any file that a run writes."""
    names = ("events.jsonl", "run.json", "summary.json", "metrics")
    return directory.is_dir() and any((directory / name).exists() for name in names)


def load_run(directory: Path) -> Run:
    """Read a run directory. The run need not be finished; ``notes`` lists what is missing.

    Raises:
        UsageError: ``directory`` is not a run directory.
    """
    if not is_run_directory(directory):
        what = (
            "it has no events.jsonl, run.json or metrics/"
            if directory.is_dir()
            else "no such directory"
        )
        raise UsageError(
            f"{str(directory)!r} is not a run directory: {what}. Pass the output directory of "
            "`shoal run` (runs/NAME by default)."
        )
    notes: list[str] = []
    config = _read_object(directory / "run.json", notes)
    summary = _read_object(directory / "summary.json", notes)
    events = _read_journal(directory / "events.jsonl", notes)
    config = configuration(config, events)
    rows: list[Row] = []
    for path in sorted((directory / "metrics").glob("*.jsonl")):
        rows += [{"worker": path.stem, **row} for row in _read_journal(path, notes)]
    chain, lineage = _committed(rows, events)
    finished = bool(summary) or _has_finished(events)
    if not finished:
        notes.append(_unfinished(directory))
    start = _start(events, chain)
    steps = columns_of(chain, start)
    marked = place_events(events, steps, start)
    notes += _not_finite(steps)
    return Run(
        directory=directory,
        config=config,
        summary=summary,
        finished=finished,
        steps=steps,
        events=tuple(row for row in marked if row.get("kind") in (*MEMBERSHIP, *LIGHT)),
        evaluations=tuple(row for row in marked if row.get("kind") == "evaluate"),
        rounds=tuple(row for row in marked if row.get("kind") in ROUNDS),
        workers=workers_of(lineage, marked, _micro_batch(config)),
        counts=_counts(summary, chain),
        notes=tuple(notes),
    )


def _read_object(path: Path, notes: list[str]) -> Row:
    """Read a JSON object. Return an empty one if the file is missing or invalid."""
    try:
        value = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        notes.append(f"{path.name} cannot be read ({error}) and was skipped.")
        return {}
    if isinstance(value, dict):
        return cast(Row, value)
    notes.append(f"{path.name} is not a JSON object and was skipped.")
    return {}


def _read_journal(path: Path, notes: list[str]) -> list[Row]:
    """Read a journal, noting an incomplete last line."""
    from shoal._support.journal import read

    if not path.exists():
        return []
    with path.open("rb") as stream:
        stream.seek(0, 2)
        if stream.tell():
            stream.seek(-1, 2)
            if stream.read(1) != b"\n":
                notes.append(f"The last line of {path.name} is incomplete and was skipped.")
    return [row for row in cast("list[object]", read(path)) if isinstance(row, dict)]


def _committed(rows: Sequence[Row], events: Sequence[Row]) -> tuple[list[Row], list[Row]]:
    from shoal.launcher.summary import NEW_STARTS, committed_rows

    whole = [row for row in rows if "row" in row and math.isfinite(number(row.get("commits")))]
    begun = [number(row.get("time")) for row in events if row.get("kind") in NEW_STARTS]
    since = max((time for time in begun if math.isfinite(time)), default=0.0)
    chain = committed_rows(whole, since)
    ids = {row["row"] for row in chain}
    return chain, [row for row in whole if row["row"] in ids]


def _micro_batch(config: Row) -> int | None:
    value = config.get("micro_batch")
    return value if isinstance(value, int) and value > 0 else None


def _has_finished(events: Sequence[Row]) -> bool:
    """Return whether a finish event has no start event after it."""
    kinds = [row.get("kind") for row in events]
    return "finish" in kinds and "start" not in kinds[kinds.index("finish") :]


def _unfinished(directory: Path) -> str:
    if (directory / "control.json").exists():
        return "There is no summary yet. The run is still going, or its supervisor was killed."
    return (
        "There is no summary because the run did not end cleanly. The figures show what its "
        "workers logged."
    )


def _not_finite(steps: Steps) -> list[str]:
    bad = np.flatnonzero(~np.isfinite(steps.loss))
    if not len(bad):
        return []
    first = steps.step[bad[0]]
    return [
        f"The training loss is not finite at {len(bad):,} of {len(steps):,} committed steps, "
        f"first at step {first:,.0f}."
    ]


def _start(events: Sequence[Row], chain: Sequence[Row]) -> float:
    """Return the earliest timestamp."""
    times = [number(row.get("time")) for row in (*events, *chain)]
    known = [value for value in times if math.isfinite(value)]
    return min(known) if known else 0.0


def _counts(summary: Row, chain: Sequence[Row]) -> dict[str, int]:
    """Take sample counts from the summary, or recompute them from the steps."""
    told = {key: number(summary.get(f"samples_{key}")) for key in ("used", "repeated", "missed")}
    if all(not math.isnan(value) for value in told.values()):
        return {key: int(value) for key, value in told.items()}
    return count_samples(chain)
