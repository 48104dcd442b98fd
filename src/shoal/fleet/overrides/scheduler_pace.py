"""Under an imposed rule, let a scheduler that the script steps after each update follow the samples.

The script has planned it for the run's first global batch. So ``scheduler.step()`` moves as far as the latest
update has moved the :mod:`.reference_position`. At the first batch that is exactly one step, so an undisturbed
run is as without shoal.

The state is carried with the rates, and a call gives the same answer until the next commit. Repeated code
therefore agrees with the other workers, and so do a joiner and a resumed run.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Hashable, Mapping, Sized
from dataclasses import asdict, dataclass
from typing import Any
from weakref import WeakSet

from shoal.fleet.checks.hold_option import name_hold_option
from shoal.fleet.optim.scheduler_roles import has_scheduler_members
from shoal.fleet.overrides.lambda_plan import follow_plan, sample_plan
from shoal.fleet.overrides.reference_position import (
    ReferencePosition,
    count_reference_steps,
    has_fixed_steps,
)
from shoal.fleet.overrides.scheduler_length import TOLERANCE, find_decay_steps
from shoal.fleet.overrides.scheduler_steps import control_steps, release_steps
from shoal.fleet.session import WorkerSession
from shoal.fleet.session.length import count_epoch_steps
from shoal.fleet.state.script_place import ScriptPlace
from shoal.fleet.step.attempt import CommittedStep
from shoal.fleet.step.plan import StepPlan

_log = logging.getLogger(__name__)

# After this many updates without a call, the script has stopped stepping a scheduler.
_IDLE_UPDATES = 8


@dataclass
class _Schedule:
    """What the run knows about one scheduler.

    Attributes:
        last_update: the latest update after which the script has stepped it.
        last_position: its ``last_epoch`` before that call.
        is_paced: None until the script has stepped it after two updates in a row.
        run_updates: those of the whole run at its first batch, or 0 if they are not known.
        plan, planned_steps: what :func:`sample_plan` and :func:`find_decay_steps` gave at that time.
        planned_workers, loader_length: the world size and the ``len(loader)`` that the set-up had seen then.
    """

    last_update: int
    last_position: float = 0
    is_paced: bool | None = None
    run_updates: int = 0
    plan: list[float] | None = None
    planned_steps: int | None = None
    planned_workers: int = 0
    loader_length: int = 0


def _count_rank_batches(session: WorkerSession) -> int:
    """Return the length of a ported script's loader at its set-up, with DDP's padding, or else 0."""
    settings = session.epochs.source.reader.settings if session.epochs.source else None
    if settings is None or not (settings.is_split_by_rank and isinstance(settings.sampler, Sized)):
        return 0
    batches = len(settings.sampler) / (settings.batch_size or 1)
    return math.floor(batches) if settings.drop_last else math.ceil(batches)


class SchedulerPace:
    """Implements :class:`~shoal.fleet.optim.rates.Pace`.

    Args:
        list_length_reads: returns where the script has read its loader's length before training.
        read_start_workers: returns the world size that this worker's set-up has seen.
    """

    def __init__(
        self,
        session: WorkerSession,
        list_length_reads: Callable[[], list[str]],
        read_start_workers: Callable[[], int],
    ) -> None:
        self._read_start_workers = read_start_workers
        self._session = session
        self._rates = session.executor.rates
        self._list_length_reads = list_length_reads
        self._position = ReferencePosition()
        self._schedules: dict[str, _Schedule] = {}
        self._began_without_pace = False
        self.has_warned = False
        # Those whose functions this worker has compared with the run's.
        self._compared: WeakSet[Any] = WeakSet()
        # The epoch and the script's rates of the previous update.
        self._previous: tuple[int, list[float]] | None = None
        session.steps.on_ranks_used.append(self._control_schedulers)
        session.steps.on_commit.append(self._note_commit)
        session.on_loop_end.append(self._end_loop)
        session.on_exit.append(self._end_loop)

    def _name_schedulers(self) -> dict[str, Any]:
        """Return those of the fleet's optimizers, and the registered ones of other optimizers."""
        registered = {
            part.name: part.source
            for part in self._session.worker_state.parts
            if has_scheduler_members(part.source)
        }
        found = registered | self._rates.finder.by_name()
        return {
            name: each
            for name, each in found.items()
            if hasattr(each, "last_epoch") and isinstance(each, Hashable)
        }

    def _find_name(self, scheduler: Any) -> str | None:
        names = (name for name, each in self._name_schedulers().items() if each is scheduler)
        return next(names, None)

    def _control_schedulers(self) -> None:
        if self._rates.is_user_owned and self._rates.pace is self:
            for scheduler in self._name_schedulers().values():
                control_steps(scheduler, self._decide_steps)

    def controls(self, scheduler: Any) -> bool:
        schedule = self._schedules.get(self._find_name(scheduler) or "")
        return schedule is not None and bool(schedule.is_paced)

    def _note_commit(self, step: CommittedStep) -> None:
        if self._rates.pace is not self:  # An adapter has taken over.
            return
        self._position.advance(self._session, step)
        if not step.awaits_update:
            self._control_schedulers()  # The first update has searched for them.
            self._check_written_rates(step.plan)
            self._check_abandoned_schedulers()

    # scheduler.step()

    def _decide_steps(self, scheduler: Any, has_arguments: bool) -> int:
        """A call with a position or a score, and one between two epochs, is right at any batch."""
        is_between_epochs = self._rates.place is ScriptPlace.OUTSIDE_BATCHES
        if has_arguments or is_between_epochs or (name := self._find_name(scheduler)) is None:
            return 1
        position = self._position
        schedule = self._schedules.setdefault(
            name, _Schedule(position.own_updates, float(scheduler.last_epoch))
        )
        if schedule.is_paced is None and schedule.last_update == position.own_updates - 1:
            self._judge(scheduler, schedule)
        if scheduler.last_epoch < schedule.last_position:
            schedule.is_paced = (
                False  # The script makes a new one, as for each epoch's present length.
            )
        schedule.last_update = position.own_updates
        schedule.last_position = float(scheduler.last_epoch)
        if schedule.is_paced and scheduler not in self._compared:
            self._follow_plan(scheduler, schedule)
        if position.resized_in is None:
            return 1
        if schedule.is_paced:
            return self._stop_at_end(scheduler, position.due, position.steps)
        return self._stop_at_end(scheduler, 1, self._session.progress.step)

    def _judge(self, scheduler: Any, schedule: _Schedule) -> None:
        """Pace a scheduler, unless it tells a length that is not the run's, as a warm-up or a cycle does."""
        session = self._session
        schedule.run_updates = count_reference_steps(session) // self._position.update_steps
        schedule.planned_steps = find_decay_steps(scheduler)
        told = schedule.planned_steps or getattr(scheduler, "total_iters", None)
        allowed = max(TOLERANCE * schedule.run_updates, session.length.max_epochs or 1)
        fits = told is None or abs(told - schedule.run_updates) <= allowed
        has_length = schedule.run_updates > 0 and not has_fixed_steps(session)
        schedule.is_paced = fits and has_length and not self._began_without_pace
        if schedule.is_paced:
            schedule.plan = sample_plan(scheduler, schedule.run_updates)
            schedule.planned_workers = self._read_start_workers()
            schedule.loader_length = _count_rank_batches(session)

    def _follow_plan(self, scheduler: Any, schedule: _Schedule) -> None:
        """The set-up of a resumed run sees its new size, and so another ``len(loader)``."""
        self._compared.add(scheduler)
        source, workers = self._session.epochs.source, self._read_start_workers()
        if not schedule.plan or source is None or workers == schedule.planned_workers:
            return
        now, first = (
            count_epoch_steps(source, source.batching.global_batch(size))
            for size in (workers, schedule.planned_workers)
        )
        # A script plans from its loader's length, or from the samples and the global batch.
        ratios = [
            _count_rank_batches(self._session) / (schedule.loader_length or 1),
            now / (first or 1),
        ]
        if schedule.planned_steps and (planned := find_decay_steps(scheduler)):
            ratios.insert(0, planned / schedule.planned_steps)
        if not follow_plan(scheduler, schedule.plan, schedule.run_updates, ratios):
            schedule.is_paced = False
            self._warn(
                f"The {type(scheduler).__name__} schedule gives other rates than at the run's start, so it no "
                "longer follows the samples, and may not end with the run. If it is planned from the world "
                f"size, resume with {schedule.planned_workers} worker(s), and resize afterwards."
            )

    def _stop_at_end(self, scheduler: Any, count: int, followed_steps: float) -> int:
        """Keep a decay from passing its end. One that ends well before the run is meant to cycle."""
        left = (find_decay_steps(scheduler) or math.inf) - scheduler.last_epoch
        total = count_reference_steps(self._session)
        ends_with_run = total and followed_steps >= (1 - TOLERANCE) * total
        return int(left) if ends_with_run and 0 <= left < count else count

    # Schedules that cannot follow

    def _warn(self, text: str) -> None:
        if not self.has_warned and self._session.member.is_writer:
            _log.warning("%s", text)
        self.has_warned = True

    def _check_written_rates(self, plan: StepPlan) -> None:
        """Warn if something else changes the rate inside an epoch, and was planned from the loader's length."""
        session = self._session
        if self.has_warned or not self._rates.is_user_owned or has_fixed_steps(session):
            return
        epoch, rates = session.progress.completed_epochs, self._rates.unscaled()
        previous, self._previous = self._previous, (epoch, rates)
        if previous is None or previous[0] != epoch or previous[1] == rates:
            return
        # ScheduleLengthCheck covers a scheduler that is stepped after each update, but not paced.
        last_updates = (each.last_update for each in self._schedules.values())
        if max(last_updates, default=-math.inf) >= self._position.own_updates - 1:
            return
        supervisor = session.world.supervisor_client
        can_shrink = supervisor is None or supervisor.state.min_workers < plan.membership.workers
        # Without the option, most runs are not meant to change their size.
        can_resize = (
            can_shrink and session.executor.scaling.is_imposed
        ) or self._position.resized_in is not None
        source, first_batch = session.epochs.source, session.executor.scaling.first_batch
        if not (can_resize and source and first_batch and (lines := self._list_length_reads())):
            return
        hold = name_hold_option(session, source, first_batch, is_launched=True)
        alternative = f", or hold the batch with {hold}" if hold else ""
        self._warn(
            "The learning rate changes inside an epoch, by a schedule that shoal cannot advance with the "
            f"samples. The script read len(loader) at {', '.join(lines)}, and a resize changes that length. "
            "A schedule that is planned from it then no longer ends with the run. Compute the rate from "
            f"epoch + batches.index / len(loader) inside the loop{alternative}."
        )

    def _check_abandoned_schedulers(self) -> None:
        """A script may end a warm-up by its own count of updates, which the samples have not reached."""
        for name, schedule in self._schedules.items():
            if (
                schedule.is_paced
                and self._position.own_updates == schedule.last_update + _IDLE_UPDATES
            ):
                scheduler = self._name_schedulers().get(name)
                if scheduler is not None and scheduler.last_epoch < schedule.last_update - 1:
                    self._warn(
                        f"The script stepped its {type(scheduler).__name__} until update "
                        f"{schedule.last_update}, but that schedule follows the samples, and has made only "
                        f"{scheduler.last_epoch} steps. Decide by scheduler.last_epoch when it has ended."
                    )

    def _end_loop(self) -> None:
        for scheduler in self._name_schedulers().values():
            self._check_early_end(scheduler)
            release_steps(scheduler)

    def _check_early_end(self, scheduler: Any) -> None:
        """A script that counts its updates itself may leave the loop before the samples are used up."""
        session, updates = self._session, self._position.own_updates
        if not ((planned := find_decay_steps(scheduler)) and self.controls(scheduler)):
            return
        has_counted = abs(updates - planned) <= (session.length.max_epochs or 1)
        is_scripts_end = not session.world.wants_to_leave
        if has_counted and is_scripts_end and scheduler.last_epoch < (1 - TOLERANCE) * planned:
            self._warn(
                f"Training ended after {updates} updates, but the {type(scheduler).__name__} schedule follows "
                f"the samples, and has made only {scheduler.last_epoch} of its {planned} steps. If the run's "
                f"length is in steps, declare it, as in fleet.epochs(N, max_steps={session.progress.step})."
            )

    # The state

    def state_dict(self) -> dict[str, Any]:
        return {
            "position": dict(vars(self._position)),
            "schedules": {name: asdict(each) for name, each in self._schedules.items()},
            "began_without_pace": self._began_without_pace,
            "has_warned": self.has_warned,
        }

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        if state is None:
            self._began_without_pace = True
            return
        self._position = ReferencePosition(**state["position"])
        self._schedules = {name: _Schedule(**each) for name, each in state["schedules"].items()}
        self._began_without_pace = state["began_without_pace"]
        self.has_warned = state["has_warned"]
