"""Whether and when a dead worker is replaced: bounded, with back-off. Pure, without a clock."""

from __future__ import annotations

import builtins
import signal
from dataclasses import dataclass

from shoal.launcher.registry import WorkerRecord
from shoal.launcher.worker_main import DIVERGED, RESUMABLE

FIRST_DELAY_SECONDS = 0.5
LONGEST_DELAY_SECONDS = 30.0
# Exceptions before anything was ever committed are the script's: so many and no more are tried.
EARLY_EXCEPTIONS = 3
FEW_STEPS = 10
# What a machine, a disk or a network may do once, and not again.
_PASSING = (OSError, MemoryError)


class RestartPolicy:
    """Counts deaths that nothing excuses and says when the next worker may start.

    A death is excused, and the worker replaced at once, when the worker had taken part and the fleet
    has come further since the death before: a machine that loses workers now and then may go on for
    ever. All others count: the n-th within the window waits 0.5 s x 2^(n-2), at most 30 s.

    Args:
        max_restarts: deaths within the window that are still replaced.
        window_seconds: length of the window.
    """

    def __init__(self, max_restarts: int, window_seconds: float) -> None:
        self._max_restarts, self._window_seconds = max_restarts, window_seconds
        self._counted: list[float] = []
        self._best_at_death = -1.0
        self._exceptions = 0

    def died(self, now: float, *, took_part: bool, fleet_commits: float) -> float | None:
        """Record a death; the time from which on its replacement may start, None for never.

        Args:
            now: monotonic seconds.
            took_part: whether the worker had committed anything.
            fleet_commits: the most commits any worker has reported so far.
        """
        advanced = fleet_commits > self._best_at_death
        self._best_at_death = max(self._best_at_death, fleet_commits)
        if took_part and advanced:
            return now if self._max_restarts > 0 else None
        self._counted = [t for t in self._counted if now - t < self._window_seconds] + [now]
        count = len(self._counted)
        if count > self._max_restarts:
            return None
        if count == 1:
            return now
        return now + min(LONGEST_DELAY_SECONDS, FIRST_DELAY_SECONDS * 2.0 ** (count - 2))

    def is_hopeless(self, *, by_exception: bool, ever_committed: bool) -> bool:
        """Record how a worker died; whether the script itself must be broken."""
        if ever_committed:
            return False
        self._exceptions += by_exception
        return self._exceptions >= EARLY_EXCEPTIONS


class RepeatedErrorDetector:
    """Finds the script's own mistakes: an exception that came before, and nothing was gained in between.

    Only Python's own exceptions count, less those that a machine, a disk or a network may cause.
    """

    def __init__(self) -> None:
        self._seen: dict[str, float] = {}

    def is_again(self, error: str, *, samples: float, step: float) -> bool:
        """Record an exception that ended a worker; whether another worker had ended by it.

        Args:
            error: the last line of its traceback.
            samples: how far the fleet has come.
            step: samples of a step; a few more of them are no progress, for workers begin at other moments.
        """
        kind = getattr(builtins, error.partition(":")[0], None)
        if not (isinstance(kind, type) and issubclass(kind, Exception)) or issubclass(
            kind, _PASSING
        ):
            return False
        before = self._seen.get(error)
        self._seen[error] = samples
        return before is not None and samples <= before + FEW_STEPS * step


"""What a worker's end means for the run. Pure: a status, and what was known of the worker."""


SUCCESS, FAILURE, USER_ERROR = 0, 1, 2
# A second interrupt ends a run at once, as it ends any other command.
INTERRUPTED = 128 + signal.SIGINT
# Signals a process raises by failing itself; any other came from outside.
_OWN_SIGNALS = frozenset(
    {signal.SIGABRT, signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGTRAP}
)


@dataclass(frozen=True, kw_only=True)
class ExitDecision:
    """How a worker ended and what follows.

    Args:
        reason: one of ``finished left script hang stopped user-error diverged resumable killed crash``.
        replace: whether a new worker should take its place.
        stop_code: the run stops with this exit status; None when it goes on.
    """

    reason: str
    replace: bool = False
    stop_code: int | None = None

    @property
    def is_crash(self) -> bool:
        """It failed by itself: nobody killed it and nobody asked it to leave."""
        return self.reason == "crash"


def classify_exit(
    member: WorkerRecord,
    code: int,
    *,
    stopping: bool,
    others_train: bool,
    group_trains: bool = False,
) -> ExitDecision:
    """What the end of a worker means.

    Args:
        member: what was known of it.
        code: exit status, negative for the signal that ended it.
        stopping: whether the whole run is being stopped.
        others_train: whether another worker that has trained is alive. Then a worker that never took
            part cannot end the run: neither by its mistake (other versions, another model) nor by
            having waited too long.
        group_trains: whether a worker of another group that has trained is alive. A loss that is not
            finite is then this group's alone, which begins again with the others' weights.
    """
    if member.killed == "hang":
        return ExitDecision(reason="hang", replace=not stopping)
    if member.killed is not None:
        return ExitDecision(reason=member.killed)
    if code == DIVERGED and group_trains:
        return ExitDecision(reason="diverged", replace=not stopping)
    if code == DIVERGED:
        return ExitDecision(reason="diverged", stop_code=FAILURE)
    newcomer = others_train and member.commits <= 0
    if stopping and code != USER_ERROR:
        return ExitDecision(
            reason="stopped" if code in (SUCCESS, RESUMABLE, -signal.SIGTERM) else "crash"
        )
    if code == USER_ERROR:
        return ExitDecision(reason="user-error", stop_code=None if newcomer else USER_ERROR)
    if code == SUCCESS:
        return ExitDecision(reason="finished" if member.leave is None else "left")
    if member.leave is not None and code in (RESUMABLE, -signal.SIGTERM):
        return ExitDecision(reason="left")
    if code == RESUMABLE:
        return ExitDecision(
            reason="resumable", replace=newcomer, stop_code=None if newcomer else RESUMABLE
        )
    if code < 0 and -code not in _OWN_SIGNALS:
        # Killed from outside. One that was leaving anyway is not missed.
        return ExitDecision(reason="killed", replace=member.leave is None)
    return ExitDecision(reason="crash", replace=member.leave is None)


class SurvivorFailureTracker:
    """Finds the ends that an elastic run must not have: of workers that nobody meant to end.

    Counted is every worker that had trained and then failed, or gave up, by itself. Not counted are
    those that a script, a resize or a stop meant, those killed from outside, those that hung (but
    their victims, should the watchdog take one for hung), and those that ended by agreement with all
    others: a non-finite loss, a user's mistake.
    """

    def __init__(self) -> None:
        self._stalled_at: float | None = None

    def hung(self, fleet_commits: float) -> bool:
        """A worker is killed for hanging; whether it is a victim rather than the one that hangs.

        Of several that are killed without a commit of the fleet in between at most one hung.

        Args:
            fleet_commits: the most commits that any worker has reported.
        """
        again = self._stalled_at == fleet_commits
        self._stalled_at = fleet_commits
        return again

    def counts(self, member: WorkerRecord, reason: str) -> bool:
        """Whether the end of ``member`` counts; ``member.code`` is its exit status."""
        if member.commits <= 0 or member.leave is not None:
            return False
        if reason == "elsewhere":
            code = member.code or SUCCESS
            by_itself = code not in (SUCCESS, USER_ERROR, DIVERGED) and (
                code > 0 or -code in _OWN_SIGNALS
            )
            return by_itself and member.killed is None
        return reason in ("crash", "resumable") or (reason == "hang" and member.is_victim)
