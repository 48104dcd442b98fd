"""Exit codes, and the counts of failures from which ``exit_decision`` decides. No clocks or processes."""

from __future__ import annotations

import math
import re
import signal
from collections.abc import Sequence
from dataclasses import dataclass

from shoal.errors import PlannedRestart, ResumableStop
from shoal.launcher.membership.records import WorkerRecord, get_number
from shoal.launcher.worker.worker_main import DIVERGED

FIRST_DELAY_SECONDS = 0.5
MAX_DELAY_SECONDS = 30.0
WINDOW_SECONDS = 300.0
MIN_PROGRESS_STEPS = 10

SUCCESS, FAILURE, USER_ERROR = 0, 1, 2
RESUMABLE = ResumableStop.exit_code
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
    is_suspect = member.killed == "hang" or is_own_fault(member.code or 0)
    needed_steps = MIN_PROGRESS_STEPS if is_suspect else 1
    if member.commits <= 0 or own_steps < needed_steps:
        return ()
    return member.fleet, member.first_commits, member.commits


class RestartWindow:
    """Limits restarts within a sliding window, with exponential backoff.

    A failure is not counted if the worker had trained and the fleet has advanced since the previous
    failure, so a run survives occasional failures indefinitely. The first counted failure in the
    window restarts immediately, and the n-th waits ``0.5 * 2**(n - 2)`` seconds, at most 30. A failure
    that is not counted resets that wait, but not the count.
    Trained workers that fail together count once. A failure leaves the window only if the fleet has
    advanced since, so a slow start-up cannot make the restarts endless.
    """

    def __init__(self) -> None:
        self._failures: list[tuple[float, float]] = []  # time and commits
        self._failures_in_a_row = 0
        self._commits_at_last_failure = -1.0
        self._last_failure: tuple[float, float | None] = (-math.inf, None)  # time, restart time

    def schedule_restart(
        self,
        now: float,
        max_restarts: int,
        *,
        took_part: bool,
        fleet_commits: float,
        started_at: float = math.inf,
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
            self._failures_in_a_row = 0
            due = now if max_restarts > 0 else None
        elif took_part and started_at < failed_at:
            return None if due is None else max(now, due)
        else:
            due = self._count_failure(now, max_restarts)
        self._last_failure = now, due
        return due

    def _count_failure(self, now: float, max_restarts: int) -> float | None:
        commits = self._commits_at_last_failure
        self._failures = [
            (time, before)
            for time, before in [*self._failures, (now, commits)]
            if now - time < WINDOW_SECONDS or before == commits
        ]
        self._failures_in_a_row += 1
        count = len(self._failures)
        if count > max_restarts:
            return None
        return now + compute_delay(min(count, self._failures_in_a_row))


@dataclass
class DeviceHistory:
    """The failures on one device. Only progress there clears them, not time: one hang takes minutes.

    Attributes:
        furthest, latest: The fleet number and the commits that its failed workers reached.
        ready_at: The end of its backoff.
        exclusion: Why it is set aside, or "".
    """

    failures: int = 0
    furthest: tuple[float, ...] = ()
    latest: tuple[float, ...] = ()
    ready_at: float = -math.inf
    exclusion: str = ""

    def schedule_restart(
        self, now: float, max_restarts: int, *, reached: Sequence[float], error: str
    ) -> float | None:
        """Record a worker's failure, and return when its replacement may start, or None for never."""
        if self.exclusion:
            return None
        if reached and self._record_progress(*reached):
            self.failures = 0
            return now if max_restarts else None
        self.failures += 1
        if self.failures <= max_restarts:
            self.ready_at = now + compute_delay(self.failures)
            return self.ready_at
        if max_restarts:  # A single failure says nothing about the device.
            self.exclusion = f"{self.failures} workers in a row failed on it. The last one: {error}"
        return None

    def _record_progress(self, fleet: float, first: float, last: float) -> bool:
        """Return whether a failed worker did more than repeat the steps of those before it.

        After a rollback, it is enough that it began where the previous one had failed. A crash that recurs
        at one step never does that, since each attempt begins at a checkpoint before it.
        """
        has_continued = first < last and (fleet, first) >= self.latest
        is_further = (fleet, last) > self.furthest
        self.latest = fleet, last
        self.furthest = max(self.furthest, self.latest)
        return has_continued or is_further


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


def is_own_fault(code: int) -> bool:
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
            crashed = code not in (USER_ERROR, DIVERGED) and is_own_fault(code)
            return crashed and member.killed is None
        return reason in ("crash", "resumable") or (reason == "hang" and member.is_victim)
