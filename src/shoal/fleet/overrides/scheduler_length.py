"""Fit a scheduler's planned number of steps to the run, or warn that the two differ.

A scheduler is usually planned from ``len(loader)``, which does not know the number of workers.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch.optim.lr_scheduler import MultiplicativeLR

from shoal._support.torch_internals import inner_schedulers_of, milestones_of
from shoal.distributed.control.overrides import is_started_by_shoal
from shoal.errors import UsageError
from shoal.fleet.checks.hold_option import name_hold_option
from shoal.fleet.optim.schedulers import SchedulerClock
from shoal.fleet.overrides.scheduler_steps import limit_steps, release_steps
from shoal.fleet.session import WorkerSession
from shoal.fleet.session.length import count_epoch_steps, count_run_steps
from shoal.fleet.step.attempt import CommittedStep
from shoal.fleet.step.plan import StepPlan

_log = logging.getLogger(__name__)

# A schedule may miss the end of the run by this share of its length, or by one step per epoch.
TOLERANCE = 0.05
# Steps without an update count as accumulation once this many updates have had equally many.
_STEADY_UPDATES = 3


def measure_progress(session: WorkerSession, global_batch: int) -> Fraction | None:
    """Return the share of the run's steps that are done, or None if the run has no known length.

    Steps are counted as if the whole run had ``global_batch``, so a resize does not shift the result
    by more than a step. As in a plain loop, an epoch's short last step counts as a whole one.
    """
    progress, source = session.progress, session.epochs.source
    if session.length.growth is not None and source is not None:
        return session.length.growth.measure_progress(source)
    cursor = session.executor.progress.cursor  # includes the local steps since the last round
    shares = [
        Fraction(done, limit)
        for done, limit in (
            (progress.step, session.length.max_steps),
            (cursor, session.length.max_samples),
        )
        if limit
    ]
    steps = count_epoch_steps(source, global_batch) if session.length.max_epochs else 0
    if session.length.max_epochs and source is not None and steps:
        epoch, offset = divmod(cursor + progress.skipped, source.batching.samples)
        in_epoch = min(Fraction(offset, global_batch * steps), 1)
        shares.append(Fraction(epoch + in_epoch, session.length.max_epochs))
    return min(max(shares), Fraction(1)) if shares else None


class StretchedClock(SchedulerClock):
    """Steps schedulers ``planned_steps`` times over the whole run. It counts steps, not samples.

    Args:
        start_workers: the world size that the script has planned them for.
    """

    def __init__(
        self,
        schedulers: Sequence[Any],
        planned_steps: int,
        session: WorkerSession,
        start_workers: int,
    ) -> None:
        super().__init__(schedulers, reference_batch=0)
        self._planned_steps = planned_steps
        self._planned_workers = start_workers
        self._session = session
        self._global_batch = 0

    def seek(self, samples: int, epoch: int, global_batch: int = 0) -> None:
        self._global_batch = global_batch or self._global_batch
        if not samples:  # the script may have loaded a scheduler state of its own
            self._positions = self._read_positions()
            self._counted_samples = getattr(
                self._schedulers[0], "last_epoch", self._counted_samples
            )
        self.advance(samples)

    def advance(self, samples: int, step_samples: int = 0, global_batch: int | None = None) -> None:
        if not self._global_batch:
            return
        if (share := measure_progress(self._session, self._global_batch)) is None:
            raise UsageError(
                "scheduler_steps= needs the length of the run. Use fleet.epochs(N) with data that has a "
                "length or with limit_steps=, or use fleet.steps(data, max_steps=N)."
            )
        while self._counted_samples + 1 <= share * self._planned_steps:
            self._step(1)

    def skip(self, samples: int) -> None:
        share = measure_progress(self._session, self._global_batch) or 0
        self._counted_samples = math.floor(share * self._planned_steps)

    def state_dict(self) -> dict[str, int]:
        plan = {"planned_steps": self._planned_steps, "planned_workers": self._planned_workers}
        return super().state_dict() | plan

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        super().load_state_dict(state)
        if state.get("planned_workers", self._planned_workers) != self._planned_workers:
            self._follow_other_plan(state["planned_steps"], state["planned_workers"])
        if self._batch:  # The run was started without scheduler_steps.
            self._counted_samples //= self._batch
            self._batch = 0

    def _follow_other_plan(self, steps: int, workers: int) -> None:
        """Continue a run that was started at another size, where ``len(loader)`` gave it other ``steps``.

        A scheduler has loaded the run's length with its state, unless that length is inside a function.
        """
        if not all(hasattr(scheduler, "lr_lambdas") for scheduler in self._schedulers):
            self._planned_steps = steps
            self._planned_workers = workers
        elif steps != self._planned_steps:
            self._counted_samples = self._counted_samples * self._planned_steps // steps
            for scheduler in self._schedulers:
                scheduler.last_epoch = self._counted_samples
            self._positions = self._read_positions()


class GrowthClock(SchedulerClock):
    """Steps schedulers by the samples of a growing batch. The default reference batch is the final one."""

    def __init__(
        self, schedulers: Sequence[Any], reference_batch: int, session: WorkerSession
    ) -> None:
        assert session.length.growth is not None
        super().__init__(schedulers, reference_batch or session.length.growth.policy.samples)
        self._growth = session.length.growth

    def count_per_step(self, scheduler: Any, global_batch: int) -> float | None:
        pace = super().count_per_step(scheduler, global_batch)
        if pace is None or (steps := self._growth.max_steps) is None:
            return pace
        return global_batch * steps / self._growth.policy.count_samples(steps)

    def advance(self, samples: int, step_samples: int = 0, global_batch: int | None = None) -> None:
        if not self.counts_steps:
            return super().advance(samples)
        for _ in range(self._growth.count_scheduler_steps()):
            self._step(0)
        self._counted_samples = samples


def find_decay_steps(scheduler: Any) -> int | None:
    """Return the step at which a decay ends. Warm-ups, cycles and unknown schedules have none."""
    if milestones := milestones_of(scheduler):  # SequentialLR
        last = find_decay_steps(inner_schedulers_of(scheduler)[-1])
        return last and milestones[-1] + last
    if chained := inner_schedulers_of(scheduler):
        return max(filter(None, map(find_decay_steps, chained)), default=None)
    settings = dict(vars(scheduler))
    for function in settings.get("lr_lambdas", ()):  # transformers binds its arguments with partial
        settings |= getattr(function, "keywords", {})
    if "power" in settings or settings.get("end_factor", 1) < settings.get("start_factor", 0):
        settings.setdefault("total_steps", settings.get("total_iters"))
    return next(
        filter(None, map(settings.get, ("T_max", "total_steps", "num_training_steps"))), None
    )


def _depends_on_length(
    functions: Sequence[Callable[[int], float]], planned: int, final: int
) -> bool:
    """Whether a ``LambdaLR`` gives other rates in the second half of a run that has ``final`` steps."""
    try:
        return any(
            not math.isclose(
                function(planned * n // 8 - 1), function(final * n // 8 - 1), rel_tol=0.01
            )
            for function in functions
            for n in range(4, 9)
        )
    except Exception:  # Such as a table of rates that is too short.
        return True


class ScheduleLengthCheck:
    """Warns once if, at its present pace, a per-step decay ends before or after the run.

    The pace of a scheduler that the script steps is measured between two updates of one epoch, so
    per-epoch schedulers have none. It is measured again after the global batch has changed.

    A scheduler that does not tell its length is taken to fit the run at its first global batch. A constant
    rate or a warm-up fits any run, so the warning needs a rate that follows the count late in the run. A
    ``LambdaLR``'s functions show that at once. Any other scheduler shows it when it lowers the rate.

    Args:
        list_lines: returns where the script has read its loader's length before training.

    Attributes:
        is_measurable: whether a scheduler's last step shows its pace. An adapter sets it.
        advice: replaces the arguments of ``shoal.init`` in a warning, since an adapter takes none.
    """

    def __init__(self, session: WorkerSession, list_lines: Callable[[], list[str]] = list) -> None:
        self._session = session
        self.is_measurable: Callable[[Any], bool] = lambda scheduler: True
        self.advice = ""
        self._list_lines = list_lines
        # Weak, because the script may replace a scheduler, which must then disappear.
        self._decays: WeakKeyDictionary[Any, int] | None = None
        # Those without a length that do not fit the run, with their planned steps, problem and last rate.
        self._suspects: WeakKeyDictionary[Any, tuple[int, str, float]] = WeakKeyDictionary()
        self._limited: WeakSet[Any] = WeakSet()
        self._epoch = 0
        self._checked_batch = 0
        self._steps_since_update = 0
        self._intervals: deque[int] = deque(maxlen=_STEADY_UPDATES)
        # The previous update's epoch, number and global batch, the schedulers' positions, and the progress.
        self._previous: tuple[tuple[int, int, int], list[int], Fraction | None] | None = None

    def __call__(self, step: CommittedStep) -> None:
        session, batch = self._session, step.plan.global_batch
        steps = self._steps_since_update + len(step.deferred) + 1
        self._steps_since_update = steps if step.is_accumulated else 0
        if step.is_accumulated:
            return
        self._intervals.append(steps)
        if not session.executor.rates.is_user_owned:
            return
        self._check_suspects(step.plan)
        if batch == self._checked_batch:
            return
        if self._decays is None:
            session.executor.rates.finder.search()
            found = (
                s for s in session.executor.rates.finder.list_all() if hasattr(s, "last_epoch")
            )
            self._decays = WeakKeyDictionary({s: find_decay_steps(s) or 0 for s in found})
        if not (decays := list(self._decays.items())):
            self._checked_batch = batch
            return
        epoch, number = session.progress.completed_epochs, session.progress.step
        positions = [scheduler.last_epoch for scheduler, _ in decays]
        share = measure_progress(session, batch)
        previous, self._previous = self._previous, ((epoch, number, batch), positions, share)
        if previous is None or previous[0] != (epoch, number - steps, batch):
            return
        if share is None or previous[2] is None or share <= previous[2]:
            return
        if step.plan.stop - step.plan.start < batch and session.rounds is None:
            return  # An epoch's short last step shows too slow a pace.
        if is_steady := self._is_steady:
            self._checked_batch = batch
        updates_left = (1 - share) / (share - previous[2])
        clock = session.executor.rates.clock
        self._suspects.clear()
        for (scheduler, planned), before, now in zip(decays, previous[1], positions, strict=False):
            if not self.is_measurable(scheduler) or self._follows_samples(scheduler, batch):
                continue
            if self._may_exceed_plan and now > before:
                pace = Fraction(now - before) / steps
                self._limit(scheduler, planned, pace, now + (updates_left + 1) * (now - before))
            if not is_steady:  # The limit cannot wait, since a fast worker may never be steady.
                continue
            if not planned:
                self._check_unknown(scheduler, (now - before) / steps, share, step.plan)
                continue
            if clock is not None and (pace := clock.count_per_step(scheduler, batch)):
                final = now + updates_left * steps * pace
            elif (
                now > before
                and session.length.growth
                and batch < session.length.growth.policy.samples
            ):
                problem = "follows steps instead of samples, because the script steps it while the batch grows"
                self._warn(scheduler, planned, problem, step.plan)
                continue
            elif now > before:  # The script has yet to step it for this step.
                final = now + (updates_left + 1) * (now - before)
            else:
                continue
            if self._misses(final, planned):
                outcome = (
                    "the run ends before it does"
                    if final < planned
                    else "it ends before the run does"
                )
                problem = (
                    f"is planned for {planned} steps, but at a global batch of {batch} it will get "
                    f"about {round(final)}, so {outcome}"
                )
                self._warn(scheduler, planned, problem, step.plan)

    @property
    def _is_steady(self) -> bool:
        """Whether the last update's steps show the pace. A skipped batch looks like accumulation once."""
        intervals = self._intervals
        return len(set(intervals)) == 1 and (intervals[0] == 1 or len(intervals) == _STEADY_UPDATES)

    def _follows_samples(self, scheduler: Any, batch: int) -> bool:
        """Whether ``--scaling`` moves it as at the first batch, where it has been checked."""
        pace = self._session.executor.rates.pace
        is_resized = batch != self._session.executor.scaling.first_batch
        return pace is not None and is_resized and (pace.controls(scheduler) or pace.has_warned)

    @property
    def _may_exceed_plan(self) -> bool:
        """Whether the script steps its schedulers itself, and its worker's updates have no fixed number."""
        session = self._session
        return session.steps.are_local and not (session.executor.rates.clock or self.advice)

    def _limit(self, scheduler: Any, planned: int, pace: Fraction, final: Fraction) -> None:
        """Let a scheduler go no further than it would under DDP.

        Args:
            planned: The length of its decay, or 0 if it does not tell.
            pace: Its steps for each of the fleet's.
            final: Its last step if all workers are equally fast from now on.
        """
        session, first_batch = self._session, self._find_first_batch()
        # A script that passes a share of the epochs to step() has left a float.
        if scheduler in self._limited or not first_batch or type(scheduler.last_epoch) is not int:
            return
        self._limited.add(scheduler)
        under_ddp = pace * count_run_steps(session.length, session.epochs.source, first_batch)
        if not planned:  # Each epoch may end with a short update.
            limit = math.ceil(max(under_ddp, final)) + (session.length.max_epochs or 0)
            limit_steps(scheduler, limit)
        elif not self._misses(under_ddp, planned):  # Otherwise it may be meant to cycle.
            limit_steps(scheduler, planned)

    def end_loop(self) -> None:
        """Lift the limits, because another loop has another length."""
        for scheduler in self._limited:
            release_steps(scheduler)
            self._checked_batch = 0
        self._limited.clear()

    def _misses(self, final: float | Fraction, planned: int) -> bool:
        return abs(final - planned) > max(TOLERANCE * planned, self._session.length.max_epochs or 1)

    def _check_unknown(self, scheduler: Any, pace: float, share: Fraction, plan: StepPlan) -> None:
        """Compare a scheduler's steps with those that it would have had at the run's first batch."""
        session, batch = self._session, plan.global_batch
        rates, first_batch = session.executor.rates, self._find_first_batch()
        # A script that passes a share of the epochs to step() has left a float.
        counts_steps = pace > 0 and isinstance(scheduler.last_epoch, int)
        is_replaced = rates.clock or rates.imposed or session.length.growth
        if is_replaced or not counts_steps or first_batch is None or first_batch == batch:
            return
        planned = round(pace * count_run_steps(session.length, session.epochs.source, first_batch))
        steps_left = (1 - share) * count_run_steps(session.length, session.epochs.source, batch)
        final = round(scheduler.last_epoch + pace * (steps_left + 1))
        if not self._misses(final, planned):
            return
        problem = (
            f"would have had {planned} steps at the first global batch of {first_batch}, but at {batch} "
            f"it will get about {final}, so its rates no longer fit the run"
        )
        if not hasattr(scheduler, "lr_lambdas") or isinstance(scheduler, MultiplicativeLR):
            self._suspects[scheduler] = planned, problem, sum(rates.unscaled())
        elif _depends_on_length(scheduler.lr_lambdas, planned, final):
            self._warn(scheduler, planned, problem, plan)

    def _find_first_batch(self) -> int | None:
        """Return the run's first global batch. Under a sync rule, the scaling rule sees only a share."""
        session = self._session
        scaling, source = session.executor.scaling, session.epochs.source
        if session.steps.are_local and scaling.first_step is not None and source is not None:
            return source.batching.global_batch(scaling.first_step.workers)
        return scaling.first_batch

    def _check_suspects(self, plan: StepPlan) -> None:
        epoch = self._session.progress.completed_epochs
        # Between epochs, another scheduler may have lowered the rate.
        is_own_change = epoch == self._epoch or len(self._decays or ()) == 1
        self._epoch = epoch
        for scheduler, (planned, problem, earlier) in list(self._suspects.items()):
            rate = sum(self._session.executor.rates.unscaled())
            self._suspects[scheduler] = planned, problem, rate
            if rate < earlier and is_own_change:
                self._warn(scheduler, planned, problem, plan)
                return

    def _warn(self, scheduler: Any, planned: int, problem: str, plan: StepPlan) -> None:
        self._decays = WeakKeyDictionary()
        self._suspects.clear()
        if 0 in plan.membership.ranks:
            advice = self.advice or (
                f"To stretch it over the run, pass scheduler= and scheduler_steps={planned} to "
                "shoal.init, and do not step it yourself."
            )
            if not self.advice and (hold := self._name_hold_option(plan)):
                advice += f" Or hold the batch with {hold}."
            if lines := self._list_lines():
                problem += f". The script read len(loader) at {', '.join(lines)}"
            _log.warning("The %s schedule %s. %s", type(scheduler).__name__, problem, advice)

    def _name_hold_option(self, plan: StepPlan) -> str:
        """Return the option that would have kept the number of steps, if a resize has changed it."""
        session, source = self._session, self._session.epochs.source
        first_batch = self._find_first_batch() or plan.global_batch
        if source is None or session.length.growth or first_batch == plan.global_batch:
            return ""
        return name_hold_option(session, source, first_batch, is_launched=is_started_by_shoal())
