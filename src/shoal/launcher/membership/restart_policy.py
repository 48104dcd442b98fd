"""Classify worker exits and decide whether and when to restart. No clocks or processes."""

from __future__ import annotations

import math
import re
import signal
from dataclasses import dataclass

from shoal._support.processes import SCHEDULER_SIGNALS
from shoal.errors import PlannedRestart
from shoal.launcher.membership.registry import WorkerRecord, get_number
from shoal.launcher.worker.worker_main import DIVERGED, RESUMABLE

FIRST_DELAY_SECONDS = 0.5
MAX_DELAY_SECONDS = 30.0
# This many exceptions before the first commit stop the run.
MAX_STARTUP_EXCEPTIONS = 3
MIN_PROGRESS_STEPS = 10

SUCCESS, FAILURE, USER_ERROR = 0, 1, 2
# The shell's convention for a command ended by Ctrl-C.
INTERRUPTED = 128 + signal.SIGINT
# Any other signal was sent from outside the process.
_CRASH_SIGNALS = frozenset(
    {signal.SIGABRT, signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGTRAP}
)


def is_planned_restart(code: int | None, replica_size: int) -> bool:
    """Return whether a healthy worker has ended because of another. Elsewhere that code is the script's."""
    return replica_size > 1 and code == PlannedRestart.exit_code


def compute_delay(failures: int) -> float:
    """Return the seconds before the restart that follows this many failures."""
    if failures == 1:
        return 0.0
    return min(MAX_DELAY_SECONDS, FIRST_DELAY_SECONDS * 2.0 ** min(failures - 2, 64))


def measure_progress(member: WorkerRecord) -> tuple[float, ...]:
    """Return a worker's fleet number and its first and last commits, or nothing if it did not train.

    A joiner inherits the fleet's counts. So it must have made a step of its own, or several if it has
    crashed or hung.
    """
    own_steps = get_number(member.row, "step", 0) - member.first_step
    is_suspect = member.killed == "hang" or _is_own_fault(member.code or 0)
    needed_steps = MIN_PROGRESS_STEPS if is_suspect else 1
    if member.commits <= 0 or own_steps < needed_steps:
        return ()
    return member.fleet, member.first_commits, member.commits


class RestartPolicy:
    """Limits restarts within a sliding window, with exponential backoff.

    A failure is not counted if the worker had trained and the fleet has advanced since the previous
    failure, so a run survives occasional failures indefinitely. The first counted failure in the
    window restarts immediately, and the n-th waits ``0.5 * 2**(n - 2)`` seconds, at most 30.
    Trained workers that fail together count once. A failure leaves the window only if the fleet has
    advanced since, so a slow start-up cannot make the restarts endless.
    """

    def __init__(self, max_restarts: int, window_seconds: float = 300.0) -> None:
        self._max_restarts, self._window_seconds = max_restarts, window_seconds
        self._failures: list[tuple[float, float]] = []  # time and commits
        self._commits_at_last_failure = -1.0
        self._exceptions = 0
        self._last_failure: tuple[float, float | None] = (-math.inf, None)  # time, restart time

    def schedule_restart(
        self, now: float, *, took_part: bool, fleet_commits: float, started_at: float = math.inf
    ) -> float | None:
        """Record a failure and return when its replacement may start, or None for never.

        Args:
            took_part: Whether the worker had committed anything.
            fleet_commits: The highest commit count that any worker has reported.
            started_at: When the worker started.
        """
        advanced = fleet_commits > self._commits_at_last_failure
        self._commits_at_last_failure = max(self._commits_at_last_failure, fleet_commits)
        failed_at, due = self._last_failure
        if took_part and advanced:
            due = now if self._max_restarts > 0 else None
        elif took_part and started_at < failed_at:
            return None if due is None else max(now, due)
        else:
            due = self._count_failure(now)
        self._last_failure = now, due
        return due

    def _count_failure(self, now: float) -> float | None:
        commits = self._commits_at_last_failure
        self._failures = [
            (time, before)
            for time, before in [*self._failures, (now, commits)]
            if now - time < self._window_seconds or before == commits
        ]
        count = len(self._failures)
        if count > self._max_restarts:
            return None
        return now + compute_delay(count)

    def record_startup_failure(self, *, by_exception: bool, ever_committed: bool) -> bool:
        """Record a failure and return whether the script keeps raising before its first step."""
        if ever_committed:
            return False
        self._exceptions += by_exception
        return self._exceptions >= MAX_STARTUP_EXCEPTIONS


class RepeatedErrorDetector:
    """Detects script bugs: an exception that a replacement raises again, with no progress in between."""

    def __init__(self) -> None:
        self._seen: dict[str, tuple[float, float]] = {}  # samples and time, by exception

    def record(
        self, traceback: str, *, samples: float, step: float, started_at: float, now: float
    ) -> bool:
        """Record a worker's exception and return whether it repeats an earlier one.

        Args:
            traceback: Or the last output of a worker that exited without one.
            samples: The fleet's sample count.
            step: Samples per step. A few steps are not progress, because workers start at different
                times.
            started_at: When the worker started. Workers that fail together count as one attempt.
        """
        key = identify_error(traceback)
        before, failed_at = self._seen.get(key, (-math.inf, now))
        if samples > before + MIN_PROGRESS_STEPS * step:
            self._seen[key] = (samples, now)
            return False
        return started_at >= failed_at


def identify_error(traceback: str) -> str:
    """Return an exception's place and class. Its message may hold sizes or paths that vary.

    Example:
        >>> identify_error('  File "a.py", line 3, in f\\n    g()\\nOSError: 12 bytes\\nfree')
        'File "a.py", line 3, in f OSError'
    """
    found = re.findall(r'^  (File ".*)\n(?: .*\n)*([\w.]+)', traceback, re.MULTILINE)
    return " ".join(found[-1]) if found else re.sub(r"\d+", "", traceback.rpartition("\n")[2])


@dataclass(frozen=True, kw_only=True)
class ExitDecision:
    """Why a worker exited and what to do about it.

    Attributes:
        reason: Stored in the ``worker_exited`` event.
        replace: Whether to start a replacement.
        stop_code: Exit code with which to stop the run, or None to continue.
    """

    reason: str
    replace: bool = False
    stop_code: int | None = None

    @property
    def is_crash(self) -> bool:
        return self.reason == "crash"


def classify_exit(
    member: WorkerRecord,
    code: int,
    *,
    stopping: bool,
    others_train: bool,
    group_trains: bool = False,
    spans_nodes: bool = False,
) -> ExitDecision:
    """Decide what a worker's exit means for the run.

    Args:
        code: Exit code, or the negated signal number.
        stopping: Whether the whole run is stopping.
        others_train: Whether another trained worker is alive. If so, a worker that never trained
            cannot stop the run with a usage error or a timeout.
        group_trains: Whether another group is training. If so, a diverged group restarts from that
            group's weights.
        spans_nodes: Whether the workers are on several nodes, so that one can be cut off alone.
    """
    if member.killed == "hang":
        return ExitDecision(reason="hang", replace=not stopping)
    if member.killed is not None:
        return ExitDecision(reason=member.killed)
    if code == DIVERGED and group_trains:
        return ExitDecision(reason="diverged", replace=not stopping)
    if code == DIVERGED:
        return ExitDecision(reason="diverged", stop_code=FAILURE)
    is_joiner = others_train and member.commits <= 0
    if stopping and code != USER_ERROR:
        has_obeyed = code in (SUCCESS, RESUMABLE) or -code in SCHEDULER_SIGNALS
        return ExitDecision(reason="stopped" if has_obeyed else "crash")
    if code == USER_ERROR:
        return ExitDecision(reason="user-error", stop_code=None if is_joiner else USER_ERROR)
    if code == SUCCESS:
        return ExitDecision(reason="finished" if member.leave_requested_at is None else "left")
    if member.leave_requested_at is not None and code in (RESUMABLE, -signal.SIGTERM):
        return ExitDecision(reason="left")
    if code == RESUMABLE:
        replace = is_joiner or (spans_nodes and others_train)
        return ExitDecision(
            reason="resumable", replace=replace, stop_code=None if replace else RESUMABLE
        )
    reason = "crash" if _is_own_fault(code) else "killed"
    return ExitDecision(reason=reason, replace=member.leave_requested_at is None)


def _is_own_fault(code: int) -> bool:
    return code > 0 or -code in _CRASH_SIGNALS


class SurvivorFailureTracker:
    """Identifies the exits that the summary counts as ``restarts_of_survivors``.

    These are trained workers that crashed, timed out, or were killed as hung while waiting for
    another worker. Requested exits, external kills, real hangs, divergence and usage errors do not
    count.
    """

    def __init__(self) -> None:
        self._stalled_at: float | None = None

    def record_hang(self, fleet_commits: float) -> bool:
        """Record a hang and return whether another worker was already killed in the same stall."""
        again = self._stalled_at == fleet_commits
        self._stalled_at = fleet_commits
        return again

    def counts(self, member: WorkerRecord, reason: str) -> bool:
        if member.commits <= 0 or member.leave_requested_at is not None:
            return False
        if reason == "elsewhere":
            code = member.code or SUCCESS
            crashed = code not in (USER_ERROR, DIVERGED) and _is_own_fault(code)
            return crashed and member.killed is None
        return reason in ("crash", "resumable") or (reason == "hang" and member.is_victim)
