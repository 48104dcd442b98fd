"""How far a study is, read from what its runners leave behind, without touching it."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from shoal.engines.autotuning import EngineChoice
from shoal.study.directory import StudyDirectory
from shoal.study.execution.claims import Claims
from shoal.study.execution.extension import Finished
from shoal.study.planning.plan import assumed_end, assumed_steps
from shoal.study.spec import StudySpec
from shoal.study.spec_file import spec_from_canonical
from shoal.trials.records import CONFIRM, Goal, SearchKey, hardest


@dataclass(frozen=True, kw_only=True)
class BatchStatus:
    """One curve at one global batch.

    Args:
        curve: the optimizer's entry.
        global_batch: samples per step.
        searches: how many there are to be, confirmations not counted.
        done: how many of them are finished.
        running: how many somebody works on now, confirmations included.
        reached: searches that met the hardest goal, finished or still at work.
        missed: finished searches that did not meet it, short ones included.
        short: finished searches that found too few feasible trials.
        diverged: trials that diverged, in all of them so far.
        trials: trials drawn so far.
        steps: geometric mean of the steps to the hardest goal over those that reached it; those of a search
            are final as soon as it has.
        confirmed: S_conf of the hardest goal, once there is one.
        engine: that trains here; empty before it was chosen.
        step: how far the running ones are.
        seconds_left: from the finished ones of the same kind, or a guess; None before anything was measured.
        is_guess: whether the seconds left are guessed from speed and budget, as no search is finished here.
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
        """Whether somebody runs winners again with fresh seeds, all searches being finished."""
        return self.running > 0 and self.done == self.searches

    def to_dict(self) -> dict[str, object]:
        """As JSON values."""
        return dict(vars(self))


def status_of(
    directory: StudyDirectory, keys: Sequence[SearchKey], *, processes: int = 1
) -> list[BatchStatus]:
    """How every curve and global batch stands.

    Args:
        directory: the study's.
        keys: all searches of the study, without confirmations.
        processes: runners among which the time left is shared.
    """
    claims = Claims(directory.claims, runner="status") if directory.claims.is_dir() else None
    groups: dict[tuple[str, int], list[SearchKey]] = {}
    for key in keys:
        groups.setdefault((key.curve, key.global_batch), []).append(key)
    content: Any = directory.spec()
    spec = spec_from_canonical(content["spec"])
    finished = Finished(directory, spec)
    found = [_status(directory, finished, claims, group, spec) for group in groups.values()]
    left = time_left(spec, [point for _, point in found])
    return [
        replace(
            row,
            seconds_left=None if time.seconds is None else time.seconds / processes,
            is_guess=time.is_guess,
        )
        for (row, _), time in zip(found, left, strict=True)
    ]


def seconds_left(rows: Iterable[BatchStatus]) -> float | None:
    """Of all together; None before anything was measured."""
    parts = [row.seconds_left for row in rows]
    return None if any(part is None for part in parts) else math.fsum(p for p in parts if p)


def _status(
    directory: StudyDirectory,
    finished: Finished,
    claims: Claims | None,
    keys: list[SearchKey],
    spec: StudySpec,
) -> tuple[BatchStatus, Point]:
    """How one curve and batch stands, but for the time left, and what that is told from."""
    curve, batch = keys[0].curve, keys[0].global_batch
    confirm = SearchKey(curve=curve, global_batch=batch, repeat=CONFIRM)
    ends: list[Any] = [finished.end_of(key) for key in keys]
    done = [end for end in ends if end is not None]
    # While a search is finished its progress file says the same; newest word first.
    heard: list[Any] = [
        end or directory.progress_of(key) or {} for key, end in zip(keys, ends, strict=True)
    ]
    open_keys = [key for key, end in zip(keys, ends, strict=True) if end is None]
    if directory.end_of(confirm) is None:
        open_keys.append(confirm)
    running = 0
    if claims is not None:
        running = sum(claims.holder(str(key)).alive for key in open_keys)
    steps = [steps_to_hardest(end) for end in done]
    note: Any = directory.engine_of(curve, batch) or {}
    begun = [word for word, end in zip(heard, ends, strict=True) if end is None and word]
    # What fewer trials found, before the study grew, is not its S.
    asked = spec.budget.feasible
    early = [steps_to_hardest(word) for word in begun if word.get("trials_asked") == asked]
    reached = [step for step in (*steps, *early) if step is not None]
    counted = [step for step in reached if step]
    point = Point(
        curve=curve,
        global_batch=batch,
        searches=len(keys),
        ended=[
            Ended(
                steps=s,
                trial_steps=int(e.get("trial_steps", 0)),
                seconds=float(e.get("seconds", 0.0)),
            )
            for s, e in zip(steps, done, strict=True)
        ],
        begun=[
            Begun(
                step=int(word.get("step", 0)),
                trial_steps=int(word.get("trial_steps", 0)),
                seconds=float(word.get("seconds", 0.0)),
            )
            for word in begun
        ],
        step_seconds=_step_seconds(note),
    )
    row = BatchStatus(
        curve=curve,
        global_batch=batch,
        searches=len(keys),
        done=len(done),
        running=running,
        reached=len(reached),
        missed=steps.count(None),
        short=sum(end.get("state") == "short" for end in done),
        diverged=sum(int(word.get("diverged", 0)) for word in heard),
        trials=sum(int(word.get("trials", 0)) for word in heard),
        steps=statistics.geometric_mean(counted) if counted else None,
        confirmed=_steps_confirmed(directory.end_of(confirm), hardest(spec.goals)),
        engine=str(note.get("engine", "")),
        step=max((entry.step for entry in point.begun), default=0),
        seconds_left=None,
    )
    return row, point


def _step_seconds(note: Any) -> float | None:
    """Of the engine that was chosen, by its contest."""
    measured = note.get("step_seconds") or {}
    if not measured:
        return None
    return measured.get(str(EngineChoice.from_json(note).candidate))


def _steps_confirmed(end: Any, goal: Goal) -> float | None:
    """S_conf of a goal by a confirmation's end, which speaks only of the goals that were reached."""
    goals = end["goals"] if end is not None else ()
    return next((g["steps_confirmed"] for g in goals if g["value"] == goal.value), None)


def steps_to_hardest(end: Any) -> int | None:
    """The steps to the hardest goal by a search's end or progress; None if it was not reached, or not yet."""
    goals = end.get("goals") or []
    steps = goals[-1].get("steps") if goals else None
    return None if steps is None else int(steps)


"""How long a study's searches still take: from finished ones, before there are any from speed and budget.

A search of N trials whose hardest goal is reached at S trains them to kappa S, at most to the budget. Before
a point has a finished search, its S is taken from the nearest batch of its curve that has one, falling as the
plan assumes, or from the plan; its speed from what its running search has done, from its engine's contest,
or from the nearest point that has either. It is a guess, said to be one, and replaced by the first end.
"""


@dataclass(frozen=True, kw_only=True)
class Ended:
    """A finished search.

    Args:
        steps: to the hardest goal; None if it was not reached.
        trial_steps: trained.
        seconds: that it took.
    """

    steps: int | None
    trial_steps: int
    seconds: float


@dataclass(frozen=True, kw_only=True)
class Begun:
    """A search that is not finished.

    Args:
        step: how far its trials are.
        trial_steps: trained.
        seconds: that it took so far.
    """

    step: int
    trial_steps: int
    seconds: float


@dataclass(frozen=True, kw_only=True)
class Point:
    """What is known of one curve at one batch size.

    Args:
        curve: the optimizer's entry.
        global_batch: samples per step.
        searches: how many there are to be.
        ended: the finished ones.
        begun: those that somebody has begun and not finished.
        step_seconds: of a step of one trial, as the engine's contest measured it; None before.
    """

    curve: str
    global_batch: int
    searches: int
    ended: Sequence[Ended] = ()
    begun: Sequence[Begun] = ()
    step_seconds: float | None = None

    @property
    def speed(self) -> float | None:
        """Seconds that a step of one trial takes, evaluations included where a search has told."""
        told = [entry for entry in (*self.ended, *self.begun) if entry.trial_steps]
        if told:
            return math.fsum(e.seconds for e in told) / sum(e.trial_steps for e in told)
        return self.step_seconds


@dataclass(frozen=True, kw_only=True)
class TimeLeft:
    """Of one point.

    Args:
        seconds: of one process; None where nothing was measured anywhere.
        is_guess: whether it comes from speed and budget rather than from finished searches.
    """

    seconds: float | None
    is_guess: bool = False


def time_left(spec: StudySpec, points: Sequence[Point]) -> list[TimeLeft]:
    """What each point's searches still take, in the order given.

    Args:
        spec: of the study.
        points: all of them.
    """
    return [_of(spec, point, points) for point in points]


def _of(spec: StudySpec, point: Point, points: Sequence[Point]) -> TimeLeft:
    left = point.searches - len(point.ended)
    if left <= 0:
        return TimeLeft(seconds=0.0)
    if point.ended:
        each = math.fsum(end.seconds for end in point.ended) / len(point.ended)
    else:
        speed = _speed(point, points)
        if speed is None:
            return TimeLeft(seconds=None)
        each = spec.budget.feasible * _end(spec, point, points) * speed
    # One that has taken its time already goes on for some more, nobody knows how much.
    begun = [max(each - entry.seconds, each / 10) for entry in point.begun[:left]]
    return TimeLeft(seconds=math.fsum(begun) + each * (left - len(begun)), is_guess=not point.ended)


def _speed(point: Point, points: Sequence[Point]) -> float | None:
    if point.speed is not None:
        return point.speed
    known = [other for other in points if other.speed is not None]
    if not known:
        return None
    nearest = min(known, key=lambda other: _distance(point, other))
    assert nearest.speed is not None
    # A step of a larger batch takes longer, at most in proportion.
    return nearest.speed * max(1.0, point.global_batch / nearest.global_batch)


def _end(spec: StudySpec, point: Point, points: Sequence[Point]) -> int:
    """The step to which one of its searches trains."""
    steps = float(assumed_steps(spec, point.global_batch))
    alike = [other for other in points if other.curve == point.curve and other.ended]
    reached = [other for other in alike if any(end.steps for end in other.ended)]
    if reached:
        nearest = min(reached, key=lambda other: _distance(point, other))
        found = [math.log(end.steps) for end in nearest.ended if end.steps]
        measured = math.exp(math.fsum(found) / len(found))
        steps *= measured / assumed_steps(spec, nearest.global_batch)
    at = max((entry.step for entry in point.begun), default=0)
    return max(assumed_end(spec, max(1, round(steps))), min(spec.steps, at))


def _distance(one: Point, other: Point) -> tuple[float, bool]:
    return abs(math.log(one.global_batch / other.global_batch)), one.curve != other.curve
