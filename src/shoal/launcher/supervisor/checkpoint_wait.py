"""Find the moment at which a resize in restart mode discards little, and count what it discards.

Times are Unix seconds, because those of the steps are compared with those of files.
"""

from __future__ import annotations

import bisect
import math
import os

from shoal.launcher.membership.mode import Attempt
from shoal.launcher.resume_arguments import CLOCK_SLACK_SECONDS, Checkpoint
from shoal.launcher.script_checkpoints import ScriptCheckpoints

# A resize discards this much training rather than wait. A restart itself takes about as long.
MAX_DISCARDED_SECONDS = 60.0
# A file that has not changed for this long is complete.
QUIET_SECONDS = 30.0
POLL_SECONDS = 0.5  # between searches for a checkpoint


def list_steps_after(attempt: Attempt, saved_at: float) -> list[tuple[int, float]]:
    """Return the number and time of each step that rank 0 has reported since a checkpoint."""
    steps = attempt.step_times
    return steps[bisect.bisect_right(steps, saved_at, key=lambda step: step[1]) :]


def is_recent(attempt: Attempt, saved_at: float) -> bool:
    """Return whether a restart from a checkpoint would discard little. One step always is little."""
    later = list_steps_after(attempt, saved_at)
    return not later or later[-1][1] - later[0][1] <= MAX_DISCARDED_SECONDS


def has_trained_on(attempt: Attempt, saved_at: float) -> bool:
    """Return whether the script has returned to training after a checkpoint, which is then complete."""
    later = list_steps_after(attempt, saved_at)
    # A file's time is coarse, so the step just before it may seem to follow it.
    return len(later) > 1 or any(at > saved_at + CLOCK_SLACK_SECONDS for _, at in later)


def count_unsaved(attempt: Attempt, checkpoint: Checkpoint | None) -> int | None:
    """Return how many of an attempt's reported steps a checkpoint lacks, or None if that is unknown."""
    if checkpoint is None:
        return attempt.steps or None
    if later := list_steps_after(attempt, checkpoint.modified_at):
        return attempt.steps - later[0][0] + 1
    return 0 if attempt.step_times else None


def describe_unsaved(attempt: Attempt, checkpoint: Checkpoint | None) -> str:
    """Say how many of an attempt's steps a checkpoint lacks. The last few may not have been reported."""
    steps = count_unsaved(attempt, checkpoint)
    if steps is None:
        return f"an unknown number of {'compiled ' * attempt.has_compiled_steps}steps"
    return f"about {steps:,} step{'' if steps == 1 else 's'}" if steps else "no step"


class CheckpointWait:
    """One resize's wait.

    Args:
        pattern: ``--resume-from``.

    Attributes:
        is_requested: The resize is that of ``shoal resize``, and not of a join.
        is_urgent: Any checkpoint will do.
        complete: The checkpoint that has ended the wait, if one has.
    """

    def __init__(self, pattern: str | None, checkpoints: ScriptCheckpoints) -> None:
        self.is_requested = False
        self.is_urgent = False
        self.complete: Checkpoint | None = None
        self._pattern = pattern
        self._checkpoints = checkpoints
        self._polled_at = -math.inf
        self._earliest: Checkpoint | None = None  # of those seen that are still recent

    def can_save_steps(self, attempt: Attempt) -> bool:
        """Return whether there is a reason to wait."""
        return (
            self._pattern is not None and attempt.has_stepped and not self._trusts_handler(attempt)
        )

    def _trusts_handler(self, attempt: Attempt) -> bool:
        """A script may save only on SIGTERM. Its handler may also save nothing, so a join still waits."""
        return self.is_requested and attempt.handles_sigterm

    def is_over(self, attempt: Attempt, now: float) -> bool:
        if not self.can_save_steps(attempt):
            return True
        if abs(now - self._polled_at) < POLL_SECONDS:
            return False
        self._polled_at = now
        newest = self._checkpoints.find_newest()
        if newest is None or self.is_urgent:
            return newest is not None
        if self._earliest is None or not is_recent(attempt, self._earliest.modified_at):
            self._earliest = newest
        if not is_recent(attempt, newest.modified_at):
            return False
        # A directory's time does not change while a file in it is written.
        shows_writes = os.path.isfile(newest.path) or not attempt.steps
        is_quiet = shows_writes and now - newest.modified_at > QUIET_SECONDS
        if is_quiet or has_trained_on(attempt, newest.modified_at):
            self.complete = newest
        elif has_trained_on(attempt, self._earliest.modified_at):
            # A script that saves at every step is never past its newest.
            self.complete = self._earliest
        return self.complete is not None

    def describe(self, attempt: Attempt) -> str:
        """Say when the ranks will restart, and what that discards."""
        if not attempt.has_stepped:
            return ""
        if self._trusts_handler(attempt):
            return "The ranks restart now. The script handles SIGTERM, and can save its steps then."
        if self._pattern is None:
            return (
                "The ranks restart now, which discards the steps since the script's last checkpoint. "
                "With --resume-from, shoal would wait for the next one."
            )
        newest = self._checkpoints.find_newest()
        if newest is None:
            return (
                f"The resize waits for a checkpoint. None of this run matches {self._pattern} yet."
            )
        unsaved = describe_unsaved(attempt, newest)
        if self.is_urgent or is_recent(attempt, newest.modified_at):
            return f"The ranks restart from {newest.path}, which so far discards {unsaved}."
        return (
            "The resize waits for the script's next checkpoint. With `shoal resize --now`, it would "
            f"discard {unsaved}."
        )
