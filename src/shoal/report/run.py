"""Load a run directory for reporting.

Missing or truncated files produce notes instead of errors, so a crashed run still gets a report.
"""

from __future__ import annotations

import json
import math
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from shoal._support.history import read_series
from shoal._support.journal import read
from shoal._support.masking import mask_secrets
from shoal._support.thinning import count_merged, get_first
from shoal.check.doctor.run_config import configuration
from shoal.errors import UsageError
from shoal.launcher.outputs.attempts import find_mode, list_attempts
from shoal.launcher.outputs.lineage import count_unlogged_steps, cut_row
from shoal.launcher.outputs.local_steps import LocalSteps
from shoal.launcher.outputs.metrics import merge_workers, read_metrics
from shoal.launcher.outputs.noise_scale import summarize_noise
from shoal.launcher.outputs.summary import find_local_steps, select_committed
from shoal.migrate.events import upgrade_events

MEMBERSHIP_EVENTS = ("join", "leave", "kill")
MINOR_EVENTS = ("hang", "fleet_lost", "coordinator_restarted", "resume", "checkpoint")
ROUND_EVENTS = ("round", "rounds", "replaced", "refused", "lock_in", "lost_round", "discarded")
_CLOCK_SKEW_SECONDS = 1.0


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
        is_restart_mode: The script did not call shoal, so its samples and losses are unknown.
        noise_scale: What the gradient noise says about other worker counts, if it was measured.
        has_growing_batch: Whether the batch follows a schedule. The estimate for other worker counts
            assumes that it follows the workers.
        final_samples: The samples at the end of training, or NaN before it. The steps' totals can
            be lower, because workers only estimate them between rounds.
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
    is_restart_mode: bool = False
    has_growing_batch: bool = False
    final_samples: float = math.nan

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


def load_run(directory: Path, *, thinned: bool = False) -> RunData:
    """Read a run directory. The run need not be finished; ``notes`` lists what is missing.

    ``steps`` has an entry for every step. Where a long run's metrics were merged, the steps of an interval
    have its mean loss and last learning rate, and evenly spaced times and samples.

    Args:
        thinned: Return one entry for each such interval instead, in bounded memory.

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
    path = directory / "events.jsonl"
    notes += _note_incomplete([path, *sorted(directory.glob("metrics/*.jsonl"))])
    read_events = read_series if thinned else read
    events = upgrade_events(read_events(path)) if path.exists() else []
    config = mask_secrets(configuration(config, events))  # A page may be passed on.
    read_workers = partial(read_metrics, directory, may_thin=thinned)
    rows, _ = merge_workers(read_workers())
    lineage = select_committed(rows, events)
    local = find_local_steps(read_workers, rows, events, lineage)
    is_uneven = local is not None and local.is_uneven
    counts_groups = local is not None and local.has_groups and is_uneven
    if counts_groups:  # Only the steps of the group that trained last span the whole run.
        latest = max(rows, key=lambda row: row["time"])
        lineage = select_committed(rows, events, ends={latest["row"]})
    chain = local.combine(lineage) if local else lineage
    finished = bool(summary) or _has_finished(events)
    if not finished:
        notes.append(_explain_missing_summary(directory))
    start = min(list_finite([*events, *chain], "time"), default=0.0)
    start = min([start, *list_finite(chain[:1], "first_time")])
    steps = _to_columns(chain, start)
    interval_steps = max(map(count_merged, chain), default=1)
    notes += _note_nonfinite_loss(steps, is_merged=interval_steps > 1)
    if interval_steps > 1:
        notes.append(
            f"Older steps are merged into intervals of up to {interval_steps:,}, with their mean loss."
        )
        steps = _expand(steps, chain, start, only_first=thinned)
    marked = _locate_events(events, steps, start, by_time=is_uneven)
    workers = _summarize_workers(read_workers(), chain, marked, config.get("micro_batch"), local)

    def select(*kinds: str) -> tuple[Row, ...]:
        return tuple(row for row in marked if row.get("kind") in kinds)

    is_restart_mode = find_mode(events) == "restart"
    ends = select("start", "next_fleet", "finish")[-1:]
    final_samples = math.nan
    if ends and ends[0]["kind"] == "finish":
        final_samples = to_float(ends[0].get("samples"))
        if counts_groups:  # The event has one group's.
            final_samples = to_float(summary.get("samples_used"))
    return RunData(
        directory=directory,
        config=config,
        summary=summary,
        finished=finished,
        steps=steps,
        events=select(*MEMBERSHIP_EVENTS, *MINOR_EVENTS),
        evaluations=select("evaluate"),
        rounds=select(*ROUND_EVENTS),
        workers=workers,
        counts={} if is_restart_mode else _counts(summary, chain),
        notes=tuple(notes),
        decisions=select("advice", "release"),
        attempts=tuple(list_attempts(marked)),
        is_restart_mode=is_restart_mode,
        noise_scale=summarize_noise(rows, lineage),
        has_growing_batch=any(row.get("wanted") for row in select("wanted_workers")),
        final_samples=final_samples,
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


def _note_incomplete(journals: Iterable[Path]) -> list[str]:
    notes = []
    for path in filter(Path.exists, journals):
        with path.open("rb") as stream:
            stream.seek(max(path.stat().st_size - 1, 0))
            if stream.read(1) not in (b"\n", b""):
                notes.append(f"The last line of {path.name} is incomplete and was skipped.")
    return notes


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


def _note_nonfinite_loss(steps: StepColumns, *, is_merged: bool) -> list[str]:
    bad = np.flatnonzero(~np.isfinite(steps.loss))
    if not len(bad):
        return []
    first = steps.step[bad[0]]
    if is_merged:
        return [
            f"The training loss is not finite at {len(bad):,} or more steps, first by step {first:,.0f}."
        ]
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


Row = Mapping[str, Any]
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

    ``spells`` are the intervals of the run's samples in which it trained.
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


def _expand(
    steps: StepColumns, chain: Sequence[Row], start: float, *, only_first: bool
) -> StepColumns:
    """Give each step of the merged rows an entry, or only the run's first step, where plots begin."""
    counts = np.array([count_merged(row) for row in chain])
    ends = np.cumsum(counts) - 1
    wanted = np.union1d([0], ends) if only_first else np.arange(ends[-1] + 1)
    rows = np.searchsorted(ends, wanted)
    columns = {name: getattr(steps, name)[rows] for name in COLUMNS}
    sizes = np.array([row.get("to", 0) - row.get("from", 0) for row in chain])
    firsts = {
        "step": np.array([get_first(row, "step") for row in chain]),
        "seconds": np.array([get_first(row, "time") - start for row in chain]),
        "samples": steps.samples - sizes + steps.global_batch,
    }
    for name, first in firsts.items():
        per_step = (getattr(steps, name) - first) / np.maximum(counts - 1, 1)
        columns[name] -= (ends[rows] - wanted) * np.nan_to_num(per_step)[rows]
    columns["seconds"] = np.maximum.accumulate(columns["seconds"])
    return StepColumns(**columns)


def as_list(value: object) -> list[object]:
    return list(cast("list[object]", value)) if isinstance(value, list) else []


def _locate_events(
    events: Sequence[Row], steps: StepColumns, start: float, *, by_time: bool
) -> list[Row]:
    """Sort events by time and add ``at`` (samples) and ``seconds`` (since the start).

    Args:
        by_time: Ignore an event's step and samples, which are those of one worker or group.
    """
    placed: list[Row] = []
    for row in events:
        seconds = to_float(row.get("time")) - start
        at = to_float(row.get("samples"))
        if by_time and len(steps) and not math.isnan(seconds):
            at = float(np.interp(seconds, steps.seconds, steps.samples))
        elif math.isnan(at) and len(steps):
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
    metrics: Iterable[tuple[str, Sequence[Row]]],
    chain: Sequence[Row],
    events: Sequence[Row],
    micro_batch: object,
    local: LocalSteps | None,
) -> tuple[WorkerActivity, ...]:
    """Summarize workers in order of appearance. Rows without a count of samples need ``micro_batch``."""
    came, went = _describe_membership(events)
    resumed_steps = list_finite([row for row in events if row.get("kind") == "resume"], "step")
    ids = {row["row"] for row in chain}
    found: list[tuple[int, WorkerActivity]] = []
    for name, rows in metrics:
        if local:
            own = local.select(name, rows)
        else:
            parts = (r if r.get("row") in ids else _find_committed_part(r, chain) for r in rows)
            own = sorted(filter(None, parts), key=lambda row: to_float(row.get("commits")))
        if own:
            first_step = get_first(own[0], "step")
            last_step = to_float(own[-1].get("step"))
            # A stop and its resume have no join or leave events.
            if first_step - 1 in resumed_steps:
                came.setdefault(name, f"resumed at step {first_step - 1}")
            precedes_resume = any(last_step <= step for step in resumed_steps)
            if precedes_resume and last_step < to_float(chain[-1].get("step")):
                went.setdefault(name, f"stopped at step {last_step:.0f}")
            worker = WorkerActivity(
                name=name,
                steps=sum(map(count_merged, own)),
                samples=_count_worker_samples(own, micro_batch),
                spells=_locate_span(own, chain) if local and local.is_uneven else _find_spans(own),
                came=came.get(name, "from the start" if first_step <= 1 else "joined"),
                went=went.get(name, "present at the end"),
            )
            found.append((first_step, worker))
    if len(found) == 1 and any(to_float(row.get("workers")) > 1 for row in chain):
        # A virtual world runs several ranks in one process.
        return (replace(found[0][1], samples=None),)
    return tuple(worker for _, worker in sorted(found, key=lambda pair: pair[0]))


def _find_committed_part(row: Row, chain: Sequence[Row]) -> Row | None:
    """Match a row by its step and time, since a merged row of the lineage has only its last step's id."""
    index = bisect_left(chain, get_first(row, "step"), key=lambda other: other.get("step", 0))
    if index == len(chain) or "merged" not in chain[index] or "step" not in row:
        return None
    interval = chain[index]
    earliest = interval["first_time"] - _CLOCK_SKEW_SECONDS
    if not earliest <= get_first(row, "time") <= interval["time"] + _CLOCK_SKEW_SECONDS:
        return None
    return (
        row if row["step"] <= interval["step"] else cut_row(row, interval["step"], interval["to"])
    )


def _describe_membership(events: Sequence[Row]) -> tuple[dict[str, str], dict[str, str]]:
    """Describe each worker's first join and last exit."""
    came: dict[str, str] = {}
    went: dict[str, str] = {}
    for event in events:
        names = event.get("names")
        if isinstance(names, (list, tuple)):
            for name in map(str, names):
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

    if all("own_samples" in row for row in rows):
        return sum(row["own_samples"] for row in rows)
    if not isinstance(micro_batch, int) or micro_batch < 1 or any("merged" in row for row in rows):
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
        if not spans or to_float(get_first(row, "step")) > to_float(spans[-1][-1].get("step")) + 1:
            spans.append([])
        spans[-1].append(row)
    return tuple(_make_span(span) for span in spans)


def _locate_span(rows: Sequence[Row], chain: Sequence[Row]) -> tuple[tuple[float, float]]:
    """Return the run's samples from a worker's first row to its last. It may skip step numbers."""
    first, last = (
        chain[min(bisect_left(chain, time, key=lambda row: row["time"]), len(chain) - 1)]
        for time in (get_first(rows[0], "time"), rows[-1]["time"])
    )
    return ((float(first["from"]), float(last["to"])),)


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
    repeated = sum(row.get("repeated", 0) for row in chain)
    missed = sum(row.get("skipped", 0) for row in chain)
    used = repeated - missed
    epoch = math.nan
    passes: list[list[tuple[int, int]]] = []
    for index, row in enumerate(chain):
        begin, end = to_float(row.get("from")), to_float(row.get("to"))
        if index and count_unlogged_steps(chain[index - 1], row):
            begin = min(begin, passes[-1][-1][1])  # Steps whose rows were lost are not missed.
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
