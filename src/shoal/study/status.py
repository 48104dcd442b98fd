"""Read a study's progress and estimate the remaining time.

Estimates come from finished searches of the same curve and batch size. Until there is one, S is
extrapolated from the nearest batch size or taken from the plan. Speed then comes from a running
search, the autotuner or the nearest measured point.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from shoal.study.analysis.grouping import group_pairs
from shoal.study.design import assumed_end, assumed_steps
from shoal.study.directory import StudyDirectory
from shoal.study.engines.autotuning import EngineChoice
from shoal.study.execution.claims import ClaimStore
from shoal.study.execution.extension import FinishedSearches
from shoal.study.spec import StudySpec
from shoal.study.spec_file import spec_from_canonical
from shoal.study.trials.records import CONFIRM, Goal, SearchKey, hardest

# Before this step, start-up and the dense evaluations take far longer than the training.
_FIRST_TIMED_STEP = 100


@dataclass(frozen=True, kw_only=True)
class BatchStatus:
    """The progress of one curve and batch size toward the hardest goal.

    Attributes:
        searches: Planned searches, excluding confirmations.
        running: Claimed searches, including confirmations.
        reached: Searches that reached the goal, finished or not.
        missed: Finished searches that did not, including ``short`` ones.
        diverged: Diverged trials among the ``trials`` drawn so far.
        steps: Geometric mean of S over the searches that reached the goal.
        confirmed: S_conf, once known.
        engine: Empty until an engine is chosen.
        step: Furthest step of the running searches.
        seconds_left: None until something has been timed.
        is_guess: The estimate is extrapolated, because no search has finished here.
    """

    curve: str
    global_batch: int
    searches: int
    done: int
    running: int
    reached: int
    missed: int
    short: int
    diverged: int
    trials: int
    steps: float | None
    confirmed: float | None
    engine: str
    step: int
    seconds_left: float | None
    is_guess: bool = False

    @property
    def is_confirming(self) -> bool:
        """Whether only the confirmation is still running."""
        return self.running > 0 and self.done == self.searches


def read_status(
    directory: StudyDirectory, keys: Sequence[SearchKey], *, processes: int = 1
) -> list[BatchStatus]:
    """Read the status of each curve and batch size.

    ``keys`` excludes confirmations. The remaining time is divided among ``processes``.
    """
    claims = ClaimStore(directory.claims, runner="status") if directory.claims.is_dir() else None
    groups = group_pairs(((key.curve, key.global_batch), key) for key in keys)
    content: Any = directory.spec()
    spec = spec_from_canonical(content["spec"])
    finished = FinishedSearches(directory, spec)
    found = [_status(directory, finished, claims, group, spec) for group in groups.values()]
    points = [point for _, point in found]
    rows: list[BatchStatus] = []
    for row, point in found:
        seconds = estimate_time_left(spec, point, points)
        is_guess = seconds is not None and not point.ended
        rows.append(replace(row, seconds_left=seconds and seconds / processes, is_guess=is_guess))
    return rows


def seconds_left(rows: Iterable[BatchStatus]) -> float | None:
    """Sum the remaining time, or return None if any part is unknown."""
    parts = [row.seconds_left for row in rows]
    return None if any(part is None for part in parts) else math.fsum(p for p in parts if p)


def _status(
    directory: StudyDirectory,
    finished: FinishedSearches,
    claims: ClaimStore | None,
    keys: list[SearchKey],
    spec: StudySpec,
) -> tuple[BatchStatus, BatchTimings]:
    """Return a point's status and the timings from which to estimate its remaining time."""
    curve, batch = keys[0].curve, keys[0].global_batch
    confirm = SearchKey(curve=curve, global_batch=batch, repeat=CONFIRM)
    ends: list[Any] = [finished.end_of(key) for key in keys]
    done = [end for end in ends if end is not None]
    # Prefer the final result to the progress record.
    records: list[Any] = [
        end or directory.progress_of(key) or {} for key, end in zip(keys, ends, strict=True)
    ]
    open_keys = [key for key, end in zip(keys, ends, strict=True) if end is None]
    if directory.end_of(confirm) is None:
        open_keys.append(confirm)
    steps = [steps_to_hardest(end) for end in done]
    note: Any = directory.engine_of(curve, batch) or {}
    timed = note.get("step_seconds")  # by the autotuner
    in_progress = [
        record for record, end in zip(records, ends, strict=True) if end is None and record
    ]
    # Ignore S found with fewer trials, before the study was extended.
    asked = spec.budget.feasible
    early = [
        steps_to_hardest(record) for record in in_progress if record.get("trials_asked") == asked
    ]
    reached = [step for step in (*steps, *early) if step is not None]
    counted = [step for step in reached if step]
    point = BatchTimings(
        curve=curve,
        global_batch=batch,
        searches=len(keys),
        ended=list(map(SearchTiming.of, done)),
        in_progress=list(map(SearchTiming.of, in_progress)),
        step_seconds=timed.get(str(EngineChoice.from_json(note).candidate)) if timed else None,
    )
    row = BatchStatus(
        curve=curve,
        global_batch=batch,
        searches=len(keys),
        done=len(done),
        running=sum(claims.holder(str(key)).alive for key in open_keys) if claims else 0,
        reached=len(reached),
        missed=steps.count(None),
        short=sum(end.get("state") == "short" for end in done),
        diverged=sum(int(record.get("diverged", 0)) for record in records),
        trials=sum(int(record.get("trials", 0)) for record in records),
        steps=statistics.geometric_mean(counted) if counted else None,
        confirmed=_steps_confirmed(directory.end_of(confirm), hardest(spec.goals)),
        engine=str(note.get("engine", "")),
        step=max((entry.step for entry in point.in_progress), default=0),
        seconds_left=None,
    )
    return row, point


def _steps_confirmed(end: Any, goal: Goal) -> float | None:
    """Look up S_conf in a confirmation result, which lists only the goals reached."""
    goals = end["goals"] if end is not None else ()
    return next((g["steps_confirmed"] for g in goals if g["value"] == goal.value), None)


def steps_to_hardest(end: Any) -> int | None:
    """Return S of the hardest goal from a result or progress record, if reached."""
    goals = end.get("goals") or []
    steps = goals[-1].get("steps") if goals else None
    return None if steps is None else int(steps)


@dataclass(frozen=True, kw_only=True)
class SearchTiming:
    """The cost of a search that has trained to ``step``. ``steps`` is S, if the goal was reached."""

    trial_steps: int
    seconds: float
    step: int = 0
    steps: int | None = None

    @classmethod
    def of(cls, record: Any) -> SearchTiming:
        """Read a result or a progress record."""
        return cls(
            trial_steps=int(record.get("trial_steps", 0)),
            seconds=float(record.get("seconds", 0.0)),
            step=int(record.get("step", 0)),
            steps=steps_to_hardest(record),
        )


@dataclass(frozen=True, kw_only=True)
class BatchTimings:
    """Timings of one curve and batch size. ``step_seconds`` comes from the autotuner."""

    curve: str
    global_batch: int
    searches: int
    ended: Sequence[SearchTiming] = ()
    in_progress: Sequence[SearchTiming] = ()
    step_seconds: float | None = None

    @property
    def speed(self) -> float | None:
        """Seconds per trial step, including evaluation once a search has reported."""
        running = [entry for entry in self.in_progress if entry.step >= _FIRST_TIMED_STEP]
        reported = [entry for entry in (*self.ended, *running) if entry.trial_steps]
        if reported:
            return math.fsum(e.seconds for e in reported) / sum(e.trial_steps for e in reported)
        return self.step_seconds


def estimate_time_left(
    spec: StudySpec, point: BatchTimings, points: Sequence[BatchTimings]
) -> float | None:
    """Estimate the seconds that one process needs for a point, or None if nothing is timed yet."""
    left = point.searches - len(point.ended)
    if left <= 0:
        return 0.0
    if point.ended:
        each = math.fsum(end.seconds for end in point.ended) / len(point.ended)
    else:
        speed = _speed(point, points)
        if speed is None:
            return None
        each = spec.budget.feasible * _end(spec, point, points) * speed
    # Assume that an overdue search needs another tenth of the usual time.
    in_progress = [max(each - entry.seconds, each / 10) for entry in point.in_progress[:left]]
    return math.fsum(in_progress) + each * (left - len(in_progress))


def _speed(point: BatchTimings, points: Sequence[BatchTimings]) -> float | None:
    known = [other for other in points if other.speed is not None]
    if not known:
        return None
    nearest = min(known, key=lambda other: _distance(point, other))  # the point itself, if timed
    assert nearest.speed is not None
    # Step time grows at most linearly with the batch size.
    return nearest.speed * max(1.0, point.global_batch / nearest.global_batch)


def _end(spec: StudySpec, point: BatchTimings, points: Sequence[BatchTimings]) -> int:
    """Estimate the horizon of the point's searches."""
    steps = float(assumed_steps(spec, point.global_batch))
    reached = [p for p in points if p.curve == point.curve and any(end.steps for end in p.ended)]
    if reached:
        nearest = min(reached, key=lambda other: _distance(point, other))
        measured = statistics.geometric_mean(end.steps for end in nearest.ended if end.steps)
        steps *= measured / assumed_steps(spec, nearest.global_batch)
    at = max((entry.step for entry in point.in_progress), default=0)
    return max(assumed_end(spec, max(1, round(steps))), min(spec.steps, at))


def _distance(one: BatchTimings, other: BatchTimings) -> tuple[float, bool]:
    return abs(math.log(one.global_batch / other.global_batch)), one.curve != other.curve
