"""Apply the restart policy to worker exits and determine the run's exit code."""

from __future__ import annotations

import contextlib
import re
import signal
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from shoal._support.fs import last_line, read_tail
from shoal.errors import UNUSABLE_DEVICE
from shoal.launcher.config import LaunchConfig
from shoal.launcher.drain import DrainDeadline
from shoal.launcher.membership.devices import DeviceHealth
from shoal.launcher.membership.registry import WorkerRecord, WorkerRegistry, get_number
from shoal.launcher.membership.restart_policy import (
    FAILURE,
    INTERRUPTED,
    RESUMABLE,
    SUCCESS,
    USER_ERROR,
    ExitDecision,
    RepeatedErrorDetector,
    RestartPolicy,
    SurvivorFailureTracker,
    classify_exit,
    is_planned_restart,
    measure_progress,
)
from shoal.launcher.outputs.writer import RunOutputs
from shoal.launcher.worker.processes import last_traceback
from shoal.launcher.worker.worker_main import DIVERGED
from shoal.launcher.worker_group import WorkerGroup

# How long the remaining workers get to exit after the run has failed.
FAILURE_DRAIN_SECONDS = 10.0
# An event arrives after its cause, and a file system has its own clock.
_CLOCK_SLACK_SECONDS = 2.0
# Most real-time signals have no name.
_SIGNAL_NAMES = {number.value: number.name for number in signal.Signals}
_OUT_OF_MEMORY = re.compile(r"MemoryError|out of memory|can't allocate memory", re.IGNORECASE)
_MEMORY_ADVICE = (
    "To use less memory at the same batch size, pass micro_batch=N to fleet.batches, which then "
    "accumulates gradients over passes of N samples. With a trainer, use its gradient accumulation."
)


def advise_on(error: str) -> str:
    """Return what to do about a run's final error, if shoal can tell."""
    return f"shoal: {_MEMORY_ADVICE}" if _OUT_OF_MEMORY.search(error) else ""


def describe_failure(log: Path, code: int, *, has_hung: bool) -> str:
    """Say in a line how a worker has failed."""
    if has_hung:
        return "it hung"
    if code < 0:
        return _SIGNAL_NAMES.get(-code, f"signal {-code}")
    # CUDA's errors end in several lines of general advice.
    errors = re.findall(r"^[\w.]+(?:Error|Exception)\b.*", last_traceback(log), re.MULTILINE)
    return errors[-1] if errors else last_line(log) or f"exit code {code}"


def find_device_error(log: Path) -> str:
    """Return a worker's usage error if it blames the device, or else ""."""
    # NCCL's errors have several lines, and it may print more as the process exits.
    _, _, rest = read_tail(log).partition(f"shoal: {UNUSABLE_DEVICE}")
    return " ".join(rest.split())


class RunShutdown:
    """The exit code, final message and kill deadline of a run.

    A requested stop exits with 75 (resumable) if at least one worker left gracefully, because the
    last one to do so writes a checkpoint. Otherwise it exits with 130 after a second interrupt. After
    the drain timeout it exits with 75 if the run can resume from an earlier state, and else with 1.
    """

    def __init__(self) -> None:
        self.exit_code: int | None = None
        self.message = ""
        self.deadline = DrainDeadline()
        self._started_at: float | None = None
        self._forced_exit_code: int | None = None

    def begin(self, code: int, seconds: float) -> None:
        """Give workers ``seconds`` to leave. An earlier exit code or deadline takes precedence."""
        now = time.monotonic()
        if self.exit_code is None:
            self.exit_code = code
        self._started_at = self._started_at or now
        self.deadline.begin(now, seconds)

    def fail(self, code: int, message: str, *, already_stopping: bool) -> bool:
        """Record a failure. Return False if the run is already stopping for an earlier one."""
        if already_stopping and self.exit_code not in (None, RESUMABLE):
            return False
        if self.exit_code in (None, RESUMABLE) or code == USER_ERROR:
            self.exit_code, self.message = code, message
        return True

    def interrupt(self) -> None:
        """Expire the deadline immediately, after a second interrupt."""
        self.deadline.expire()
        self._forced_exit_code = INTERRUPTED

    def record_forced_kill(self) -> None:
        self._forced_exit_code = self._forced_exit_code or FAILURE

    def final_exit_code(self, members: Iterable[WorkerRecord], *, can_resume: bool = False) -> int:
        code = SUCCESS if self.exit_code is None else self.exit_code
        if code != RESUMABLE or self._forced_exit_code is None:
            return code
        since = self._started_at or 0.0
        has_timed_out = self._forced_exit_code == FAILURE
        if (can_resume and has_timed_out) or any(
            m.code == RESUMABLE and m.exited_at is not None and m.exited_at >= since
            for m in members
        ):
            self.message = self.message or (
                "Some workers were killed before they had left, so the final checkpoint "
                "may be missing. --resume uses the last complete one. Raise "
                "--drain-seconds to wait longer."
            )
            return code
        self.message = self.message or (
            "Workers were killed before they could leave gracefully. Use --resume to continue from "
            "the last checkpoint."
        )
        return self._forced_exit_code


class ExitHandler:
    """Logs each worker's exit and then schedules a restart, shrinks the fleet or stops the run.

    Args:
        repeat_setup: Restarts all workers if that may cure this one's error, and returns whether.
        devices: Those of this machine.
    """

    def __init__(
        self,
        config: LaunchConfig,
        registry: WorkerRegistry,
        outputs: RunOutputs,
        shutdown: RunShutdown,
        workers: WorkerGroup[Any],
        repeat_setup: Callable[[WorkerRecord], bool] = lambda _failed: False,
        devices: DeviceHealth | None = None,
    ) -> None:
        self.config = config
        self.registry = registry
        self.outputs = outputs
        self.shutdown = shutdown
        self.workers = workers
        self.repeat_setup = repeat_setup
        self.devices = devices or DeviceHealth()

        self._survivors = SurvivorFailureTracker()
        self._policy = RestartPolicy(config.max_restarts)
        self._repeated_errors = RepeatedErrorDetector()
        self._restart_times: list[float] = []
        self._max_commits = -1.0
        # Per group: the newest worker index and the restart time at its last divergence.
        self._diverged: dict[int | None, tuple[int, float | None]] = {}
        self._succeeded = 0
        self._warned_no_init = False
        self._writers: set[str] = set()
        self._has_script_error: set[str] = set()
        self._past_loop: set[str] = set()
        # Since when the final model is due, and why it is missing. None once it is written.
        self._missing_model: tuple[float, str] | None = None

    def pending_restarts(self, now: float) -> int:
        """Return the number of restarts that are still backing off."""
        if self.registry.state.is_ending:
            self._restart_times.clear()
        self._restart_times = [due for due in self._restart_times if due > now]
        return len(self._restart_times)

    def stop(self, code: int, seconds: float) -> None:
        """Ask all workers to leave, and kill those that remain after ``seconds``."""
        self.shutdown.begin(code, seconds)
        self._restart_times.clear()
        self.registry.stop()

    def fail(self, code: int, message: str) -> None:
        """Stop the run with this exit code and message, unless it has already failed."""
        if not self.shutdown.fail(code, message, already_stopping=self.registry.state.stopping):
            return
        seconds = self.config.drain_seconds if code == RESUMABLE else FAILURE_DRAIN_SECONDS
        self.stop(code, min(seconds, self.config.drain_seconds))

    def on_event(self, name: str, row: Mapping[str, object]) -> None:
        """Record what a worker's event says about its coming exit."""
        kind = row.get("kind")
        if kind == "finish":  # It reported the end of training, and writes the final outputs.
            self._writers.add(name)
            self._past_loop.add(name)
        elif kind == "collective_mismatch":  # Its usage error is the script's, not its machine's.
            self._has_script_error.add(name)
        elif kind == "repeated_error":  # Its machine has stopped replacing it.
            others = [m for m in self.registry.active() if m.name != name]
            if len(others) < self.config.minimum:
                self.fail(FAILURE, str(row["error"]))

    def on_next_fleet(self) -> None:
        """Forget that training had ended, because the script trains another model."""
        self._writers.clear()
        self._past_loop.clear()
        self.devices.end_backoffs()
        # The counts of steps and samples start again.
        self._max_commits = -1.0
        self._policy = RestartPolicy(self.config.max_restarts)
        self._repeated_errors = RepeatedErrorDetector()

    def expect_model(self) -> None:
        """Record that the run trains, and so has to end with a final model."""
        if not self._past_loop:
            self._missing_model = self._missing_model or (
                time.time() - _CLOCK_SLACK_SECONDS,
                "The run ended without its final model. Use --resume to write it.",
            )

    def on_loop_end(self, name: str, model_error: object) -> None:
        """Record that a worker's training loop has ended.

        Args:
            model_error: Empty if the worker wrote the final model or the script's loop has none, and
                None if writing it was another worker's task.
        """
        self._past_loop.add(name)
        if model_error:
            self._missing_model = (
                time.time() - _CLOCK_SLACK_SECONDS,
                (
                    f"{model_error}. If the disk is full, free some space and use --resume. If "
                    "safetensors cannot store the model, have the script write that file itself."
                ),
            )
        elif model_error is not None:
            self._missing_model = None

    def on_hang(self, member: WorkerRecord) -> None:
        commits = max(m.commits for m in self.registry.members())
        member.killed = "hang"
        member.is_victim = self._survivors.record_hang(commits)
        self.registry.notify()

    def on_local_exit(self, member: WorkerRecord, code: int, now: float) -> None:
        registry, log = self.registry, self.outputs.log_path(member.name)
        stopping = registry.state.stopping
        if is_planned_restart(code, registry.replica_size):  # It counts as no failure.
            self.outputs.console.finish(member.name, is_ending=stopping)
            self.record_exit(member, "no-replica")
            return
        training = [m.name for m in registry.alive() if m.is_training]
        others_train = bool(training) and member.name not in self._has_script_error
        decision = classify_exit(
            member,
            code,
            stopping=stopping,
            others_train=others_train,
            group_trains=registry.another_group_trains(member),
            spans_nodes=self.workers.spans_nodes,
        )
        console = self.outputs.console
        console.finish(member.name, is_ending=stopping or decision.reason == "finished")
        if decision.is_crash:
            console.print_traceback(member.name)
        # A worker killed by a signal left no error message.
        error = last_line(log) if decision.is_crash and code > 0 else ""
        self.record_exit(member, decision.reason, error=error)
        self._succeeded += code == SUCCESS
        if code in (SUCCESS, RESUMABLE) and measure_progress(member):
            self.devices.clear_failures(member.name)
        # If the primary was lost with its supervisor after the last step, a replacement writes the results.
        if decision.reason == "finished" and not registry.has_idled_since_adoption(member):
            registry.grow(-1)
        if decision.stop_code == USER_ERROR:
            console.stop_switching()
        if decision.stop_code is not None:
            self.fail(decision.stop_code, last_line(log))
        elif registry.state.finished and decision.reason in ("crash", "killed", "hang"):
            self._fail_after_finish(member, decision)
        elif decision.replace and not stopping:
            # Workers that are too few to train only wait for this one's replacement.
            can_continue = others_train and len(training) >= self.config.minimum
            is_repeated = decision.is_crash and self._record_error(member, now)
            is_final = (is_repeated and not can_continue) or error == "bdb.BdbQuit"
            if is_repeated and not can_continue and self.repeat_setup(member):
                self._repeated_errors = RepeatedErrorDetector()
            else:
                self._replace(member, decision, now, is_unrecoverable=is_final)
        elif decision.reason == "user-error" and self.workers.exclude_node(member.name, training):
            self.outputs.note(f"The node of {member.name} is no longer used: {last_line(log)}")
        elif decision.reason == "user-error":
            self._drop_refused_joiner(member.name)

    def _drop_refused_joiner(self, name: str) -> None:
        """Go on without a worker whose replacement would have the same usage error."""
        registry = self.registry
        log = self.outputs.log_path(name)
        device_error = find_device_error(log)
        text = f"{name} is not replaced: {device_error or last_line(log)}"
        registry.grow(-1)
        self.outputs.note(text)
        is_too_small = registry.target_local + registry.remote_workers < self.config.minimum
        if device_error:
            self.devices.exclude(name, device_error)
        elif is_too_small and not (registry.state.is_ending or registry.state.is_handing_over):
            self.fail(RESUMABLE, text)  # The others write a checkpoint instead of waiting.

    def on_spawn_failure(self, member: WorkerRecord, error: OSError, now: float) -> None:
        text = f"{member.name} could not be started: {error.strerror or error}"
        self.outputs.note(text)
        self._replace(member, ExitDecision(reason="unstarted", replace=True), now, text)

    def on_remote_exit(
        self, member: WorkerRecord, *, alone: bool, reason: str = "elsewhere"
    ) -> None:
        """Handle a remote worker's exit. ``alone`` means that there are no local workers."""
        if is_planned_restart(member.code, self.registry.replica_size):
            self.record_exit(member, "no-replica")
            return
        if member.code != DIVERGED:
            self.record_exit(member, reason)
            self._check_remote_results(member)
            return
        self.record_exit(member, "diverged")
        if self.registry.another_group_trains(member):
            return
        if alone or member.group is not None:  # otherwise a local worker reports it in detail
            self.fail(
                FAILURE,
                f"{member.name} on {member.host} hit a non-finite loss. See its "
                "log on that machine.",
            )

    def _check_remote_results(self, member: WorkerRecord) -> None:
        """Fail a finished run if a remote script raised or the writer of the results was lost."""
        code = member.code or SUCCESS
        if not self.registry.state.finished or code in (SUCCESS, RESUMABLE):
            return
        has_raised = code > 0 and member.name in self._past_loop
        if (has_raised or member.name in self._writers) and self.shutdown.exit_code is None:
            message = (
                f"{member.name} on {member.host} exited with code {code} after training finished. "
                "See its log on that machine. The last checkpoint, the final model or the script's "
                "own output may be missing. Use --resume to write them."
            )
            self.shutdown.fail(FAILURE, message, already_stopping=False)

    def on_last_exit(self) -> None:
        """Fail a run that lacks its final model, or whose last worker failed on another machine."""
        registry = self.registry
        if registry.state.stopping:
            return
        last = max(registry.members(), key=lambda member: member.exited_at or 0.0)
        if last.host and last.code and not registry.state.finished:
            self.fail(
                RESUMABLE if last.code < 0 or last.code == RESUMABLE else FAILURE,
                f"The last worker, {last.name} on {last.host}, exited with code {last.code} before "
                "training finished. See its log on that machine, and continue with --resume.",
            )
        members = registry.members()
        copies = sum(m.code == SUCCESS and m.leave_requested_at is None for m in members)
        if copies > 1 and all(m.connected_at is None for m in members):
            self.fail(
                FAILURE,
                f"The script never called shoal.init or created a process group, so {copies} workers each "
                "ran all of it and may have overwritten each other's files. Port it, or run it with "
                "--workers 1.",
            )
        has_lost_replica = any(
            m.name in self._writers and is_planned_restart(m.code, registry.replica_size)
            for m in members
        )
        if has_lost_replica and not copies and self.shutdown.exit_code is None:
            message = (
                "The last replica lost a worker after training finished. The script's own output may be "
                "missing. Use --resume to write it."
            )
            self.shutdown.fail(FAILURE, message, already_stopping=False)
        if self._missing_model is not None and self.shutdown.exit_code is None:
            since, message = self._missing_model
            with contextlib.suppress(OSError):  # the script may have written the file itself
                if (self.config.run_dir / "model.safetensors").stat().st_mtime >= since:
                    return
            self.shutdown.fail(FAILURE, message, already_stopping=False)

    def log_exit(self, member: WorkerRecord, reason: str, *, error: str = "") -> None:
        fields: dict[str, object] = {"host": member.host} if member.host else {}
        if error:
            fields["error"] = error
        fields.update(member.group_field)
        if member.code is not None and member.code < 0:
            fields["signal"] = _SIGNAL_NAMES.get(-member.code, f"signal {-member.code}")
        if not self.registry.state.is_ending and self._survivors.counts(member, reason):
            fields["survivor"] = True
        self.outputs.record(
            "worker_exited",
            worker=member.name,
            pid=member.pid,
            code=member.code,
            reason=reason,
            **fields,
        )

    def record_exit(self, member: WorkerRecord, reason: str, *, error: str = "") -> None:
        """Log an exit, and warn if the worker never called shoal."""
        self.log_exit(member, reason, error=error)
        ran_alone = member.code == SUCCESS
        if ran_alone and member.connected_at is None and member.leave_requested_at is None:
            if self.registry.state.ever_committed:
                self._report_exit_in_setup(member)
            elif not self._warned_no_init:
                self._warned_no_init = True
                self.outputs.note(
                    f"Warning: {member.name} ended without calling shoal.init, so nothing it "
                    "trained was synchronized or checkpointed. Call shoal.init(model, optimizer) "
                    "and train with fleet.batches, fleet.backward and fleet.step."
                )

    def _report_exit_in_setup(self, member: WorkerRecord) -> None:
        """Explain a later worker whose script ended before ``shoal.init``, although others have trained."""
        log = self.outputs.log_path(member.name)
        output = "in its log on that machine" if member.host else last_line(log)
        text = (
            f"{member.name} exited with code 0 before it reached shoal.init, so it did not join. A "
            "replacement runs the script's set-up again, including rank 0's, so that code must "
            f"accept the files of the running job. Its last output: {output}"
        )
        if len(self.registry.active()) < self.config.minimum and not self.registry.state.finished:
            self.fail(FAILURE, text)  # The others write a checkpoint instead of waiting.
        else:
            self.outputs.note(text)

    def _fail_after_finish(self, member: WorkerRecord, decision: ExitDecision) -> None:
        """Handle an exit that is seen after training has finished."""
        self.registry.grow(-1)
        if self.shutdown.exit_code is not None:
            return
        if self._writers and member.name not in self._past_loop:
            return  # it failed during training, and the others finished without it
        if decision.is_crash:
            message = last_traceback(self.outputs.log_path(member.name))
        elif member.name in self._writers or not self._succeeded:
            how = "hung" if decision.reason == "hang" else "was killed"
            message = (
                f"{member.name} {how} after training finished but before its script did. The last "
                "checkpoint, the final model or the script's own output may be missing. Use "
                "--resume to write them."
            )
        else:
            return
        self.shutdown.fail(FAILURE, message, already_stopping=False)

    def _record_error(self, member: WorkerRecord, now: float) -> bool:
        """Record a worker's exception, and return whether it repeats an earlier one."""
        samples = max(get_number(m.row, "samples", 0) for m in self.registry.members())
        step = get_number(member.row, "global_batch", 1)
        traceback = last_traceback(self.outputs.log_path(member.name))
        return self._repeated_errors.record(
            traceback, samples=samples, step=step, started_at=member.started_at, now=now
        )

    def _schedule_restart(
        self, member: WorkerRecord, decision: ExitDecision, now: float
    ) -> float | None:
        if decision.reason != "diverged":
            return self._schedule_after_failure(member, now)
        newest, due = self._diverged.get(member.group, (-1, None))
        if member.index > newest:  # count a group's divergence once
            # Divergence can recur however far other groups advance, so it always counts.
            due = self._policy.schedule_restart(
                now, took_part=False, fleet_commits=self._max_commits
            )
            newest = max(m.index for m in self.registry.members())
            self._diverged[member.group] = (newest, due)
        return due

    def _schedule_after_failure(self, member: WorkerRecord, now: float) -> float | None:
        """Count a failure against its device, and against the whole run unless others train on."""
        reached = measure_progress(member)
        others_train = sum(m.is_training for m in self.registry.alive()) >= self.config.minimum
        device_due: float | None = now
        # An outage or a timeout says nothing about the device.
        if member.name in self.devices and member.code != RESUMABLE:
            log = self.outputs.log_path(member.name)
            error = describe_failure(log, member.code or 0, has_hung=member.killed == "hang")
            device_due = self.devices.schedule_restart(
                member.name,
                now,
                reached=reached,
                error=error,
                max_restarts=self.config.max_restarts,
            )
            if others_train or device_due is None:
                return device_due
        run_due = self._policy.schedule_restart(
            now,
            took_part=bool(reached) if others_train else member.commits > 0,
            fleet_commits=self._max_commits,
            started_at=member.started_at,
        )
        return None if run_due is None else max(run_due, device_due)

    def _replace(
        self,
        member: WorkerRecord,
        decision: ExitDecision,
        now: float,
        why: str = "",
        *,
        is_unrecoverable: bool = False,
    ) -> None:
        registry, config = self.registry, self.config
        give_up = is_unrecoverable or self._policy.record_startup_failure(
            by_exception=decision.is_crash, ever_committed=registry.state.ever_committed
        )
        self._max_commits = max([self._max_commits, *(m.commits for m in registry.members())])
        exclusion = self.devices.find_exclusion(member.name)  # whatever its count of failures
        due = self._schedule_restart(member, decision, now)
        if due is not None and not give_up:
            self._restart_times.append(due)
            self.outputs.record("respawn", worker=member.name, delay_seconds=due - now)
            return
        registry.grow(-1)
        if (
            not give_up
            and registry.state.ever_committed
            and len(registry.active()) >= config.minimum
        ):
            reason = exclusion or "too many failures (--max-restarts)."
            self.outputs.note(f"{member.name} is not replaced: {reason}")
        elif decision.is_crash:
            traceback = last_traceback(self.outputs.log_path(member.name))
            self.fail(FAILURE, traceback or f"{member.name} exited with code {member.code}.")
        elif decision.reason in ("diverged", "resumable"):
            code = FAILURE if decision.reason == "diverged" else RESUMABLE
            self.fail(code, last_line(self.outputs.log_path(member.name)))
        else:
            why = (
                why
                or exclusion
                or (
                    f"Workers were killed more often than --max-restarts {config.max_restarts} allows. "
                    f"The system may have killed them for lack of memory. {_MEMORY_ADVICE}"
                )
            )
            self.fail(RESUMABLE if registry.state.ever_committed else FAILURE, why)
