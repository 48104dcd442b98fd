"""Carry out the decisions about worker exits, and determine the run's exit code."""

from __future__ import annotations

import contextlib
import re
import signal
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from shoal._support.fs import last_line
from shoal.errors import UNUSABLE_DEVICE
from shoal.launcher.config import LaunchConfig
from shoal.launcher.drain import DrainDeadline
from shoal.launcher.membership.devices import DeviceHealth
from shoal.launcher.membership.exit_decision import (
    MEMORY_ADVICE,
    Action,
    ExitDecision,
    ExitHistory,
    RunFacts,
    Scope,
    WorkerExit,
    WorkerOutput,
    decide_exit,
)
from shoal.launcher.membership.records import WorkerRecord, get_number
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.restart_policy import (
    FAILURE,
    INTERRUPTED,
    RESUMABLE,
    SUCCESS,
    USER_ERROR,
    SurvivorFailureTracker,
    is_planned_restart,
    measure_progress,
)
from shoal.launcher.membership.run_start import RunStart
from shoal.launcher.outputs.writer import RunOutputs
from shoal.launcher.rundir import MODEL_FILE, describe_foreign_model
from shoal.launcher.worker.exit_line import read_last_message, read_until_exit
from shoal.launcher.worker.out_of_memory import OUT_OF_MEMORY, MemoryFailures
from shoal.launcher.worker.processes import last_traceback
from shoal.launcher.worker_group import WorkerGroup

# How long the remaining workers get to exit after the run has failed.
FAILURE_DRAIN_SECONDS = 10.0
# An event arrives after its cause, and a file system has its own clock.
_CLOCK_SLACK_SECONDS = 2.0
# Most real-time signals have no name.
_SIGNAL_NAMES = {number.value: number.name for number in signal.Signals}


def advise_on(error: str) -> str:
    """Return what to do about a run's final error, if shoal can tell."""
    return f"shoal: {MEMORY_ADVICE}" if OUT_OF_MEMORY.search(error) else ""


def read_output(log: Path, code: int, *, has_hung: bool) -> WorkerOutput:
    return WorkerOutput(
        last_line=read_last_message(log, code),
        traceback=last_traceback(log),
        summary=_describe_failure(log, code, has_hung=has_hung),
        device_error=_find_device_error(log),
    )


def _describe_failure(log: Path, code: int, *, has_hung: bool) -> str:
    """Say in a line how a worker has failed."""
    if has_hung:
        return "it hung"
    if code < 0:
        return _SIGNAL_NAMES.get(-code, f"signal {-code}")
    # CUDA's errors end in several lines of general advice.
    errors = re.findall(r"^[\w.]+(?:Error|Exception)\b.*", last_traceback(log), re.MULTILINE)
    return errors[-1] if errors else read_last_message(log, code) or f"exit code {code}"


def _find_device_error(log: Path) -> str:
    """Return a worker's usage error if it blames the device, or else ""."""
    # NCCL's errors have several lines.
    _, _, rest = read_until_exit(log).partition(f"shoal: {UNUSABLE_DEVICE}")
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
        start: RunStart | None = None,
    ) -> None:
        self.config = config
        self.registry = registry
        self.outputs = outputs
        self.shutdown = shutdown
        self.workers = workers
        self.repeat_setup = repeat_setup
        self.devices = devices or DeviceHealth()

        self._start = start or RunStart(registry)
        self._memory = MemoryFailures()
        self._survivors = SurvivorFailureTracker()
        self._history = ExitHistory()
        self._restart_times: list[float] = []
        self._succeeded = 0
        self._warned_no_init = False
        self._writers: set[str] = set()
        self._has_script_error: set[str] = set()
        self._past_loop: set[str] = set()
        self._finishers: set[str] = set()  # named by the report of the end of training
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
            holders = row.get("holders")
            self._finishers.update([name, *(holders if isinstance(holders, list) else ())])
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
        self._finishers.clear()
        self.devices.end_backoffs()
        self._history = ExitHistory()  # The counts of steps and samples start again.

    def list_finishers(self) -> list[str]:
        """Return the workers whose files are the run's results, even if a notice came while they saved."""
        ended = (member for member in self.registry.members() if member.code == SUCCESS)
        return [m.name for m in ended if m.leave_requested_at is None or m.name in self._finishers]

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
        log = self.outputs.log_path(member.name)
        output = read_output(log, code, has_hung=member.killed == "hang")
        member.lacked_memory = member.killed is None and self._memory.explains(code, output.summary)
        worker = replace(self._describe_exit(member, now), code=code, output=output)
        run = self._describe_run(member, Scope.LOCAL)
        decision = self._decide(worker, replace(run, may_try_remedy=True))
        console = self.outputs.console
        console.finish(member.name, is_ending=run.is_stopping or decision.reason == "finished")
        is_crash = decision.reason == "crash"
        if is_crash:
            console.print_traceback(member.name)
        # A worker killed by a signal left no error message.
        error = output.last_line if is_crash and code > 0 else ""
        self.record_exit(member, decision.reason, error=error)
        if code == SUCCESS:
            self._succeeded += 1
        if not self._try_remedy(member, decision.response.action):
            decision = self._decide(worker, run)
        self._carry_out(member, decision, now)

    def on_spawn_failure(self, member: WorkerRecord, error: OSError, now: float) -> None:
        text = f"{member.name} could not be started: {error.strerror or error}"
        self.outputs.note(text)
        worker = self._describe_exit(member, now)
        worker = replace(worker, imposed_reason="unstarted", output=WorkerOutput(summary=text))
        self._carry_out(member, self._decide(worker, self._describe_run(member, Scope.LOCAL)), now)

    def on_remote_exit(
        self, member: WorkerRecord, *, alone: bool, reason: str = "elsewhere"
    ) -> None:
        """Handle a remote worker's exit. ``alone`` means that there are no local workers."""
        now = self.registry.clock()
        name = f"{member.name} on {member.host}"
        worker = replace(self._describe_exit(member, now), name=name, imposed_reason=None)
        run = replace(self._describe_run(member, Scope.REMOTE), has_local_workers=not alone)
        decision = decide_exit(worker, run, self._history)
        self.record_exit(member, reason if decision.reason == "elsewhere" else decision.reason)
        self._carry_out(member, decision, now)

    def _describe_exit(self, member: WorkerRecord, now: float) -> WorkerExit:
        return WorkerExit(
            name=member.name,
            code=member.code or SUCCESS,
            now=now,
            started_at=member.started_at,
            group=member.group,
            imposed_reason=member.killed,
            was_asked_to_leave=member.leave_requested_at is not None,
            has_trained=member.commits > 0,
            reached=measure_progress(member),
            samples=max(get_number(m.row, "samples", 0) for m in self.registry.members()),
            global_batch=get_number(member.row, "global_batch", 1),
            is_past_loop=member.name in self._past_loop,
            is_writer=member.name in self._writers,
            lacked_memory_on=int(get_number(member.row, "workers", 0)) * member.lacked_memory,
        )

    def _describe_run(self, member: WorkerRecord, scope: Scope) -> RunFacts:
        registry = self.registry
        state = registry.state
        minimum = self.config.minimum
        training = sum(m.is_training for m in registry.alive())
        others_train = training > 0 and member.name not in self._has_script_error
        wanted_others = max(0, registry.size.target_local - 1) + registry.table.remote_workers
        return RunFacts(
            scope=scope,
            max_restarts=self.config.max_restarts,
            replica_size=registry.replica_size,
            commits=max(m.commits for m in registry.members()),
            ever_committed=state.ever_committed,
            is_stopping=state.stopping,
            is_finished=state.finished,
            others_train=others_train,
            enough_train=others_train and training >= minimum,
            enough_remain=len(registry.active()) >= minimum,
            needs_worker=wanted_others < minimum and not (state.is_ending or state.is_handing_over),
            group_trains=registry.another_group_trains(member),
            spans_nodes=self.workers.spans_nodes,
            has_writer=bool(self._writers),
            has_success=self._succeeded > 0,
            split_batch=(self._start.held_batch or 0) if self._start.is_split else 0,
            first_workers=self._start.first_workers,
            wanted_workers=registry.size.expected_local
            + registry.table.remote_workers
            + bool(member.host),
            minimum=registry.size.minimum,
        )

    def _decide(self, worker: WorkerExit, run: RunFacts) -> ExitDecision:
        return decide_exit(worker, run, self._history, self.devices.find_history(worker.name))

    def _try_remedy(self, member: WorkerRecord, action: Action) -> bool:
        """Return False if the action is a remedy that does not apply to this run."""
        if action is Action.REPEAT_SETUP:
            return self.repeat_setup(member)
        if action is Action.EXCLUDE_NODE:
            training = [m.name for m in self.registry.alive() if m.is_training]
            return self.workers.exclude_node(member.name, training)
        return True

    def _carry_out(self, member: WorkerRecord, decision: ExitDecision, now: float) -> None:
        """A worker whose place stays is started again once no backoff is pending."""
        response = decision.response
        self._history = decision.history
        self.devices.store_history(member.name, decision.device)
        # If the primary was lost with its supervisor after the last step, a replacement writes the results.
        has_idled = decision.reason == "finished" and self.registry.has_idled_since_adoption(member)
        if response.shrinks and not has_idled:
            self.registry.size.grow(-1)
        if response.exit_code == USER_ERROR:
            self.outputs.console.stop_switching()
        if response.minimum:
            self.registry.size.raise_minimum(response.minimum)
        if response.action is Action.REPLACE:
            if response.message:
                self.outputs.note(response.message)
            self._restart_times.append(response.due_at)
            self.outputs.record("respawn", worker=member.name, delay_seconds=response.due_at - now)
        elif response.action is Action.STOP:
            self.fail(response.exit_code, response.message)
        elif response.action is Action.FAIL_AT_END:
            if self.shutdown.exit_code is None:
                self.shutdown.fail(response.exit_code, response.message, already_stopping=False)
        elif response.message:
            self.outputs.note(response.message)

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
        has_run_alone = copies > 1 and all(m.connected_at is None for m in members)
        if has_run_alone:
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
        has_succeeded = bool(self._past_loop) and self.shutdown.exit_code is None
        if has_succeeded and (message := describe_foreign_model(self.config.run_dir)):
            self.shutdown.fail(FAILURE, message, already_stopping=False)
        if self._missing_model is not None and self.shutdown.exit_code is None:
            since, message = self._missing_model
            with contextlib.suppress(OSError):  # the script may have written the file itself
                if (self.config.run_dir / MODEL_FILE).stat().st_mtime >= since:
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
