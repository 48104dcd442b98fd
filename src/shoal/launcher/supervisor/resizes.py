"""Change the size of a run in restart mode without harming it.

An attempt's size is fixed, and need not be the number of workers: the others are *idle*, and wait for a
rank. A request or a join only changes the *planned* size. The attempt ends for it at a moment when that
discards little (:mod:`.checkpoint_wait`). Other machines' workers are dismissed only after the new size
has taken a step, so until then the run can return to the old one.

An adapted trainer saves whenever it is told to end, so its run waits for no checkpoint. It gathers joins
instead (:mod:`.trainer_sizes`).
"""

from __future__ import annotations

import math
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from shoal._support.format import format_duration
from shoal._support.limits import require_open_files
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership.mode import Attempt, ModeService
from shoal.launcher.membership.records import WorkerRecord
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.restart_policy import USER_ERROR
from shoal.launcher.membership.size import NO_LIMIT
from shoal.launcher.outputs.display import count_workers
from shoal.launcher.resume_arguments import Checkpoint
from shoal.launcher.script_checkpoints import ScriptCheckpoints
from shoal.launcher.supervisor import resize_policy
from shoal.launcher.supervisor.checkpoint_wait import CheckpointWait, describe_unsaved
from shoal.launcher.supervisor.resize_policy import Ending, Trial, Verdict
from shoal.launcher.supervisor.trainer_sizes import (
    MAX_RESTART_SHARE,
    RestartBudget,
    TrainerSizes,
)

_SCHEDULE_COUNTS_WORKERS = (
    "Accelerate steps the script's scheduler once per worker, so the schedule in its checkpoints is wrong "
    "at another size. To resize a new run, leave the scheduler out of accelerator.prepare, and step it "
    "once per optimizer step."
)


@dataclass(frozen=True)
class TrainedSize:
    """The last size at which the script has taken a step. The event ``trained_size`` stores it."""

    workers: int
    schedule_counts_workers: bool = False


def find_trained_size(events: Iterable[Mapping[str, Any]]) -> TrainedSize | None:
    """Return the size at which earlier launches left a run, unless it had finished."""
    found = None
    for event in events:
        if event.get("kind") == "trained_size":
            found = TrainedSize(event["workers"], event["schedule_counts_workers"])
        elif event.get("kind") == "attempt_end" and event["reason"] == "finish":
            found = None
    return found


class ResizeCoordinator:
    """Plans the size of each attempt. Thread-safe, and its lock is taken before the registry's.

    Args:
        record: Logs an event. Only the methods that the main thread calls use it.
        events: Those of the run's earlier launches.
    """

    def __init__(
        self,
        config: LaunchConfig,
        registry: WorkerRegistry,
        modes: ModeService,
        checkpoints: ScriptCheckpoints,
        record: Callable[..., None],
        events: Sequence[Mapping[str, Any]],
        wall_clock: Callable[[], float],
    ) -> None:
        self._config = config
        self._registry = registry
        self._modes = modes
        self._checkpoints = checkpoints
        self._record = record
        self._trained = find_trained_size(events)
        self._wall_clock = wall_clock
        stored = [event for event in events if event.get("kind") == "trained_size"]
        self._has_described_change = len({event["workers"] for event in stored}) > 1
        self._order_size: int = stored[-1]["order_workers"] if self._trained else 0

        self._lock = threading.RLock()
        self._requested = NO_LIMIT  # a smaller size, until the workers beyond it are dismissed
        self._kept = NO_LIMIT  # the size to which the run has returned, until the next request
        self._added_local = 0  # to the local target, since the last attempt began
        self._target = NO_LIMIT  # the local one, when that attempt began
        self._trial: Trial | None = None
        # Written by the last attempt without a step, so it may say that training is over.
        self._untrained: Checkpoint | None = None
        self._wait = self._create_wait()
        self._attempt = Attempt()  # the last one that has begun
        self._named_idle: set[str] = set()
        self._trainer: TrainerSizes | None = None
        if modes.restarts_trainer:
            self._trainer = TrainerSizes(modes, config.replica_size, record, events)
        self.budget = RestartBudget()

    # Which size

    def plan_size(self) -> int | None:
        """Return the size that an attempt would have now, or None if the workers fill no allowed one."""
        registry = self._registry
        with self._lock:
            available = registry.size.expected_local + registry.table.remote_workers
            minimum = registry.size.minimum
            most = min(available, self._requested, self._kept)
            allowed = self._list_allowed(max(most, minimum))
            if fixed := self._find_fixed_size():
                allowed = [fixed]
            return resize_policy.choose_size(most, minimum, allowed)

    def _list_allowed(self, most: int) -> Sequence[int] | None:
        """Return the sizes that hold the global batch, at least up to ``most``, or None if any will do."""
        if self._trainer is not None:
            return self._trainer.list_allowed(most)
        split = self._config.batch_split
        return split.list_sizes() if split else None

    def _is_allowed(self, size: int) -> bool:
        allowed = self._list_allowed(size)
        return allowed is None or size in allowed

    def has_possible_size(self) -> bool:
        """Return whether ``--workers`` admits a size that the run can have, with enough machines."""
        size = self._registry.size
        with self._lock:
            allowed = self._list_allowed(size.maximum)
            return allowed is None or any(size.minimum <= each for each in allowed)

    def _find_fixed_size(self) -> int | None:
        trained = self._trained
        if trained is None or not (trained.schedule_counts_workers and self._config.holds_batch):
            return None
        # After a failure before the first checkpoint, the schedule begins again.
        is_fresh = not self._modes.attempt.is_open and self._checkpoints.is_missing()
        return None if is_fresh else trained.workers

    def explain_size(self) -> str:
        """Say why the run does not use the workers that it has."""
        if self._modes.refusal:
            return self._modes.refusal
        if fixed := self._find_fixed_size():
            return f"The run needs exactly {count_workers(fixed)}. {_SCHEDULE_COUNTS_WORKERS}"
        if self._kept != NO_LIMIT:
            return "Another size has failed, so the run keeps this one until `shoal resize`."
        if self._trainer is not None:
            return self._trainer.explain()
        split = self._config.batch_split
        return f"{split.describe_sizes()}." if split else ""

    def request(self, workers: int, is_urgent: bool) -> dict[str, Any]:
        """Answer ``shoal resize``, or raise ``UsageError``."""
        registry = self._registry
        with self._lock:
            attempt = self._modes.attempt
            present = registry.size.target_local + registry.table.remote_workers
            before = attempt.size or present
            self._check_request(workers, is_urgent=is_urgent and workers != before)
            self._kept = NO_LIMIT
            self._requested = workers if workers < present else NO_LIMIT
            self._add_local(max(0, workers - present))
            self._wait.is_requested = workers != before
            self._wait.is_urgent = is_urgent and workers != before
            notes = [self._describe_moment(attempt)] if workers != before else []
            if self._trained is not None and workers not in (before, self._trained.workers):
                notes.append(self._describe_batch(self._trained, workers))
            notes = [note for note in notes if note]
            return {"workers_before": before, "workers_after": workers, "notes": notes}

    def _describe_moment(self, attempt: Attempt) -> str:
        if self._trainer is None:
            return self._wait.describe(attempt)
        return "The trainer saves its last step, and the ranks restart." * attempt.has_stepped

    def _check_request(self, workers: int, *, is_urgent: bool) -> None:
        self._registry.size.check_size(workers)
        require_open_files(workers)
        split = self._config.batch_split
        if self._find_fixed_size() not in (None, workers):
            raise UsageError(
                f"Cannot resize to {count_workers(workers)}. {_SCHEDULE_COUNTS_WORKERS}"
            )
        if split and workers not in split.list_sizes():
            raise UsageError(
                f"Cannot resize to {count_workers(workers)}: {split.describe_sizes()}."
            )
        if self._trainer is not None and not self._is_allowed(workers):
            raise UsageError(
                f"Cannot resize to {count_workers(workers)}. {self._trainer.explain()}".strip()
            )
        attempt = self._modes.attempt
        has_unsaved_steps = attempt.has_stepped and not attempt.handles_sigterm
        if is_urgent and has_unsaved_steps and self._checkpoints.is_missing():
            raise UsageError(
                f"No checkpoint of this run matches {self._config.resume_pattern}, so the script would "
                "begin at step 0. Omit --now to wait for its first one."
            )

    def _add_local(self, workers: int) -> None:
        self._added_local += workers
        self._registry.size.grow(workers)

    # When

    def is_due(self) -> bool:
        """Return whether the running attempt should end now, because another size is planned."""
        with self._lock:
            attempt = self._modes.attempt
            planned = self._plan_change(attempt)
            if planned is None:
                if attempt.awaited_size is not None:  # The resize was taken back.
                    attempt.awaited_size = None
                    self._wait = self._create_wait()
                return False
            if self._trainer is not None:
                return not self._gathers_joins(attempt, planned)
            if self._wait.is_over(attempt, self._wall_clock()):
                return True
            if attempt.awaited_size != planned:
                attempt.awaited_size = planned
                moment = self._wait.describe(attempt)
                self._note(f"The run will have {count_workers(planned)}. {moment}")
            return False

    def _gathers_joins(self, attempt: Attempt, planned: int) -> bool:
        """Return whether a trainer's restart waits, and say so. Nothing that the user asks for does."""
        is_asked_for = self._wait.is_requested or self._registry.size.target_local > self._target
        if is_asked_for or planned < attempt.size:
            return False
        progress = attempt.trainer
        if 0 < progress.total_steps <= progress.step:
            return True  # More workers would only repeat the script's end.
        seconds = self.budget.count_wait_seconds(self._registry.clock())
        if 0 < seconds < math.inf and attempt.awaited_size != planned:
            attempt.awaited_size = planned
            self._note(
                f"The run will have {count_workers(planned)} in {format_duration(seconds)}. It waits, "
                f"so that restarts take at most {MAX_RESTART_SHARE:.0%} of its time. `shoal resize` does "
                "not wait."
            )
        return seconds > 0

    def _create_wait(self) -> CheckpointWait:
        return CheckpointWait(self._config.resume_pattern, self._checkpoints)

    @property
    def starts_idle_workers(self) -> bool:
        """Whether the launcher's own new workers start at once, because they are on other nodes."""
        return self._trainer is not None and self._modes.has_node_per_worker

    def _plan_change(self, attempt: Attempt) -> int | None:
        planned = self.plan_size()
        if self._modes.refusal or not attempt.ranks or planned in (None, attempt.size):
            return None
        # The ranks train on until the machines that join have finished their imports.
        idle = self._list_idle()
        is_ready = all(m.name in attempt.idle for m in idle if m.host or self.starts_idle_workers)
        if self.starts_idle_workers:
            is_ready &= attempt.size + len(idle) >= planned
        return planned if is_ready or planned < attempt.size else None

    # While an attempt runs

    def begin(self, attempt: Attempt, *, is_resize: bool) -> None:
        """Take note of an attempt whose size and checkpoint are chosen, and say what changes.

        Args:
            is_resize: The last attempt was ended for this one, and has not failed.
        """
        with self._lock:
            last = self._attempt
            self._attempt = attempt
            self._wait = self._create_wait()
            may_lose_steps = self._trainer is None and (is_resize or last.size != attempt.size)
            if last.has_stepped and may_lose_steps:
                self._note(self._describe_loss(last, attempt.size))
            self._update_trial(attempt.size)
            if self._trainer is not None:
                self._target = self._registry.size.target_local
                return
            attempt.is_trial = self._trial is not None
            split = self._config.batch_split
            if split and self._config.holds_batch and self._order_size not in (0, attempt.size):
                attempt.order_accumulation = split.count_accumulation(self._order_size)
            if split and self._config.holds_batch and last.size != attempt.size:
                self._note(
                    f"The global batch of {split.global_batch} is {count_workers(attempt.size)} × "
                    f"accumulation {split.count_accumulation(attempt.size)} × local batch {split.local_batch}."
                )

    def _update_trial(self, size: int) -> None:
        trained, trial = self._trained, self._trial
        added_local = self._added_local
        self._added_local = 0
        if trial is not None and trial.size == size:
            self._trial = replace(trial, added_local=trial.added_local + added_local)
        elif trained is None or trained.workers == size or self._checkpoints.is_missing():
            self._trial = None
        else:
            if trial is not None and trial.old_size == trained.workers:
                added_local += trial.added_local
            if self._config.may_restart:
                self._trial = Trial(size=size, old_size=trained.workers, added_local=added_local)
            if not self._config.holds_batch and self._trainer is None:
                sizes = f"from {trained.workers} to {count_workers(size)}"
                self._note(
                    f"The size changes {sizes}. {self._describe_batch(trained, size)}".strip()
                )
                self._has_described_change = True

    def _describe_batch(self, trained: TrainedSize, size: int) -> str:
        if self._trainer is not None:
            return self._trainer.describe_batch(size)
        split = self._config.batch_split
        if split and self._config.holds_batch:
            return (
                f"The global batch stays {split.global_batch}, with an accumulation of "
                f"{split.count_accumulation(size)}."
            )
        if self._has_described_change:
            return ""
        return resize_policy.describe_batch_change(
            trained.workers, size, schedule_counts_workers=trained.schedule_counts_workers
        )

    def _describe_loss(self, last: Attempt, size: int) -> str:
        resumed = self._checkpoints.resumed
        if self._config.resume_pattern is None:
            lost = "the steps since the script's last checkpoint"
        else:
            lost = describe_unsaved(last, resumed)
        return f"The restart on {count_workers(size)} discards {lost}."

    def watch(self) -> None:
        """Record the size once it has trained, and dismiss or name the idle workers."""
        with self._lock:
            attempt = self._modes.attempt
            if attempt is not self._attempt and attempt.size:
                self.begin(attempt, is_resize=False)  # It had started before the mode was known.
            self._record_size(attempt)
            if attempt.has_stepped:
                self.budget.note_step(self._registry.clock())
            is_proven = attempt.has_stepped or self._trial is None
            if attempt.ranks and attempt.size <= self._requested < NO_LIMIT and is_proven:
                self._dismiss_idle()
            names = [m.name for m in self._list_idle() if m.name in attempt.idle]
            is_settled = self._requested == NO_LIMIT and self._plan_change(attempt) is None
            is_complete = len(names) == len(self._list_idle())
            if is_settled and is_complete and not self._named_idle.issuperset(names):
                self._named_idle = set(names)
                if reason := self.explain_size():
                    self._note(
                        f"The script runs on {count_workers(attempt.size)}, so these stay idle: "
                        f"{', '.join(names)}. {reason}"
                    )

    def _record_size(self, attempt: Attempt) -> None:
        if self._trainer is not None:
            self._trainer.update(attempt)
        if not attempt.has_stepped:
            return
        # Rank 0's report of its scheduler may follow that of the first step.
        counted = self._trained is not None and self._trained.schedule_counts_workers
        trained = TrainedSize(attempt.size, attempt.schedule_counts_workers or counted)
        if trained == self._trained:
            return
        self._trained = trained
        self._order_size = self._order_size or trained.workers
        self._record(
            "trained_size",
            workers=trained.workers,
            order_workers=self._order_size,
            schedule_counts_workers=trained.schedule_counts_workers,
        )
        may_change = self._config.may_restart and self._config.minimum < self._config.maximum
        if may_change and not counted and self._find_fixed_size():
            self._note(
                f"Warning: The run keeps its {count_workers(attempt.size)}. {_SCHEDULE_COUNTS_WORKERS}"
            )

    def _list_idle(self) -> list[WorkerRecord]:
        return [m for m in self._registry.active() if self._modes.attempt.has_no_rank(m.name)]

    def _dismiss_idle(self) -> None:
        registry = self._registry
        for member in sorted(self._list_idle(), key=lambda m: (not m.host, -m.index)):
            is_surplus = len(registry.active()) > self._requested
            if is_surplus and registry.size.request_leave(member.name) and not member.host:
                self._added_local -= 1
        surplus = registry.size.target_local + registry.table.remote_workers - self._requested
        self._add_local(-max(0, min(surplus, registry.size.target_local)))  # Those had not started.
        self._requested = NO_LIMIT

    # After an attempt

    def conclude(self) -> None:
        """Prepare the next attempt's workers, once all of the last one's have exited."""
        with self._lock:
            attempt = self._modes.attempt
            self._record_size(attempt)
            newest = self._checkpoints.find_newest()
            has_saved = newest != self._checkpoints.resumed or self._config.resume_pattern is None
            self._untrained = None
            if has_saved and attempt.has_stepped:
                self._trial = None
            elif has_saved and newest and attempt.is_trial:
                self._untrained = newest
                self._checkpoints.skip(newest)
            awaited = self._wait.complete
            if awaited and newest and newest.path != awaited.path:
                self._checkpoints.skip(newest)  # SIGTERM may have interrupted it.
            self._add_local(min(0, self._requested - self._registry.size.target_local))

    def record_last_reports(self) -> None:
        """Store what an attempt has shown, if the run ends with it."""
        with self._lock:
            self._record_size(self._modes.attempt)

    def judge(
        self, ending: Ending, culprit: WorkerRecord | None, ended: Sequence[WorkerRecord]
    ) -> tuple[Verdict, str]:
        """Decide what follows an attempt that has gone wrong, and say why. Prepare a return.

        Args:
            culprit: The worker that failed first.
            ended: All workers of the attempt.
        """
        with self._lock:
            trial = self._trial
            if trial is None or not resize_policy.may_be_caused_by_size(ending, culprit):
                return Verdict.ORDINARY_FAILURE, ""
            added_local = trial.added_local + self._added_local
            can_return = self._can_return(trial.old_size, added_local, ended)
            has_raised = culprit is not None and (culprit.code or 0) > 0
            if self._trainer is not None and not (has_raised and can_return):
                return Verdict.ORDINARY_FAILURE, ""  # Its checkpoints are whole, and suit any size.
            verdict = resize_policy.judge_trial(trial, ending, can_return=can_return)
            if not can_return and culprit is not None and culprit.code == USER_ERROR:
                verdict = Verdict.ORDINARY_FAILURE  # The command of a resume may be wrong.
            untrained = self._untrained if ending is Ending.FINISHED_WITHOUT_STEP else None
            if untrained and (not can_return or untrained == self._checkpoints.find_newest()):
                return Verdict.STOP, (
                    f"On {count_workers(trial.size)}, the script ended before its first step, and wrote "
                    f"{untrained.path}, which may say that training is over. Correct or move that "
                    f"checkpoint, and resume on {count_workers(trial.old_size)}."
                )
            self._trial = replace(trial, failures=trial.failures + 1)
            if verdict is Verdict.RETURN:
                self._registry.size.grow(-added_local)
                self._added_local = 0
                self._requested = NO_LIMIT
                self._kept = trial.old_size
                self._trial = None
                self._trained = self._trained and replace(self._trained, workers=trial.old_size)
            return verdict, resize_policy.describe_verdict(trial, ending, verdict)

    def _can_return(self, size: int, added_local: int, ended: Sequence[WorkerRecord]) -> bool:
        registry = self._registry
        # A machine may or may not have registered its new workers yet.
        returning = Counter(m.host for m in ended if m.host and m.will_return)
        registered = Counter(m.host for m in registry.active() if m.host)
        local = min(max(0, registry.size.target_local - added_local), registry.size.local_capacity)
        most = local + (returning | registered).total()
        return self._is_allowed(size) and registry.size.minimum <= size <= most

    def _note(self, text: str) -> None:
        self._record("note", text=text)
