"""Decide what follows a worker's exit. No clocks, files or processes.

The supervisor, a joined machine and restart mode each collect the facts, call :func:`decide_exit`, and do
what it returns.
"""

from __future__ import annotations

import copy
import enum
import math
import signal
from collections.abc import Sequence
from dataclasses import dataclass, replace

from shoal._support.processes import SCHEDULER_SIGNALS
from shoal.launcher.membership.restart_policy import (
    FAILURE,
    RESUMABLE,
    SUCCESS,
    USER_ERROR,
    DeviceHistory,
    RepeatedErrorDetector,
    RestartWindow,
    is_own_fault,
    is_planned_restart,
)
from shoal.launcher.worker.worker_main import DIVERGED

# This many exceptions before the first commit stop the run.
MAX_STARTUP_EXCEPTIONS = 3
MEMORY_ADVICE = (
    "To use less memory at the same batch size, accumulate gradients over smaller passes. Use a trainer's "
    "own setting for that, or in a loop with fleet.batches, pass micro_batch=N."
)
HOW_TO_RESUME = (
    "Pass the arguments that make the script resume, as in --resume-args '--resume {checkpoint}' "
    "--resume-from 'out/*.pt', or --resume-args '' if it resumes by itself."
)
_MISSING_RESULTS = (
    "The run's last files or the script's own output may be missing. Use --resume to write them."
)


class Scope(enum.Enum):
    """Who decides, and about what."""

    LOCAL = enum.auto()
    """The supervisor, about a worker that it has started."""
    REMOTE = enum.auto()
    """The supervisor, about a joined machine's worker. Only that machine can replace it."""
    JOINED = enum.auto()
    """A joined machine, about its own worker. It cannot stop the run."""
    ATTEMPT = enum.auto()
    """Restart mode, about all ranks. The exit is that of the first one to fail."""


class Action(enum.Enum):
    NONE = enum.auto()
    RESTART = enum.auto()
    """Start it again at once. It has not failed."""
    REPLACE = enum.auto()
    """Start a replacement, or the next attempt, at ``due_at``."""
    REPEAT_SETUP = enum.auto()
    """Restart all workers, if the error may come from the set-up's stored results."""
    EXCLUDE_NODE = enum.auto()
    """Replace it on another node, if the launcher has one."""
    STOP = enum.auto()
    """Ask all workers to leave, and exit with ``exit_code``."""
    FAIL_AT_END = enum.auto()
    """Let the other workers run on, and then exit with ``exit_code``."""


@dataclass(frozen=True, kw_only=True)
class WorkerOutput:
    """Excerpts of a worker's log.

    Attributes:
        traceback: Or the last output of a worker that exited without one.
        summary: How it has failed, in a line.
        device_error: Its usage error, if that blames the device.
    """

    last_line: str = ""
    traceback: str = ""
    summary: str = ""
    device_error: str = ""


@dataclass(frozen=True, kw_only=True)
class WorkerExit:
    """The facts about the worker. Times are monotonic.

    Attributes:
        code: The exit code, or the negated signal number.
        imposed_reason: Why the launcher has ended it, such as "hang", or "unstarted" without a process.
        has_trained: It had the state of a run that has taken a step.
        reached: See :func:`~shoal.launcher.membership.restart_policy.measure_progress`.
        samples: The fleet's count at the exit, or None if the supervisor did not answer.
        is_writer: It was to write the final outputs.
        lacked_memory_on: The workers of its last step if it has run out of memory, and otherwise 0.
    """

    name: str
    code: int
    now: float
    started_at: float = math.inf
    group: int | None = None
    imposed_reason: str | None = None
    was_asked_to_leave: bool = False
    has_trained: bool = False
    reached: Sequence[float] = ()
    samples: float | None = None
    global_batch: float = 1
    is_past_loop: bool = False
    is_writer: bool = False
    lacked_memory_on: int = 0
    output: WorkerOutput = WorkerOutput()


@dataclass(frozen=True, kw_only=True)
class RunFacts:
    """The facts about the run. The defaults hold for a machine whose new supervisor tells it nothing.

    Attributes:
        commits: The highest count of any worker. In restart mode, the attempts that wrote a checkpoint.
        is_finished: Training has ended. In restart mode, a rank's script has.
        others_train: Another trained worker is alive, so one that never trained cannot stop the run.
        enough_train: Those workers are at least the run's minimum.
        enough_remain: So are the workers that train or are starting.
        needs_worker: Without a replacement, the run would wait for its minimum indefinitely.
        group_trains: Another group trains, from whose weights a diverged one can restart.
        spans_nodes: The launcher's workers are on several nodes, so one can be cut off alone.
        has_writer: Some worker has begun to write the final outputs.
        has_success: Some worker has exited with code 0.
        may_try_remedy: The launcher has not yet declined ``REPEAT_SETUP`` or ``EXCLUDE_NODE``.
        may_restart: In restart mode, the script is known to resume.
        has_advanced: In restart mode, this attempt has written a later checkpoint.
        is_trainer: In restart mode, an adapted trainer saves its last step at a failure. There,
            ``ever_committed`` is about this attempt.
        split_batch: The global batch if the present workers split it, and otherwise 0.
        first_workers: Those of the run's first step, or 0.
        wanted_workers: Those that the run has once all replacements have started, with this worker's.
    """

    scope: Scope
    max_restarts: int
    is_max_restarts_given: bool = False
    replica_size: int = 1
    commits: float = -1
    ever_committed: bool = True
    is_stopping: bool = False
    is_finished: bool = False
    others_train: bool = False
    enough_train: bool = False
    enough_remain: bool = False
    needs_worker: bool = False
    group_trains: bool = False
    spans_nodes: bool = False
    has_local_workers: bool = False
    has_writer: bool = False
    has_success: bool = False
    may_try_remedy: bool = False
    may_restart: bool = True
    has_advanced: bool = False
    is_trainer: bool = False
    split_batch: int = 0
    first_workers: int = 0
    wanted_workers: int = 0
    minimum: int = 1


class ExitHistory:
    """What a launcher remembers of the failures in the script's current fleet."""

    def __init__(self) -> None:
        self.window = RestartWindow()
        self.errors = RepeatedErrorDetector()
        self.startup_exceptions = 0
        # Per group: when its workers last failed together, and when they could restart.
        self.joint_failures: dict[int | None, tuple[float, float | None]] = {}


@dataclass(frozen=True)
class Response:
    """What the launcher does.

    Attributes:
        message: The final message if there is an ``exit_code``, and otherwise a note.
        shrinks: The launcher wants one worker fewer from now on.
        minimum: The run needs at least this many workers from now on.
    """

    action: Action = Action.NONE
    exit_code: int = SUCCESS
    message: str = ""
    due_at: float = 0.0
    shrinks: bool = False
    minimum: int = 0


@dataclass(frozen=True)
class ExitDecision:
    """The ``reason`` of the ``worker_exited`` event, the response, and the histories with this exit."""

    reason: str
    response: Response
    history: ExitHistory
    device: DeviceHistory | None


def decide_exit(
    worker: WorkerExit, run: RunFacts, history: ExitHistory, device: DeviceHistory | None = None
) -> ExitDecision:
    """Decide what follows an exit. The arguments stay unchanged.

    Args:
        device: That of the worker's device, if the launcher has assigned one.
    """
    history = copy.deepcopy(history)
    device = copy.copy(device)
    if device is not None and worker.code in (SUCCESS, RESUMABLE) and worker.reached:
        device.failures = 0
    reason = _classify(worker, run)
    if run.scope is Scope.ATTEMPT:
        response = _respond_to_attempt(worker, run, history)
    elif reason == "no-replica":
        response = Response(Action.NONE if run.is_stopping else Action.RESTART)
    elif _lacks_memory_after_shrink(worker, run):
        response = _require_more_workers(worker, run)
    elif run.scope is Scope.REMOTE:
        response = _respond_to_remote(worker, run)
    elif run.scope is Scope.JOINED and run.is_stopping:
        response = Response()
    else:
        response = _respond(reason, worker, run, history, device)
    return ExitDecision(reason, response, history, device)


def repeats_error(worker: WorkerExit, history: ExitHistory) -> bool:
    """Return whether an earlier worker had the same error, with no progress since."""
    return _record_error(worker, copy.deepcopy(history))


def _classify(worker: WorkerExit, run: RunFacts) -> str:
    code = worker.code
    if is_planned_restart(code, run.replica_size):
        return "no-replica"
    if worker.imposed_reason is not None:
        return worker.imposed_reason
    if code == DIVERGED:
        return "diverged"
    if run.scope is Scope.REMOTE:
        return "elsewhere"
    if code == USER_ERROR:
        return "user-error"
    if run.is_stopping:
        has_obeyed = code in (SUCCESS, RESUMABLE) or -code in SCHEDULER_SIGNALS
        return "stopped" if has_obeyed else "crash"
    if worker.was_asked_to_leave and code in (SUCCESS, RESUMABLE, -signal.SIGTERM):
        return "left"
    if code == SUCCESS:
        return "finished"
    if code == RESUMABLE:
        return "resumable"
    return "crash" if is_own_fault(code) else "killed"


def _respond(
    reason: str,
    worker: WorkerExit,
    run: RunFacts,
    history: ExitHistory,
    device: DeviceHistory | None,
) -> Response:
    is_joiner = run.others_train and not worker.has_trained
    is_cut_off = run.others_train and run.spans_nodes
    match reason:
        case "finished":
            return Response(shrinks=True)
        case "user-error" if is_joiner or run.scope is Scope.JOINED:
            return _drop_refused(worker, run, device)
        case "user-error":
            return _fail(run, USER_ERROR, worker.output.last_line)
        case "diverged" if not run.group_trains:
            return _fail(run, FAILURE, worker.output.last_line)
        case "resumable" if not (is_joiner or is_cut_off):
            return _fail(run, RESUMABLE, worker.output.last_line)
        case "crash" | "killed" | "hang" if run.is_finished:
            return replace(_respond_after_finish(reason, worker, run), shrinks=True)
        case "crash" | "killed" if worker.was_asked_to_leave:
            return Response()
        case "crash" | "killed" | "hang" | "diverged" | "resumable" | "unstarted":
            return Response() if run.is_stopping else _replace(reason, worker, run, history, device)
        case _:
            return Response()


def _fail(run: RunFacts, code: int, message: str) -> Response:
    if run.scope is not Scope.JOINED:
        return Response(Action.STOP, code, message)
    # A joined machine without a failure of its own exits with the run's result.
    return Response() if code == RESUMABLE else Response(Action.FAIL_AT_END, code, message)


def _lacks_memory_after_shrink(worker: WorkerExit, run: RunFacts) -> bool:
    is_training = not (run.is_stopping or run.is_finished or worker.is_past_loop)
    has_grown = run.split_batch > 0 and 0 < worker.lacked_memory_on < run.first_workers
    return is_training and has_grown and not worker.was_asked_to_leave


def _require_more_workers(worker: WorkerExit, run: RunFacts) -> Response:
    """Never try this size again. That limits the restarts, so they do not count as failures."""
    size = worker.lacked_memory_on
    needed = size + run.replica_size
    # Only its own machine replaces a remote worker.
    action = Action.REPLACE if run.scope is Scope.LOCAL else Action.NONE
    if run.minimum >= needed:  # A peer has failed in the same step.
        return Response(action, due_at=worker.now)
    cause = (
        f"{worker.name} had too little memory for its share of the global batch of {run.split_batch}, "
        f"split among {size} worker(s) instead of {run.first_workers}."
    )
    if run.wanted_workers >= needed:
        note = f"{cause} From now on, the run waits until it has {needed}."
        return Response(action, message=note, due_at=worker.now, minimum=needed)
    remedies = (
        f"Resume with more workers and a higher minimum, as with --workers {run.first_workers}:"
        f"{run.first_workers}. A loop with one loader and one backward pass per batch can instead "
        f"resume with --global-batch {run.split_batch}, under which fewer "
        "workers make more passes and need no more memory."
    )
    return Response(Action.STOP, RESUMABLE, f"{cause} {remedies}")


def _drop_refused(worker: WorkerExit, run: RunFacts, device: DeviceHistory | None) -> Response:
    """Go on without a worker whose replacement would have the same usage error."""
    output = worker.output
    if run.may_try_remedy:
        note = f"The node of {worker.name} is no longer used: {output.last_line}"
        return Response(Action.EXCLUDE_NODE, message=note)
    if device is not None and output.device_error:
        device.exclusion = output.device_error
    if run.scope is Scope.JOINED:
        return _fail(run, USER_ERROR, output.last_line)
    text = f"{worker.name} is not replaced: {output.device_error or output.last_line}"
    if run.needs_worker and not output.device_error:
        # The others write a checkpoint instead of waiting.
        return Response(Action.STOP, RESUMABLE, text, shrinks=True)
    return Response(message=text, shrinks=True)


def _respond_after_finish(reason: str, worker: WorkerExit, run: RunFacts) -> Response:
    if run.has_writer and not worker.is_past_loop:
        return Response()  # It failed during training, and the others finished without it.
    if reason == "crash":
        return Response(Action.FAIL_AT_END, FAILURE, worker.output.traceback)
    if run.has_success and not worker.is_writer:
        return Response()
    how = "hung" if reason == "hang" else "was killed"
    text = f"{worker.name} {how} after training finished but before its script did."
    return Response(Action.FAIL_AT_END, FAILURE, f"{text} {_MISSING_RESULTS}")


def _respond_to_remote(worker: WorkerExit, run: RunFacts) -> Response:
    if worker.code == DIVERGED:
        is_reported_locally = run.has_local_workers and worker.group is None
        if run.group_trains or is_reported_locally:
            return Response()
        text = f"{worker.name} hit a non-finite loss. See its log on that machine."
        return Response(Action.STOP, FAILURE, text)
    if not run.is_finished or worker.code in (SUCCESS, RESUMABLE):
        return Response()
    if worker.is_writer or (worker.code > 0 and worker.is_past_loop):
        text = (
            f"{worker.name} exited with code {worker.code} after training finished. See its log on "
            f"that machine. {_MISSING_RESULTS}"
        )
        return Response(Action.FAIL_AT_END, FAILURE, text)
    return Response()


def _replace(
    reason: str,
    worker: WorkerExit,
    run: RunFacts,
    history: ExitHistory,
    device: DeviceHistory | None,
) -> Response:
    """Replace a failed worker, unless the script is broken or the restarts are used up."""
    is_crash = reason == "crash"
    # Workers that are too few to train only wait for this one's replacement.
    is_stuck = is_crash and _record_error(worker, history) and not run.enough_train
    if is_stuck and run.may_try_remedy:
        history.errors = RepeatedErrorDetector()
        return Response(Action.REPEAT_SETUP)
    if is_stuck and run.scope is Scope.JOINED and device is not None:
        device.exclusion = worker.output.summary
    has_quit_debugger = is_crash and worker.output.last_line == "bdb.BdbQuit"
    is_broken = is_stuck or has_quit_debugger or _cannot_start(run, history, has_raised=is_crash)
    exclusion = device.exclusion if device else ""  # whatever its count of failures
    due_at = _schedule(reason, worker, run, history, device)
    if due_at is not None and not is_broken:
        return Response(Action.REPLACE, due_at=due_at)
    if run.ever_committed and run.enough_remain and not is_broken:
        why = exclusion or "too many failures (--max-restarts)."
        return Response(message=f"{worker.name} is not replaced: {why}", shrinks=True)
    return replace(_give_up(reason, worker, run, exclusion), shrinks=True)


def _give_up(reason: str, worker: WorkerExit, run: RunFacts, exclusion: str) -> Response:
    output = worker.output
    if reason in ("diverged", "resumable"):
        return _fail(run, FAILURE if reason == "diverged" else RESUMABLE, output.last_line)
    if reason == "crash" and worker.code < 0:  # Its last lines do not name the signal.
        return _fail(run, FAILURE, f"shoal: Worker {worker.name} was killed by {output.summary}.")
    if reason == "crash" or run.scope is Scope.JOINED:
        text = output.traceback or f"{worker.name} exited with code {worker.code}."
        return _fail(run, FAILURE, text)
    text = exclusion or (
        f"Workers were killed more often than --max-restarts {run.max_restarts} allows. "
        f"The system may have killed them for lack of memory. {MEMORY_ADVICE}"
    )
    code = RESUMABLE if run.ever_committed else FAILURE
    return _fail(run, code, output.summary if reason == "unstarted" else text)


def _record_error(worker: WorkerExit, history: ExitHistory) -> bool:
    return worker.samples is not None and history.errors.record(
        worker.output.traceback,
        samples=worker.samples,
        step=worker.global_batch,
        started_at=worker.started_at,
        now=worker.now,
    )


def _cannot_start(run: RunFacts, history: ExitHistory, *, has_raised: bool) -> bool:
    """Record a failure, and return whether the script keeps raising before its first step."""
    if run.ever_committed:
        return False
    history.startup_exceptions += has_raised
    return history.startup_exceptions >= MAX_STARTUP_EXCEPTIONS


def _schedule(
    reason: str,
    worker: WorkerExit,
    run: RunFacts,
    history: ExitHistory,
    device: DeviceHistory | None,
) -> float | None:
    """Count a failure against its device, and against the whole run unless others train on."""
    is_joined = run.scope is Scope.JOINED
    if reason == "diverged" or (reason == "resumable" and is_joined):
        due_at = _schedule_together(worker, run, history)
        if is_joined and device is not None and due_at is not None:
            device.ready_at = due_at  # A joined machine waits per device.
        return due_at
    device_due_at = worker.now
    # An outage or a timeout says nothing about the device.
    if device is not None and reason != "resumable":
        device_due_at = device.schedule_restart(
            worker.now, run.max_restarts, reached=worker.reached, error=worker.output.summary
        )
        if run.enough_train or is_joined or device_due_at is None:
            return device_due_at
    due_at = history.window.schedule_restart(
        worker.now,
        run.max_restarts,
        took_part=bool(worker.reached) if run.enough_train else worker.has_trained,
        fleet_commits=run.commits,
        started_at=worker.started_at,
    )
    return None if due_at is None else max(due_at, device_due_at)


def _schedule_together(worker: WorkerExit, run: RunFacts, history: ExitHistory) -> float | None:
    """Count a failure once for all of a group's workers that ran at that time."""
    counted_at, due_at = history.joint_failures.get(worker.group, (-math.inf, None))
    if worker.started_at >= counted_at:
        # It can recur however far the others advance, so it always counts.
        due_at = history.window.schedule_restart(
            worker.now, run.max_restarts, took_part=False, fleet_commits=run.commits
        )
        history.joint_failures[worker.group] = worker.now, due_at
    return due_at


def _respond_to_attempt(worker: WorkerExit, run: RunFacts, history: ExitHistory) -> Response:
    """The script does not call shoal, so its exit codes have only their conventional meanings."""
    has_raised = worker.code > 0
    due_at = history.window.schedule_restart(
        worker.now, run.max_restarts, took_part=run.has_advanced, fleet_commits=run.commits
    )
    if run.has_advanced:
        history.startup_exceptions = 0
    if run.is_finished:
        text = "Another rank had finished, so the script is not restarted."
    elif not run.may_restart:
        text = f"The script is not restarted, because it may start at step 0. {HOW_TO_RESUME}"
    elif worker.code == USER_ERROR and not worker.has_trained:
        text = "That is the code of wrong arguments, so the script is not restarted."
    elif _cannot_start(run, history, has_raised=has_raised) and not run.is_max_restarts_given:
        text = f"The script has failed {MAX_STARTUP_EXCEPTIONS} times before its first step."
        if run.is_trainer:
            error = worker.output.last_line.rpartition("\n")[2]
            text = (
                f"The script has failed {MAX_STARTUP_EXCEPTIONS} times without saving a new step."
            )
            text += f" Its last error was: {error}" if error else ""
    elif due_at is None:
        text = f"The script has failed more often than --max-restarts {run.max_restarts} allows."
    else:
        return Response(Action.REPLACE, due_at=due_at)
    if worker.code == USER_ERROR:
        return Response(Action.STOP, USER_ERROR, f"{worker.output.last_line}\n{text}".strip())
    return Response(Action.STOP, FAILURE if has_raised or not run.may_restart else RESUMABLE, text)
