"""How a run comes to its end: with which status, by when, and whether in order."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterable

from shoal.launcher.config import LaunchConfig
from shoal.launcher.outputs import RunOutputs
from shoal.launcher.processes import last_line, last_traceback
from shoal.launcher.registry import WorkerRecord, WorkerRegistry, get_number
from shoal.launcher.restart_policy import (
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
)
from shoal.launcher.worker_main import DIVERGED


class RunShutdown:
    """The end of one run.

    A run that was asked to stop exits with 75, "stopped in order, can be resumed", also when some worker
    had to be killed for being late, as long as another one left in order: the last of those has written
    a checkpoint. When none did, the run was cut short: the status is 130 after a second interrupt, which
    kills at once, and 1 after the time for leaving in order was over.

    Attributes:
        exit_code: of the run; None until something has decided it.
        message: what is printed last, on standard error.
    """

    def __init__(self) -> None:
        self.exit_code: int | None = None
        self.message = ""
        self._kill_at: float | None = None
        self._begun_at: float | None = None
        self._cut_short: int | None = None

    def begin(self, code: int, seconds: float) -> None:
        """Workers are asked to leave now and have ``seconds`` for it; the first code stands."""
        now = time.monotonic()
        if self.exit_code is None:
            self.exit_code = code
        self._begun_at = self._begun_at or now
        self._kill_at = min(self._kill_at or float("inf"), now + seconds)

    def fail(self, code: int, message: str, *, already_stopping: bool) -> bool:
        """Something has failed; whether it is what the run is to end with (the first failure is)."""
        if already_stopping and self.exit_code not in (None, RESUMABLE):
            return False
        if self.exit_code in (None, RESUMABLE) or code == USER_ERROR:
            self.exit_code, self.message = code, message
        return True

    def interrupt(self) -> None:
        """A second interrupt: nobody waits for an orderly leave any more."""
        self._kill_at, self._cut_short = 0.0, INTERRUPTED

    def is_overdue(self, now: float) -> bool:
        """Whether whoever is still there is to be killed."""
        return self._kill_at is not None and now >= self._kill_at

    def killed(self) -> None:
        """A worker was killed because it did not leave in time."""
        self._cut_short = self._cut_short or FAILURE

    def settle(self, members: Iterable[WorkerRecord]) -> int:
        """The exit status, once all workers have ended."""
        code = SUCCESS if self.exit_code is None else self.exit_code
        if code != RESUMABLE or self._cut_short is None:
            return code
        since = self._begun_at or 0.0
        if any(m.code == RESUMABLE and m.ended is not None and m.ended >= since for m in members):
            return code
        self.message = self.message or (
            "workers were killed before they had left in order; --resume goes on from the last "
            "checkpoint"
        )
        return self._cut_short


"""What follows a worker's end: its row, a replacement, or the end of the run."""


# After a failure the others have so long to end by themselves.
FAILURE_DRAIN_SECONDS = 10.0


class ExitHandler:
    """Decides over replacements and over the run, and carries it out on the roster.

    Args:
        settings: of the run.
        roster: who is there.
        out: takes the event rows, and has the workers' logs.
        end: how the run comes to its end.
    """

    def __init__(
        self, settings: LaunchConfig, roster: WorkerRegistry, out: RunOutputs, end: RunShutdown
    ) -> None:
        self._settings, self._roster, self._out, self._end = settings, roster, out, end
        self._survivors = SurvivorFailureTracker()
        self._replacements = RestartPolicy(settings.max_restarts, settings.restart_window_seconds)
        self._mistakes = RepeatedErrorDetector()
        self._owed: list[float] = []  # when replacements may start
        self._best_commits = -1.0
        # Of each group's last divergence: the newest worker there was, and when replacements may start.
        self._diverged: dict[int | None, tuple[int, float | None]] = {}
        self._succeeded = 0
        self._writers: set[str] = set()

    def owed(self, now: float) -> int:
        """How many replacements are still to wait; none of a run that ends."""
        if self._roster.stopping or self._roster.finishing:
            self._owed.clear()
        self._owed = [due for due in self._owed if due > now]
        return len(self._owed)

    def stop(self, code: int, seconds: float) -> None:
        """Ask everybody to leave; whoever is there after ``seconds`` is killed."""
        self._end.begin(code, seconds)
        self._owed.clear()
        self._roster.stop()

    def fail(self, code: int, message: str) -> None:
        """End the run with this status and message, unless it has failed already."""
        if not self._end.fail(code, message, already_stopping=self._roster.stopping):
            return
        seconds = self._settings.drain_seconds if code == RESUMABLE else FAILURE_DRAIN_SECONDS
        self.stop(code, min(seconds, self._settings.drain_seconds))

    def finished(self, name: str) -> None:
        """This worker says that the training is over; it writes the last checkpoint and the final model."""
        self._writers.add(name)

    def hung(self, member: WorkerRecord) -> None:
        """A worker is killed for hanging."""
        commits = max(m.commits for m in self._roster.members())
        member.killed = "hang"
        member.is_victim = self._survivors.hung(commits)
        self._roster.touch()

    def ended(self, member: WorkerRecord, code: int, now: float) -> None:
        """A worker of this machine has ended."""
        roster, log = self._roster, self._out.log(member.name)
        stopping = roster.stopping
        others_train = any(m.commits > 0 and m.killed is None for m in roster.alive())
        ending = classify_exit(
            member,
            code,
            stopping=stopping,
            others_train=others_train,
            group_trains=roster.another_group_trains(member),
        )
        is_reason = ending.stop_code is not None or ending.reason == "user-error"
        # A run that has failed ends with one line; what others say as it sends them away is not another one.
        self._out.ended(member.name, last_is_shown=is_reason or bool(self._end.message))
        # What a signal ended has said nothing about it.
        error = last_line(log) if ending.is_crash and code > 0 else ""
        self.record(member, ending.reason, error=error)
        self._succeeded += code == SUCCESS
        if ending.reason == "finished":
            roster.grow(-1)
        if ending.stop_code is not None:
            self.fail(ending.stop_code, last_line(log))
        elif roster.finishing and ending.reason in ("crash", "killed", "hang"):
            self._fail_after_finish(member, ending)
        elif ending.replace and not stopping:
            is_known = self._is_mistake(member, error)
            self._replace(member, ending, now, is_hopeless=is_known and not others_train)
        elif ending.reason == "user-error":
            roster.grow(-1)
            self._out.record("note", text=f"{member.name} is not replaced: {last_line(log)}")

    def unstarted(self, member: WorkerRecord, error: OSError, now: float) -> None:
        """A worker could not be started: like a death that nothing excuses."""
        text = f"{member.name} could not be started: {error.strerror or error}"
        self._out.record("note", text=text)
        self._replace(member, ExitDecision(reason="unstarted", replace=True), now, text)

    def ended_elsewhere(self, member: WorkerRecord, *, alone: bool) -> None:
        """A worker of another machine has ended; ``alone`` says that this one has no workers."""
        if member.code != DIVERGED:
            self.record(member, "elsewhere")
            return
        self.record(member, "diverged")
        if self._roster.another_group_trains(member):
            return
        if alone or member.group is not None:  # else a worker here says the same, and where
            self.fail(
                FAILURE, f"{member.name} on {member.host}: a non-finite loss; see its log there"
            )

    def record(self, member: WorkerRecord, reason: str, *, error: str = "") -> None:
        """Write the row of a worker's end; ``error`` is what its own failure said."""
        fields: dict[str, object] = {"host": member.host} if member.host else {}
        if error:
            fields["error"] = error
        fields.update(member.group_field)
        if member.code is not None and member.code < 0:
            fields["signal"] = signal.Signals(-member.code).name
        in_training = not self._roster.stopping and not self._roster.finishing
        if in_training and self._survivors.counts(member, reason):
            fields["survivor"] = True
        self._out.record(
            "worker_exited",
            worker=member.name,
            pid=member.pid,
            code=member.code,
            reason=reason,
            **fields,
        )

    def _fail_after_finish(self, member: WorkerRecord, ending: ExitDecision) -> None:
        """The training was over, but what comes after it in the user's script failed."""
        self._roster.grow(-1)
        if self._end.exit_code is not None:
            return
        if ending.is_crash:
            message = last_traceback(self._out.log(member.name))
        elif member.name in self._writers or not self._succeeded:
            how = "hung" if ending.reason == "hang" else "was killed"
            message = (
                f"{member.name} {how} after the training had ended, before its script had; the last "
                "checkpoint, the final model or what the script writes may be missing; --resume makes up for it"
            )
        else:
            return
        self._end.fail(FAILURE, message, already_stopping=False)

    def _is_mistake(self, member: WorkerRecord, error: str) -> bool:
        samples = max(get_number(m.row, "samples", 0) for m in self._roster.members())
        step = get_number(member.row, "global_batch", 1)
        return self._mistakes.is_again(error, samples=samples, step=step)

    def _due(self, member: WorkerRecord, ending: ExitDecision, now: float) -> float | None:
        """When a worker's replacement may start; None for never."""
        if ending.reason != "diverged":
            return self._replacements.died(
                now, took_part=member.commits > 0, fleet_commits=self._best_commits
            )
        newest, due = self._diverged.get(member.group, (-1, None))
        if member.index > newest:  # else its group diverged as one, and is counted already
            # A loss may be as bad again the next time, however far other groups come: that always counts.
            due = self._replacements.died(now, took_part=False, fleet_commits=self._best_commits)
            newest = max(m.index for m in self._roster.members())
            self._diverged[member.group] = (newest, due)
        return due

    def _replace(
        self,
        member: WorkerRecord,
        ending: ExitDecision,
        now: float,
        why: str = "",
        *,
        is_hopeless: bool = False,
    ) -> None:
        roster, settings = self._roster, self._settings
        hopeless = is_hopeless or self._replacements.is_hopeless(
            by_exception=ending.is_crash, ever_committed=roster.ever_committed
        )
        self._best_commits = max([self._best_commits, *(m.commits for m in roster.members())])
        due = self._due(member, ending, now)
        if due is not None and not hopeless:
            self._owed.append(due)
            self._out.record("respawn", worker=member.name, delay_seconds=due - now)
            return
        roster.grow(-1)
        left = len(roster.staying())
        if not hopeless and roster.ever_committed and left >= settings.minimum:
            self._out.record(
                "note", text=f"{member.name} is not replaced: too many deaths (--max-restarts)"
            )
        elif ending.is_crash:
            self.fail(FAILURE, last_traceback(self._out.log(member.name)))
        elif ending.reason == "diverged":
            self.fail(FAILURE, last_line(self._out.log(member.name)))
        else:
            self.fail(
                RESUMABLE if roster.ever_committed else FAILURE,
                why
                or f"workers were killed more often than --max-restarts {settings.max_restarts} allows",
            )
