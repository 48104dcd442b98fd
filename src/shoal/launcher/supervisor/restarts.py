"""Restart mode: end an attempt after a failure or a resize, find its cause, and begin the next one.

Invariant: no worker of an attempt starts before all workers of the previous one have exited. Each machine
then starts its workers together, so its ranks are consecutive, and the devices' memory is free.

A script resumes from its own checkpoints. An adapted trainer (:mod:`shoal.trainers`) instead saves its last
step when it is told to end or loses a peer, exits with 75, and finds that checkpoint by itself.
"""

from __future__ import annotations

import enum
import math
import signal
import time
from collections.abc import Callable
from typing import Any

from shoal.distributed.control.failover import SUPERVISOR_LOST_SIGNAL
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership.exit_decision import (
    HOW_TO_RESUME,
    Action,
    ExitHistory,
    RunFacts,
    Scope,
    WorkerExit,
    WorkerOutput,
    decide_exit,
)
from shoal.launcher.membership.mode import Attempt, Mode, ModeService
from shoal.launcher.membership.records import WorkerRecord
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.restart_policy import (
    MIN_PROGRESS_STEPS,
    RESUMABLE,
    SUCCESS,
    USER_ERROR,
    is_own_fault,
)
from shoal.launcher.membership.watchdog import GRACE_FACTOR
from shoal.launcher.outputs.attempts import list_attempts
from shoal.launcher.outputs.display import count_workers
from shoal.launcher.outputs.writer import RunOutputs
from shoal.launcher.resume_arguments import CLOCK_SLACK_SECONDS
from shoal.launcher.rundir import read_events
from shoal.launcher.script_checkpoints import ScriptCheckpoints
from shoal.launcher.supervisor.checkpoint_wait import count_unsaved
from shoal.launcher.supervisor.exit_handler import FAILURE_DRAIN_SECONDS, ExitHandler
from shoal.launcher.supervisor.resize_policy import Ending, Verdict
from shoal.launcher.supervisor.resizes import ResizeCoordinator
from shoal.launcher.supervisor.stalls import StallDetector
from shoal.launcher.worker.exit_line import read_last_message
from shoal.launcher.worker.processes import last_traceback
from shoal.launcher.worker_group import WorkerGroup

# How long the next attempt waits for another machine to register its new workers.
RETURN_SECONDS = 5.0
# So many times in a row, a trainer's ranks may stop unasked without having saved a new step.
MAX_IDLE_STOPS = 3
_PORTING = "A script that calls shoal loses one step instead, and restarts only the failed worker."
_RESTARTING_TRAINER = (
    "The trainer runs its own loop. At a failure or a resize, it saves its last step, and all ranks "
    "restart from there."
)
_ADAPTING = "This trainer can keep training through failures and resizes, with no edit:"


class AttemptPhase(enum.Enum):
    """Where the current attempt is."""

    WAITING = enum.auto()
    """For the delay after a failure, and then for its workers to be registered."""
    RUNNING = enum.auto()
    """Its workers have their ranks, and run the script."""
    ENDING = enum.auto()
    """Its workers were told to end, and some have not exited yet."""


class RestartCoordinator:
    """Takes the place of the exit handler and the hang watchdog in restart mode. Main thread only."""

    def __init__(
        self,
        config: LaunchConfig,
        registry: WorkerRegistry,
        modes: ModeService,
        outputs: RunOutputs,
        exits: ExitHandler,
        workers: WorkerGroup[Any],
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self.config = config
        self.registry = registry
        self.modes = modes
        self.outputs = outputs
        self.exits = exits
        self.workers = workers

        self._phase = AttemptPhase.RUNNING if modes.attempt.is_open else AttemptPhase.WAITING
        self._announced_mode = Mode.UNDECIDED
        self._history = ExitHistory()
        self._stalls = StallDetector(config.hang_seconds, config.lease_seconds)
        self._began_at = registry.clock()
        self._decided_at = -math.inf
        self._due_at = -math.inf  # when the next attempt may begin, or the ending one is killed
        self._ending: list[WorkerRecord] = []
        self._exited: list[WorkerRecord] = []  # those of this attempt, the earliest first
        self._is_stalled = False
        self._is_resize = False  # whether the last attempt was ended without a failure
        self._had_stepped = False  # when it was told to end
        self._lacking_since: float | None = None
        self._returning: dict[str, float] = {}  # until when each machine is awaited
        events = read_events(config.run_dir)
        self._has_mentioned_adapt = any(_ADAPTING in str(event.get("text")) for event in events)
        self._checkpoints = ScriptCheckpoints(
            config.resume_options, config.run_dir, config.started_at
        )
        self._checkpoints.begin(events)
        if ownership := self._checkpoints.ownership:
            modes.claimed_pattern = config.resume_pattern
            modes.claim = ownership.claim
        self.describe_checkpoint = self._checkpoints.describe
        self._earlier_attempt = next(reversed(list_attempts(events, counts_open=True)), {})
        self._earlier_checkpoint = None if config.takeover else self._checkpoints.find_newest()
        self._has_stepped = config.takeover  # in an attempt that has ended
        self._has_given_up = False
        self._resizes = ResizeCoordinator(
            config, registry, modes, self._checkpoints, outputs.record, events, wall_clock
        )
        modes.request_size = self._resizes.request
        self._steps_at_failure = 0
        self._has_trained = False
        self._advances = 0  # the attempts that have written a checkpoint
        self._has_saved_steps = config.takeover  # of a trainer, in an attempt that has ended
        self._idle_stops = 0
        self._saving_at = -math.inf  # when a trainer's rank was last seen writing a checkpoint
        self._announced_resume: Attempt | None = None

    @property
    def is_active(self) -> bool:
        return self.modes.mode is Mode.RESTART

    @property
    def has_finished_rank(self) -> bool:
        """Whether a rank's script has reached its end."""
        return any(m.code == SUCCESS and m.leave_requested_at is None for m in self._exited)

    def has_progressed(self) -> bool:
        """Return whether this launch has saved new steps.

        Without ``--resume-from``, any step counts, unless the launch has ended because of its failures.
        """
        if self.modes.restarts_trainer:
            return self._has_saved_steps or self.modes.attempt.has_saved_steps
        has_stepped = self._has_stepped or self.modes.attempt.has_stepped
        if self.config.resume_pattern is None:
            return self.config.may_restart and has_stepped and not self._has_given_up
        newest = self._checkpoints.find_newest()
        earlier = self._earlier_checkpoint
        if newest is None or newest == earlier:
            return False
        return has_stepped or earlier is None or newest.path != earlier.path

    def allows_starts(self, now: float) -> bool:
        attempt = self.modes.attempt
        if self._phase is AttemptPhase.RUNNING and self.is_active:
            is_complete = len(attempt.ranks) >= attempt.size and not self._exited
            return self._resizes.starts_idle_workers and is_complete
        return not self.is_active or (self._phase is AttemptPhase.WAITING and now >= self._due_at)

    def on_exit(self, member: WorkerRecord) -> None:
        """Log an exit. What it means is decided once all ranks have exited."""
        is_expected = member.leave_requested_at is not None or self._has_failure()
        if self.modes.restarts_trainer:
            # Its peers save and exit at once, so the supervisor may hear of a failure after their exits.
            has_crashed = member.code == -signal.SIGKILL or is_own_fault(member.code or 0)
            is_expected = member.code == RESUMABLE or (is_expected and not has_crashed)
        # The ranks do not need an idle worker.
        if member in self._ending or not self.modes.attempt.has_no_rank(member.name):
            self._exited.append(member)
        if not member.host:
            self.outputs.log_path(member.name)  # A refused launch removes the logs that it knows.
            self.outputs.console.finish(member.name, is_ending=True)
        if member.killed is not None or is_expected:
            reason = member.killed or "stopped"
        else:
            reason = "finished" if member.code == SUCCESS else "failed"
        self.exits.log_exit(member, reason)

    def update(self, now: float) -> None:
        """Advance the current attempt. Call it before workers are started."""
        if self.modes.restarts_trainer:
            self._watch_trainer(now)
        if self._announced_mode is not Mode.RESTART or self.registry.state.is_ending:
            return
        if self._phase is AttemptPhase.WAITING and any(m not in self._ending for m in self._exited):
            self._end_attempt(now)  # A worker has failed before it got its variables.
        if self._phase is AttemptPhase.RUNNING:
            self._watch_attempt(now)
        if self._phase is AttemptPhase.ENDING:
            self._await_exits(now)

    def check_takeover(self) -> None:
        """End a run in restart mode whose supervisor was lost, unless it may be restarted."""
        if self.config.takeover and not self.config.may_restart:
            modes = [e["mode"] for e in read_events(self.config.run_dir) if e.get("kind") == "mode"]
            if modes[-1:] == [Mode.RESTART]:
                self.exits.fail(RESUMABLE, f"The supervisor's ranks were lost. {HOW_TO_RESUME}")

    def announce_mode(self) -> None:
        """Say which mode the run has, once it is decided."""
        mode = self.modes.mode
        if mode is self._announced_mode:
            return
        self._announced_mode = mode
        self._began_at = self._decided_at = self.registry.clock()
        if mode is not Mode.RESTART and self.config.replica_size > 1:
            text = f"Elastic mode: each replica is sharded over {self.config.replica_size} workers."
        elif self.modes.restarts_trainer:
            text = _RESTARTING_TRAINER
        elif mode is not Mode.RESTART:
            text = "Elastic mode: the script calls shoal, so a failure restarts only that worker."
        elif self.config.may_restart:
            text = f"Restart mode: all ranks restart after a failure or a resize. {_PORTING}"
        else:
            self.modes.refusal = f"Another size needs a restart of the script. {HOW_TO_RESUME}"
            text = f"Restart mode: without --resume-args, a failure ends the run. {_PORTING}"
        self.outputs.record("mode", mode=mode, text=text, **self.modes.trainer_field)
        knows_resume = self.config.resume_arguments is not None or self.modes.restarts_trainer
        if mode is Mode.RESTART and self.config.resume and not knows_resume:
            self.outputs.note(
                f"Warning: The script starts at step 0 unless its own arguments say otherwise. {HOW_TO_RESUME}"
            )

    # While an attempt runs

    def _watch_attempt(self, now: float) -> None:
        registry = self.registry
        attempt = self.modes.attempt
        if (attempt.steps or self.has_finished_rank) and (refusal := self.config.restart_refusal):
            return self.exits.fail(USER_ERROR, refusal)
        self._resizes.watch()
        self._mention_adapt(attempt.adaptable_framework)
        for member in self.modes.list_ranks():
            is_early = member.exited_at is not None and member.exited_at < self._decided_at
            if is_early and attempt.number == 0 and member not in self._exited:
                self._exited.append(member)  # It ended before the mode was known.
        has_other_mode = attempt.calls_shoal or bool(attempt.imported_adapter)
        if self._has_failure() or self._has_stopped_rank() or has_other_mode:
            self._end_attempt(now)
        elif self.has_finished_rank:
            if all(member in self._exited for member in self.modes.list_ranks()):
                self._finish(now)
        elif self._has_lost_rank() or self._resizes.is_due():
            self._end_attempt(now)
        if self._phase is AttemptPhase.RUNNING and not registry.state.is_ending:
            self._handle_stalls(now)

    def _watch_trainer(self, now: float) -> None:
        """Say where it has resumed, and keep every time limit but a given one from cutting off its save."""
        attempt = self.modes.attempt
        self._announce_resume()
        live = self.registry.live_workers() or set()
        is_saving = any(each.is_saving for name, each in attempt.trainers.items() if name in live)
        if now - attempt.active_at > GRACE_FACTOR * self.config.hang_seconds:
            return  # A save can hang too, as on a device that waits for a lost peer.
        if is_saving:
            self._saving_at = now
        # Sharded ranks save only together, after the step or the evaluation that they are in.
        is_training = attempt.trainer.step < attempt.trainer.total_steps and attempt.ranks <= live
        if is_saving or is_training:
            for member in self.registry.alive():
                member.progressed_at = now

    def _announce_resume(self) -> None:
        attempt = self.modes.attempt
        if attempt is not self._announced_resume and (step := attempt.trainer.resumed_step) > 0:
            self._announced_resume = attempt
            self.outputs.record("resume", step=step)

    def _mention_adapt(self, framework: str) -> None:
        if not framework or self._has_mentioned_adapt:
            return
        self._has_mentioned_adapt = True
        replaced = " in place of restart mode's options" if self.config.restart_option else ""
        self.outputs.note(f"{_ADAPTING} start your next run with --adapt {framework}{replaced}.")

    def _has_failure(self) -> bool:
        return any(self._has_failed(m) and m.leave_requested_at is None for m in self._exited)

    def _has_failed(self, member: WorkerRecord) -> bool:
        has_stopped = self.modes.restarts_trainer and member.code == RESUMABLE
        return member.code != SUCCESS and not has_stopped

    def _has_stopped_rank(self) -> bool:
        """Whether a trainer's rank has exited unasked, because of a signal, its size or a lost peer."""
        unasked = (m for m in self._exited if m.leave_requested_at is None)
        return self.modes.restarts_trainer and any(m.code == RESUMABLE for m in unasked)

    def _has_lost_rank(self) -> bool:
        attempt = self.modes.attempt
        alive = self.registry.alive()
        leaving = [m for m in [*alive, *self._exited] if m.leave_requested_at is not None]
        is_smaller = attempt.size > max(len(alive), self.registry.size.minimum)
        return is_smaller or not all(attempt.has_no_rank(member.name) for member in leaving)

    def _handle_stalls(self, now: float) -> None:
        registry = self.registry
        alive = registry.alive()
        if self.outputs.console.debugged:
            return self._stalls.restart(now)
        for member in self._stalls.find_unresponsive(alive, registry.live_workers() or set(), now):
            if member.host and member.is_running:
                registry.record_exit(member.name, -signal.SIGKILL)  # Its machine is gone.
            elif member.killed is None:
                seconds = self.config.hang_seconds
                self.outputs.record("hang", worker=member.name, phase="stopped", seconds=seconds)
                self._kill(member, "hang")
        if seconds := self._stalls.measure_stall(self.modes.attempt, now):
            self.outputs.note(
                f"No rank has taken an optimizer step or printed for {seconds:.0f} s. If the script "
                "was working, raise --hang-seconds."
            )
            # The script may be working quietly, and without a restart all its work would be lost.
            if self.config.may_restart:
                self._is_stalled = True
                self._end_attempt(now)

    def _has_finished_untrained(self) -> bool:
        attempt = self.modes.attempt
        return self.has_finished_rank and attempt.is_trial and not attempt.has_stepped

    def _finish(self, now: float) -> None:
        if self._has_finished_untrained():
            return self._end_attempt(now)
        if any(member.leave_requested_at is not None for member in self.modes.list_ranks()):
            if self.modes.restarts_trainer:
                return self._end_attempt(now)  # Its finished training is stored.
            message = "A rank had to leave after another had finished. Its results may be missing."
            return self.exits.fail(RESUMABLE, message)
        self._record_attempt("finish")
        self.registry.finish()

    # Ending an attempt

    def _end_attempt(self, now: float) -> None:
        """Signal all workers, as torchrun does, so that a script can write a checkpoint."""
        is_failure = self._has_failure() or self._has_stopped_rank() or self._is_stalled
        self._resizes.budget.note_stop(now)
        drain_seconds = self.config.drain_seconds
        self._due_at = now + (min(drain_seconds, FAILURE_DRAIN_SECONDS) if is_failure else math.inf)
        self._phase = AttemptPhase.ENDING
        self.modes.attempt.is_open = False
        if is_failure and self.modes.restarts_trainer:
            self.modes.attempt.end_signal = SUPERVISOR_LOST_SIGNAL  # No step can be completed.
        self._had_stepped = self.modes.attempt.has_stepped
        self._ending = [*self._exited, *self.registry.alive()]
        for member in self._ending:
            if member.active:
                member.leave_requested_at = now
                member.is_restarting = True
        self.registry.notify()

    def _await_exits(self, now: float) -> None:
        remaining = [member for member in self._ending if member.alive]
        live = self.registry.live_workers() or set()
        if now >= self._due_at:
            for member in remaining:
                if member.host and member.name not in live:
                    self.registry.record_exit(member.name, -signal.SIGKILL)
                elif now >= self._saving_at + FAILURE_DRAIN_SECONDS:
                    self._kill(member, "drain")
        if not remaining and all(member in self._exited for member in self._ending):
            self._conclude(now)

    def _kill(self, member: WorkerRecord, reason: str) -> None:
        member.killed = member.killed or reason
        self.workers.kill(member.name)  # A remote one is killed at its agent's next poll.

    def _conclude(self, now: float) -> None:
        """Decide whether another attempt follows the one whose workers have all exited."""
        attempt = self.modes.attempt
        if attempt.calls_shoal:
            return self._become_elastic()
        if attempt.imported_adapter:
            return self._prepare_attempt(attempt.number, now, due_at=now)
        culprit = self._find_culprit()
        is_failure = culprit is not None or self._is_stalled
        self._is_resize = not (is_failure or self._has_finished_untrained())
        self._phase = AttemptPhase.WAITING
        is_signal = self._has_stopped_rank() and not attempt.trainer.wants_other_size
        planned_reason = "signal" if is_signal else "resize"
        self._record_attempt(planned_reason if self._is_resize else "failure")
        self._resizes.conclude()
        if self._is_resize and not (self._may_resize() and self._may_follow_stop()):
            return
        due_at = now if self._is_resize else self._judge_attempt(culprit, now)
        if due_at is not None:
            self._prepare_attempt(attempt.number + 1, now, due_at=due_at)

    def _prepare_attempt(self, number: int, now: float, *, due_at: float) -> None:
        self._phase = AttemptPhase.WAITING
        hosts = {m.host for m in self._ending if m.host and self._will_return(m)}
        self._returning = dict.fromkeys(hosts, now + RETURN_SECONDS)
        self._exited = [m for m in self._exited if m not in self._ending]
        self._is_stalled = False
        self._due_at = due_at
        self.modes.begin(Mode.RESTART, Attempt(number=number, is_open=False))

    def _will_return(self, member: WorkerRecord) -> bool:
        """A machine also replaces a trainer's finished ranks, once it sees that another attempt follows."""
        has_finished = member.code == SUCCESS and member.leave_requested_at is None
        return member.will_return or (has_finished and self.modes.restarts_trainer)

    def _may_follow_stop(self) -> bool:
        """Stop the run if a trainer's ranks keep exiting unasked. A size that it refuses is never repeated."""
        attempt = self.modes.attempt
        if attempt.has_saved_steps:
            self._idle_stops = 0
        if not self._has_stopped_rank() or attempt.trainer.wants_other_size:
            return True
        self._idle_stops += not attempt.has_saved_steps
        if self._idle_stops <= MAX_IDLE_STOPS:
            self.outputs.note(
                "The ranks have stopped, because one has got a signal or lost another."
            )
            return True
        errors = [f"{error.rstrip()}\n" for error in attempt.errors.values()]
        message = f"The ranks have stopped {self._idle_stops} times in a row without a new step."
        self.exits.fail(RESUMABLE, "".join([*errors[:1], message]))
        return False

    def _become_elastic(self) -> None:
        if option := self.config.restart_option:
            message = f"The script calls shoal, which resumes and resizes it. Omit {option}."
            return self.exits.fail(USER_ERROR, message)
        self.outputs.note(
            "The script created torch's process group and then called shoal. It starts again without "
            "RANK and WORLD_SIZE. To avoid that, call shoal.init_process_group() first."
        )
        self.registry.state.ever_committed = False
        self.modes.refusal = ""
        self.modes.begin(Mode.ELASTIC_WITHOUT_VARIABLES, Attempt())

    def _may_resize(self) -> bool:
        """Stop the run if a restart might begin at step 0, and overwrite the script's checkpoints."""
        if not self.config.may_restart:
            reason = f"A worker has left. {HOW_TO_RESUME}"
        elif self._had_stepped and self._checkpoints.is_missing():
            reason = (
                f"No checkpoint of this run matches {self.config.resume_pattern}, so a restart would "
                "begin at step 0. If the script has written one, correct --resume-from."
            )
        else:
            return True
        if not self.registry.state.is_handing_over:
            self.exits.fail(RESUMABLE, reason)
        return False

    def _find_culprit(self) -> WorkerRecord | None:
        """Return the worker that failed first. Its peers then fail too, and may be reaped earlier."""
        failed = list(filter(self._has_failed, self._ending))
        unasked = [m for m in failed if m.leave_requested_at is None]
        if not (unasked or self._has_stopped_rank()):
            return None
        # The supervisor may learn of a kill only after it has told that worker to end.
        killed = [m for m in failed if m.code == -signal.SIGKILL and m.killed != "drain"]
        reported = (m for name in self.modes.attempt.errors for m in failed if m.name == name)
        exited = [m for m in unasked if m.name not in self.modes.attempt.errors]
        # A trainer's ranks may have exited before the one that they have lost.
        late = [m for m in failed if is_own_fault(m.code or 0)]
        return next(iter([*killed, *exited, *reported, *late]), None)

    def _judge_attempt(self, culprit: WorkerRecord | None, now: float) -> float | None:
        """Show the cause, and return when to restart. If the run ends instead, return None."""
        has_raised = culprit is not None and (culprit.code or 0) > 0
        error = self._read_error(culprit) if culprit is not None and has_raised else ""
        # The refusal of a trainer's run becomes the run's last message.
        is_refusal = self.modes.restarts_trainer and culprit and culprit.code == USER_ERROR
        ending = Ending.FINISHED_WITHOUT_STEP
        if culprit is not None or self._is_stalled:
            has_stepped = self.modes.attempt.has_stepped
            ending = Ending.FAILED_AFTER_STEP if has_stepped else Ending.FAILED_WITHOUT_STEP
            if culprit is None:
                self.outputs.note("The ranks hung.")
            elif not (is_refusal or culprit.killed == "script"):  # The script's kill is announced.
                self.outputs.note(_describe_exit(culprit))
        if error and not (is_refusal or self.outputs.console.has_shown(error)):
            self.outputs.print(f"Its last output was:\n{error}")
        if self.has_finished_rank and ending is Ending.FAILED_AFTER_STEP:
            return self._handle_failure(culprit, error, now)
        verdict, text = self._resizes.judge(ending, culprit, self._ending)
        if verdict is Verdict.ORDINARY_FAILURE:
            return self._handle_failure(culprit, error, now)
        if verdict is Verdict.STOP:
            return self.exits.fail(RESUMABLE, text)
        if is_refusal and culprit is not None:
            self.outputs.print(f"{_describe_exit(culprit)}\n{error}".strip())
        self.outputs.note(text)
        if verdict is Verdict.RETRY and has_raised:
            self._checkpoints.skip_resumed()
        return now

    def _handle_failure(self, culprit: WorkerRecord | None, error: str, now: float) -> float | None:
        steps = self.modes.attempt.steps
        code = (culprit.code or SUCCESS) if culprit else -signal.SIGKILL  # The ranks hung.
        is_trainer = self.modes.restarts_trainer
        if is_trainer and culprit is not None and code == USER_ERROR:
            return self.exits.fail(USER_ERROR, error or _describe_exit(culprit))
        has_advanced = self._has_advanced(has_raised=code > 0)
        self._steps_at_failure = steps
        self._advances += has_advanced
        self._has_trained |= has_advanced or steps > 0
        worker = WorkerExit(
            name="", code=code, now=now, has_trained=steps > 0, output=WorkerOutput(last_line=error)
        )
        run = RunFacts(
            scope=Scope.ATTEMPT,
            max_restarts=self.config.max_restarts,
            is_max_restarts_given=self.config.is_max_restarts_given,
            commits=self._advances,
            ever_committed=has_advanced if is_trainer else self._has_trained,
            is_finished=self.has_finished_rank and not is_trainer,
            is_trainer=is_trainer,
            may_restart=self.config.may_restart,
            has_advanced=has_advanced,
        )
        decision = decide_exit(worker, run, self._history)
        self._history = decision.history
        response = decision.response
        if response.action is Action.STOP:
            self._has_given_up = True
            return self.exits.fail(response.exit_code, response.message)
        resumed = self._checkpoints.resumed
        if resumed and code > 0 and not steps and self._checkpoints.skip_resumed():
            self.outputs.note(
                f"The script failed before its first step from {resumed.path}, which may be incomplete."
            )
        return response.due_at

    def _has_advanced(self, *, has_raised: bool) -> bool:
        """Return whether the attempt has written a later checkpoint than the one that it resumed."""
        if self.modes.restarts_trainer:
            return self.modes.attempt.has_saved_steps
        newest, resumed = self._checkpoints.find_newest(), self._checkpoints.resumed
        if newest is None or newest == resumed:
            return False
        if resumed is None or newest.path != resumed.path or not has_raised:
            return True
        # A script may save the same state again, and then raise at the same step.
        steps = self.modes.attempt.steps
        return steps >= MIN_PROGRESS_STEPS and steps != self._steps_at_failure

    def _read_error(self, member: WorkerRecord) -> str:
        if reported := self.modes.attempt.errors.get(member.name):
            return reported.rstrip()
        log = self.outputs.log_path(member.name)
        if member.host:
            return ""
        return (
            read_last_message(log, USER_ERROR) if member.code == USER_ERROR else last_traceback(log)
        )

    def _record_attempt(self, reason: str) -> None:
        attempt = self.modes.attempt
        self._has_stepped |= attempt.has_stepped
        newest = self._checkpoints.find_newest()
        lost_steps = count_unsaved(attempt, newest) if self.config.resume_pattern else None
        # A rank that is killed may take steps with it that it has not reported.
        has_report = attempt.steps > 0 or (bool(attempt.errors) and not attempt.has_compiled_steps)
        if reason == "finish" or (has_report and not attempt.steps):
            lost_steps = 0
        counts = {"steps": attempt.steps if has_report else None, "lost_steps": lost_steps}
        if self.modes.restarts_trainer:
            self._announce_resume()
            self._has_saved_steps |= attempt.has_saved_steps
            counts = self._count_trainer_steps(is_finished=reason == "finish")
        self._resizes.record_last_reports()
        self.outputs.record(
            "attempt_end",
            number=attempt.number,
            workers=attempt.size,
            **counts,
            newest_checkpoint=newest and newest.path,
            newest_checkpoint_time=newest and newest.modified_at,
            duration_seconds=round(self.registry.clock() - self._began_at, 3),
            checkpoint=self._checkpoints.resumed and self._checkpoints.resumed.path,
            reason=reason,
        )

    def _count_trainer_steps(self, *, is_finished: bool) -> dict[str, int | None]:
        attempt = self.modes.attempt
        progress = attempt.trainer
        if progress.resumed_step < 0:
            return {"steps": 0, "lost_steps": 0}
        kept = progress.step if is_finished else max(progress.resumed_step, progress.saved_step)
        # A killed rank may have reported a step that its peers have not completed, or not yet have.
        return {
            "steps": attempt.steps,
            "lost_steps": max(0, progress.step - kept),
            "resumed_step": progress.resumed_step,
            "step": max(progress.step, kept),
        }

    def record_stop(self) -> None:
        """Log the attempt that a stop of the run has ended."""
        if self._phase is not AttemptPhase.WAITING and self.registry.state.stopping:
            self._record_attempt("stop")

    # Beginning an attempt

    def begin_if_ready(self, now: float) -> None:
        """Open the waiting attempt once all its workers are registered. Call it after they are started."""
        registry = self.registry
        is_due = self._phase is AttemptPhase.WAITING and now >= self._due_at
        if not (self.is_active and is_due) or registry.state.is_ending:
            return
        active = registry.active()
        hosts = {member.host for member in active}
        is_awaited = any(host not in hosts and now < end for host, end in self._returning.items())
        local = sum(not member.host for member in active)
        if (
            is_awaited
            or self.modes.absent_machines
            or not active
            or local < registry.size.expected_local
        ):
            return
        size = self._resizes.plan_size()
        if size is None:
            return self._await_workers(now)
        split = self.config.batch_split
        attempt = Attempt(number=self.modes.attempt.number, size=size)
        attempt.placeholders = split.compute_values(size) if split else {}
        if self.modes.restarts_trainer:
            if self._lacking_since is not None:
                self._resizes.budget.skip(now - self._lacking_since)
            if attempt.number or self.config.resume:
                text = f"Restarting all ranks on {count_workers(size)}." if attempt.number else ""
                self.outputs.record("restart", number=attempt.number, arguments=[], text=text)
        elif attempt.number or self.config.resume:
            registry.state.ever_committed = True  # An error must not discard the run's directory.
            try:
                attempt.arguments, text = self._checkpoints.choose_arguments()
            except UsageError as error:
                return self.exits.fail(USER_ERROR, str(error))
            arguments = list(attempt.arguments)
            self.outputs.record("restart", number=attempt.number, arguments=arguments, text=text)
            if not attempt.number:
                self._warn_if_overwritten()
        self._phase = AttemptPhase.RUNNING
        self._began_at = now
        self._lacking_since = None
        self._stalls.restart(now)
        self._resizes.begin(attempt, is_resize=self._is_resize)
        self.modes.begin(Mode.RESTART, attempt)

    def _warn_if_overwritten(self) -> None:
        """A claim is for a path, which another experiment may have used while this run was stopped."""
        resumed = self._checkpoints.resumed
        earlier = self._earlier_attempt
        if (
            resumed is None
            or resumed.path != earlier.get("newest_checkpoint")
            or self.config.bucket_url
        ):
            return
        if resumed.modified_at > earlier["newest_checkpoint_time"] + CLOCK_SLACK_SECONDS:
            self.outputs.note(
                f"Warning: {resumed.path} was written again after this run had stopped. Unless you "
                "have copied or edited it, it is another run's."
            )

    def _await_workers(self, now: float) -> None:
        """Wait for other machines, because the present workers fill no size that the run can have."""
        seconds = self.config.patience_seconds
        is_new = self._lacking_since is None
        if is_new and self.modes.restarts_trainer and not self._resizes.has_possible_size():
            advice = "Start it with such a number of workers, or with a range that includes one."
            self.exits.fail(USER_ERROR, f"{self._resizes.explain_size()} {advice}")
        elif self._lacking_since is None:
            self._lacking_since = now
            reason = self._resizes.explain_size()
            self.outputs.note(f"Waiting up to {seconds:g} s for more workers. {reason}")
        elif now - self._lacking_since > seconds:
            self.exits.fail(RESUMABLE, self._resizes.explain_size())


def _describe_exit(member: WorkerRecord) -> str:
    who = f"Worker {member.name}" + (f" on {member.host}" if member.host else "")
    code = member.code or 0
    if code > 0:
        return f"{who} exited with code {code}."
    return f"{who} ended with signal {-code} ({signal.strsignal(-code)})."
