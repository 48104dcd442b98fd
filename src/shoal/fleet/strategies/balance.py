"""Give faster workers more of a step's micro-batches.

The micro-batches stay the same, so the result changes only by the order of summation. Workers then run the
loop's body unequally often. Only the script knows whether that matters to it, so it must pass ``balance=True``.

Invariant: the shares follow from sums that committed steps carried, so all members plan alike. A
failure starts a new membership, which starts from equal shares. Nothing is stored or sent to a joiner.

1. The ranks take turns to put their median time per micro-batch into a step's header. One time from
   each rank makes a *row*.
2. After a *window* of rows, other shares are chosen if they would have been faster in nearly every row.
3. A *trial* step with equal shares precedes their use, and starts each later epoch. In it, every
   worker must find that the state which workers keep equal does not depend on the shares.
"""

from __future__ import annotations

import heapq
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from statistics import median

import torch

from shoal.data.shares import shares
from shoal.fleet.session import WorkerSession
from shoal.fleet.step.plan import StepPlan

_log = logging.getLogger(__name__)
ROW_STEPS = 5
WINDOW_ROWS = 5
WINDOW_SECONDS = 5.0
# Unequal shares must save this much of the time, in this part of the rows. They end at half the gain.
_MIN_GAIN = 0.1
_MIN_ROWS_WON = 0.9
_REPORTED_SLOWDOWN = 1.5
_ADVISED_PARTS = 4

Shares = tuple[int, ...]
"""The number of micro-batches of each rank."""
Row = Sequence[float]
"""The seconds per micro-batch of each rank."""


def deal(count: int, row: Row) -> Shares:
    """Deal micro-batches so that the last worker finishes earliest. Each worker gets at least one."""
    dealt = [1] * len(row)
    ends = sorted((2 * seconds, rank) for rank, seconds in enumerate(row))
    for _ in range(count - len(row)):
        rank = ends[0][1]
        dealt[rank] += 1
        heapq.heapreplace(ends, ((dealt[rank] + 1) * row[rank], rank))
    return tuple(dealt)


def choose_shares(count: int, rows: Sequence[Row], current: Shares) -> Shares:
    """Return the shares of ``count`` micro-batches after a window. Empty shares mean equal ones."""
    typical = _take_medians(rows)
    equal = tuple(map(len, shares(count, 1, len(typical))))
    current = current if sum(current) == count else equal
    best = deal(count, typical)
    limits = ((1 - _MIN_GAIN) * min(_time(current, row), _time(equal, row)) for row in rows)
    wins = sum(_time(best, row) <= limit for row, limit in zip(rows, limits, strict=True))
    if wins >= _MIN_ROWS_WON * len(rows):
        return best
    return current if _time(current, typical) < (1 - _MIN_GAIN / 2) * _time(equal, typical) else ()


def _take_medians(rows: Sequence[Row]) -> Row:
    return [median(column) for column in zip(*rows, strict=True)]


def _time(dealt: Shares, row: Row) -> float:
    return max(count * seconds for count, seconds in zip(dealt, row, strict=True))


@dataclass
class _Measurements:
    """The times since the last choice of shares.

    Attributes:
        own_seconds: this worker's times per micro-batch since its last turn.
        row: the times of the row that is being collected, one for each step.
        rows, window_seconds: the window's complete rows, and the time that they took.
    """

    own_seconds: list[float] = field(default_factory=list)
    row: list[float] = field(default_factory=list)
    rows: list[Row] = field(default_factory=list)
    window_seconds: float = 0.0


class SpeedBalancer:
    """One worker's end of the protocol.

    Args:
        summarize_state: returns a value that changes with the state that workers keep equal.

    Attributes:
        is_trial: whether the open step is one. Without :meth:`examine_loop`, this worker does not consent.
    """

    def __init__(self, session: WorkerSession, summarize_state: Callable[[], object]) -> None:
        self._session = session
        self._summarize_state = summarize_state
        self._state: object = None
        self._objection = ""
        self._has_reported = False
        self._events: list[torch.cuda.Event] = []
        if session.device.type == "cuda":
            self._events = [torch.cuda.Event(enable_timing=True) for _ in range(2)]
            session.executor.on_launch.append(self._events[1].record)
        self.reset()

    def reset(self, token: str | None = None) -> None:
        """Start again from equal shares. All members must do so between the same two steps."""
        self._token = token
        self._shares: Shares = ()
        self._is_trial_due = False
        self.is_trial = False
        self._times = _Measurements()
        self._report: tuple[str, str] | None = None

    def plan_shares(self, token: str) -> Shares:
        """Return the shares of the next step, if it is a full one."""
        if token != self._token:
            self.reset(token)
        starts_epoch = not self._session.progress.offset
        self.is_trial = self._is_trial_due or (starts_epoch and bool(self._shares))
        return () if self.is_trial else self._shares

    def begin_step(self, plan: StepPlan) -> None:
        """Send this worker's time, if it is its turn."""
        self._objection = ""
        if self._events:
            self._events[0].record()
        if len(self._times.row) == plan.membership.ranks[0] and self._times.own_seconds:
            self._session.executor.header.seconds_per_micro_batch = median(self._times.own_seconds)
            self._times.own_seconds = []

    def examine_loop(self, index: int, *, is_allowed: bool) -> None:
        """In a trial, call this before yielding micro-batch ``index``.

        Args:
            is_allowed: whether the loop has ``balance=True``.
        """
        if index == 0:
            self._objection = _find_objection(self._session, is_allowed=is_allowed)
            self._state = None if self._objection else self._summarize_state()
        elif index == 1 and not self._objection and self._state != self._summarize_state():
            self._objection = "each micro-batch changes a buffer, a rate or a registered object"
        self._session.executor.header.balance_consents = float(not self._objection)

    def end_step(self, plan: StepPlan) -> None:
        """Take in a committed step."""
        summed = self._session.executor.summed_header
        assert summed is not None
        workers = plan.membership.workers
        times = self._times
        if self.is_trial:
            self._end_trial(plan, is_accepted=summed.balance_consents == workers)
        if plan.micro_batches:
            times.own_seconds.append(self._measure_seconds() / len(plan.micro_batches))
        times.row.append(summed.seconds_per_micro_batch)
        if len(times.row) < max(workers, ROW_STEPS):
            return
        row = times.row[:workers]
        if min(row) > 0:  # An idle worker has no time, and neither has rank 0 in its first turn.
            times.rows.append(row)
            times.window_seconds += len(times.row) * _time(plan.all_shares, row)
        times.row = []
        if len(times.rows) >= WINDOW_ROWS and times.window_seconds >= WINDOW_SECONDS:
            self._end_window(plan)
            times.rows = []
            times.window_seconds = 0.0

    def _measure_seconds(self) -> float:
        """Return the last step's time without waiting. A GPU may finish long after its host."""
        seconds = self._session.recorder.last_compute_seconds
        if self._events and all(event.query() for event in self._events):
            return max(seconds, self._events[0].elapsed_time(self._events[1]) / 1000)
        return seconds

    def _end_window(self, plan: StepPlan) -> None:
        source = self._session.epochs.source
        assert source is not None
        names = plan.membership.names
        if source.batching.is_split:  # Its shares are equal by definition.
            return
        count = source.batching.count_micro_batches(len(names))
        chosen = choose_shares(count, self._times.rows, self._shares)
        self._is_trial_due = bool(chosen) and not self._shares
        self._shares = chosen
        typical = _take_medians(self._times.rows)
        slowdown = max(typical) / min(typical)
        smaller = -(-source.batching.micro_batch // _ADVISED_PARTS)
        finer = choose_shares(-(-plan.global_batch // smaller), self._times.rows, ())
        if slowdown < _REPORTED_SLOWDOWN or not (chosen or finer):
            return
        slowest, fastest = (names[typical.index(find(typical))] for find in (max, min))
        advice = ""
        if not (chosen or source.reader.settings.is_prebatched):
            now = source.batching.micro_batch * _time(deal(count, [1.0] * len(names)), typical)
            gain = 1 - smaller * _time(finer, typical) / now
            advice = (
                f"Pass micro_batch={smaller} to give faster workers more of each step. That would "
                f"save up to {gain:.0%} of its computing time."
            )
        self._report = f"{slowest} computes {slowdown:.1f} times as long as {fastest}.", advice
        self._is_trial_due |= not chosen

    def _end_trial(self, plan: StepPlan, *, is_accepted: bool) -> None:
        self._is_trial_due = False
        if not is_accepted:
            self._shares = ()
        if self._report is None or self._has_reported or 0 not in plan.membership.ranks:
            return
        finding, advice = self._report
        if self._objection:
            advice = f"Faster workers cannot take more of each step, because {self._objection}."
        if self._objection or (advice and is_accepted):
            self._has_reported = True
            _log.warning("%s %s", finding, advice)


def _find_objection(session: WorkerSession, *, is_allowed: bool) -> str:
    """Say why the script would notice unequal shares, or return an empty string."""
    executor = session.executor
    assert session.epochs.source is not None
    settings = session.epochs.source.reader.settings
    if executor.style.is_plain:
        return "the loop does not call fleet.backward()"
    if executor.collectives is not None or executor.synchronizes_norm:
        return "forward passes may communicate"
    if settings.worker_data != "same" or not settings.replayable or settings.is_split_by_rank:
        return "each rank has its own data"
    if not is_allowed:
        return (
            "the loop has not asked for that. If it does not depend on a count of its batches, pass "
            "balance=True, and a micro_batch below the local batch"
        )
    return ""
