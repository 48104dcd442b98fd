"""Load a run directory for reporting.

Missing or truncated files produce notes instead of errors, so a crashed run still gets a report.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import cast

import numpy as np
from numpy.typing import NDArray

from shoal.check.doctor.run_config import configuration
from shoal.errors import UsageError
from shoal.launcher.outputs.noise_scale import summarize_noise

MEMBERSHIP_EVENTS = ("join", "leave", "kill")
MINOR_EVENTS = ("hang", "fleet_lost", "coordinator_restarted", "resume", "checkpoint")
ROUND_EVENTS = ("round", "rounds", "replaced", "refused", "lock_in", "lost_round", "discarded")


@dataclass(frozen=True, kw_only=True)
class RunData:
    """The contents of a run directory.

    Rows of ``events``, ``evaluations`` and ``rounds`` are sorted by time and have the added keys
    ``at`` (samples) and ``seconds`` (since the start).

    Attributes:
        config: ``run.json``, or empty.
        summary: ``summary.json``, or empty.
        finished: Whether the run ended cleanly.
        rounds: Sync round events. Empty under all-reduce.
        decisions: Events of the advised batch policy.
        attempts: In restart mode, each start of all ranks that has ended.
        noise_scale: What the gradient noise says about other worker counts, if it was measured.
        counts: Samples ``used``, ``repeated`` and ``missed``, or empty if unknown.
        notes: Warnings about incomplete data.
    """

    directory: Path
    config: Row
    summary: Row
    finished: bool
    steps: StepColumns
    events: tuple[Row, ...]
    evaluations: tuple[Row, ...]
    rounds: tuple[Row, ...]
    workers: tuple[WorkerActivity, ...]
    counts: Mapping[str, int]
    notes: tuple[str, ...] = ()
    decisions: tuple[Row, ...] = ()
    noise_scale: Row | None = None
    attempts: tuple[Row, ...] = ()

    @property
    def name(self) -> str:
        return self.directory.resolve().name

    @property
    def changes(self) -> tuple[Row, ...]:
        return tuple(row for row in self.events if row["kind"] in MEMBERSHIP_EVENTS)

    @property
    def seconds(self) -> float:
        """Elapsed time so far, or NaN if unknown."""
        reported = to_float(self.summary.get("seconds"))
        if not math.isnan(reported):
            return reported
        last = list_finite((*self.events, *self.evaluations), "seconds")
        return max([*last, *self.steps.seconds[-1:].tolist()], default=math.nan)


def find_run(run: Path) -> Path:
    """Resolve a run directory or a name under ``runs/``."""
    named = Path("runs") / run
    return named if not run.is_dir() and named.is_dir() else run


def load_run(directory: Path) -> RunData:
    """Read a run directory. The run need not be finished; ``notes`` lists what is missing.

    Raises:
        UsageError: ``directory`` is not a run directory.
    """
    names = ("events.jsonl", "run.json", "summary.json", "metrics")
    if not any((directory / name).exists() for name in names):
        files = "it has no events.jsonl, run.json or metrics/"
        what = files if directory.is_dir() else "no such directory"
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
    chain, lineage = _select_committed(rows, events)
    finished = bool(summary) or _has_finished(events)
    if not finished:
        notes.append(_explain_missing_summary(directory))
    start = min(list_finite([*events, *chain], "time"), default=0.0)
    steps = _to_columns(chain, start)
    marked = _locate_events(events, steps, start)
    notes += _note_nonfinite_loss(steps)

    def select(*kinds: str) -> tuple[Row, ...]:
        return tuple(row for row in marked if row.get("kind") in kinds)

    return RunData(
        directory=directory,
        config=config,
        summary=summary,
        finished=finished,
        steps=steps,
        events=select(*MEMBERSHIP_EVENTS, *MINOR_EVENTS),
        evaluations=select("evaluate"),
        rounds=select(*ROUND_EVENTS),
        workers=_summarize_workers(lineage, marked, config.get("micro_batch")),
        counts=_counts(summary, chain),
        notes=tuple(notes),
        decisions=select("advice", "release"),
        attempts=select("attempt_end"),
        noise_scale=summarize_noise(lineage, chain),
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
        stream.seek(max(path.stat().st_size - 1, 0))
        if stream.read(1) not in (b"\n", b""):
            notes.append(f"The last line of {path.name} is incomplete and was skipped.")
    return [row for row in cast("list[object]", read(path)) if isinstance(row, dict)]


def _select_committed(rows: Sequence[Row], events: Sequence[Row]) -> tuple[list[Row], list[Row]]:
    from shoal.launcher.outputs.summary import NEW_STARTS, committed_rows

    whole = [row for row in rows if "row" in row and math.isfinite(to_float(row.get("commits")))]
    starts = [row for row in events if row.get("kind") in NEW_STARTS]
    since = max(list_finite(starts, "time"), default=0.0)
    chain = committed_rows(whole, since)
    ids = {row["row"] for row in chain}
    return chain, [row for row in whole if row["row"] in ids]


def _has_finished(events: Sequence[Row]) -> bool:
    """Return whether a finish event has no start event after it."""
    kinds = [row.get("kind") for row in events]
    return "finish" in kinds and "start" not in kinds[kinds.index("finish") :]


def _explain_missing_summary(directory: Path) -> str:
    if (directory / "control.json").exists():
        return "There is no summary yet. The run is still going, or its supervisor was killed."
    return (
        "There is no summary because the run did not end cleanly. The figures show what its "
        "workers logged."
    )


def _note_nonfinite_loss(steps: StepColumns) -> list[str]:
    bad = np.flatnonzero(~np.isfinite(steps.loss))
    if not len(bad):
        return []
    first = steps.step[bad[0]]
    return [
        f"The training loss is not finite at {len(bad):,} of {len(steps):,} committed steps, "
        f"first at step {first:,.0f}."
    ]


def list_finite(rows: Iterable[Row], key: str) -> list[float]:
    """List the finite numbers that the rows have under ``key``."""
    return list(filter(math.isfinite, (to_float(row.get(key)) for row in rows)))


def _counts(summary: Row, chain: Sequence[Row]) -> dict[str, int]:
    """Take sample counts from the summary, or recompute them from the steps."""
    reported = {
        key: to_float(summary.get(f"samples_{key}")) for key in ("used", "repeated", "missed")
    }
    if all(not math.isnan(value) for value in reported.values()):
        return {key: int(value) for key, value in reported.items()}
    return count_samples(chain)


Row = Mapping[str, object]
Floats = NDArray[np.float64]


@dataclass(frozen=True, kw_only=True)
class StepColumns:
    """Committed steps as columns, oldest first. Missing values are NaN.

    ``step`` and ``samples`` are running totals that include the step. ``seconds`` counts from the
    start of the run and never decreases. ``lr_target`` is where the learning-rate ramp ends,
    ``multiplier`` is the scaling rule's factor, and ``loss`` is the mean over all workers' samples.
    """

    step: Floats
    epoch: Floats
    samples: Floats
    seconds: Floats
    workers: Floats
    global_batch: Floats
    lr: Floats
    lr_target: Floats
    multiplier: Floats
    loss: Floats

    def __len__(self) -> int:
        return len(self.step)


COLUMNS = tuple(column.name for column in fields(StepColumns))


@dataclass(frozen=True, kw_only=True)
class WorkerActivity:
    """One worker's contribution to a run. ``samples`` is None if unknown.

    ``spells`` are the intervals of the run's samples in which it took part in every step.
    """

    name: str
    steps: int
    samples: int | None
    spells: tuple[tuple[float, float], ...]
    came: str
    went: str


def to_float(value: object) -> float:
    if isinstance(value, bool) or value is None:
        return math.nan
    if isinstance(value, (int, float)):
        return float(value)
    if isinstance(value, str) and value.lower().lstrip("+-") in ("nan", "inf", "infinity"):
        return float(value)
    return math.nan


def _to_columns(chain: Sequence[Row], start: float) -> StepColumns:
    """Convert committed rows to columns, measuring time from the timestamp ``start``."""
    arrays = {
        name: np.array([to_float(row.get(name)) for row in chain], dtype=np.float64)
        for name in COLUMNS
        if name != "seconds"
    }
    seconds = np.array([to_float(row.get("time")) - start for row in chain], dtype=np.float64)
    # Hosts' clocks can differ slightly, so force time to follow the commit order.
    ordered = np.maximum.accumulate(np.nan_to_num(seconds, nan=-np.inf))
    return StepColumns(**arrays, seconds=np.where(np.isfinite(ordered), ordered, 0.0))


def as_list(value: object) -> list[object]:
    return list(cast("list[object]", value)) if isinstance(value, list) else []


def _locate_events(events: Sequence[Row], steps: StepColumns, start: float) -> list[Row]:
    """Sort events by time and add ``at`` (samples) and ``seconds`` (since the start)."""
    placed: list[Row] = []
    for row in events:
        seconds = to_float(row.get("time")) - start
        at = to_float(row.get("samples"))
        if math.isnan(at) and len(steps):
            step = to_float(row.get("step"))
            if not math.isnan(step):
                at = float(np.interp(step, steps.step, steps.samples))
            elif not math.isnan(seconds):
                at = float(np.interp(seconds, steps.seconds, steps.samples))
        placed.append({**row, "at": at, "seconds": seconds})
    # Workers and the supervisor write independently. A row without a time follows its predecessor.
    times = [-math.inf]
    for row in placed:
        seconds = to_float(row["seconds"])
        times.append(times[-1] if math.isnan(seconds) else seconds)
    return [placed[index] for index in np.argsort(times[1:], kind="stable")]


def _summarize_workers(
    rows: Iterable[Row], events: Sequence[Row], micro_batch: object
) -> tuple[WorkerActivity, ...]:
    """Summarize workers in order of appearance. Sample counts require ``micro_batch``."""
    own: dict[str, list[Row]] = {}
    for row in sorted(rows, key=lambda row: to_float(row.get("commits"))):
        own.setdefault(str(row["worker"]), []).append(row)
    if len(own) == 1 and any(to_float(row.get("workers")) > 1 for row in next(iter(own.values()))):
        micro_batch = None  # a virtual world runs several ranks in one process
    came, went = _describe_membership(events)
    return tuple(
        WorkerActivity(
            name=name,
            steps=len(steps),
            samples=_count_worker_samples(steps, micro_batch),
            spells=_find_spans(steps),
            came=came.get(name, "from the start" if to_float(steps[0]["step"]) <= 1 else "joined"),
            went=went.get(name, "present at the end"),
        )
        for name, steps in own.items()
    )


def _describe_membership(events: Sequence[Row]) -> tuple[dict[str, str], dict[str, str]]:
    """Describe each worker's first join and last exit."""
    came: dict[str, str] = {}
    went: dict[str, str] = {}
    for event in events:
        names = event.get("names")
        for name in map(str, names) if isinstance(names, (list, tuple)) else ():
            where = f"step {event.get('step', '?')}"
            if event["kind"] == "join":
                came.setdefault(name, f"joined at {where}")
                went.pop(name, None)
            elif event["kind"] in ("leave", "kill"):
                went[name] = f"{'left' if event['kind'] == 'leave' else 'killed'} at {where}"
    return came, went


def _count_worker_samples(rows: Sequence[Row], micro_batch: object) -> int | None:
    """Sum the worker's share of each step, if the run recorded its micro-batch."""
    from shoal.data.shares import shares

    if not isinstance(micro_batch, int) or micro_batch < 1:
        return None
    cuts: dict[tuple[int, int], list[int]] = {}
    total = 0
    for row in rows:
        values = [to_float(row.get(key)) for key in ("from", "to", "workers", "rank")]
        if not all(math.isfinite(value) for value in values):
            continue
        begin, end, workers, rank = map(int, values)
        if (end - begin, workers) not in cuts:
            assigned = shares(end - begin, micro_batch, workers)
            cuts[end - begin, workers] = [sum(m.stop - m.start for m in own) for own in assigned]
        total += cuts[end - begin, workers][rank]
    return total


def _find_spans(rows: Sequence[Row]) -> tuple[tuple[float, float], ...]:
    spans: list[list[Row]] = []
    for row in rows:
        if not spans or to_float(row.get("step")) > to_float(spans[-1][-1].get("step")) + 1:
            spans.append([])
        spans[-1].append(row)
    return tuple(_make_span(span) for span in spans)


def _make_span(rows: Sequence[Row]) -> tuple[float, float]:
    first = rows[0]
    size = to_float(first.get("to")) - to_float(first.get("from"))
    size = size if math.isfinite(size) else to_float(first.get("global_batch"))
    begin = to_float(first.get("samples")) - size
    return float(np.nan_to_num(begin)), float(np.nan_to_num(to_float(rows[-1].get("samples"))))


def count_samples(chain: Sequence[Row]) -> dict[str, int]:
    """Count ``used``, ``repeated`` and ``missed`` samples between the first and last step.

    A step covers positions ``[from, to)``, counted per run or per epoch. The result is empty if a
    row has no positions.
    """
    used = repeated = missed = 0
    epoch = math.nan
    passes: list[list[tuple[int, int]]] = []
    for row in chain:
        begin, end = to_float(row.get("from")), to_float(row.get("to"))
        if math.isnan(begin) or math.isnan(end):
            return {}
        if not passes or (to_float(row.get("epoch")) != epoch and begin < passes[-1][-1][1]):
            passes.append([])
        epoch = to_float(row.get("epoch"))
        passes[-1].append((int(begin), int(end)))
    for place, spans in enumerate(passes):
        reach = 0 if place else min((begin for begin, _ in spans), default=0)
        for begin, end in sorted(spans):
            used += end - begin
            missed += max(0, begin - reach)
            repeated += max(0, min(reach, end) - begin)
            reach = max(reach, end)
    return {"used": used, "repeated": repeated, "missed": missed} if chain else {}
