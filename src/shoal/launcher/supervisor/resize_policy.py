"""The pure rules of a resize in restart mode: which size is used, and what follows if it fails."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction

from shoal.launcher.membership.records import WorkerRecord
from shoal.launcher.outputs.display import count_workers
from shoal.launcher.size_placeholders import HOW_TO_HOLD_BATCH


def choose_size(available: int, minimum: int, allowed: Sequence[int] | None) -> int | None:
    """Return the largest allowed size that the workers can fill, or None if there is none.

    Below ``minimum``, the ranks start at that size and wait for the others, as under torchrun.

    Example:
        >>> choose_size(5, 1, [1, 2, 4, 8]), choose_size(1, 2, None), choose_size(3, 1, [4])
        (4, 2, None)
    """
    most = max(available, minimum)
    if allowed is None:
        return most
    return max((size for size in allowed if minimum <= size <= most), default=None)


@dataclass(frozen=True, kw_only=True)
class Trial:
    """A new size, until the script has written a checkpoint at it.

    Attributes:
        old_size: The last size at which the script has taken a step.
        added_local: By how many workers the resize has changed this machine's target.
        failures: The attempts at ``size`` that have failed so far.
    """

    size: int
    old_size: int
    added_local: int = 0
    failures: int = 0


class Ending(enum.Enum):
    """How an attempt at a new size has gone wrong."""

    FINISHED_WITHOUT_STEP = enum.auto()
    """The script took its checkpoint for the end of training."""
    FAILED_WITHOUT_STEP = enum.auto()
    FAILED_AFTER_STEP = enum.auto()


class Verdict(enum.Enum):
    """What follows such an attempt."""

    RETURN = enum.auto()
    """Restart at the old size."""
    RETRY = enum.auto()
    """Try the new size once more. The machine that is gone may have left a checkpoint incomplete."""
    STOP = enum.auto()
    """Stop the run resumably."""
    ORDINARY_FAILURE = enum.auto()
    """Nothing points to the size, so ``--max-restarts`` decides."""


def may_be_caused_by_size(ending: Ending, culprit: WorkerRecord | None) -> bool:
    """A lost machine says nothing about the size, and neither does a kill or a hang during training."""
    if ending is Ending.FAILED_AFTER_STEP:
        return culprit is not None and (culprit.code or 0) > 0
    return culprit is None or not culprit.host or culprit.will_return


def judge_trial(trial: Trial, ending: Ending, *, can_return: bool) -> Verdict:
    if ending is Ending.FAILED_AFTER_STEP:
        return Verdict.RETURN if can_return and trial.failures else Verdict.ORDINARY_FAILURE
    if can_return:
        return Verdict.RETURN
    if ending is Ending.FAILED_WITHOUT_STEP and not trial.failures:
        return Verdict.RETRY
    return Verdict.STOP


def describe_batch_change(old_size: int, size: int, *, schedule_counts_workers: bool) -> str:
    """Say what another size can do to a script that has no ``{accumulation}``. Its batch is unknown."""
    change = (
        "shoal does not know the script's batch. If the script divides a total among its ranks, its steps "
        f"stay the same. If it has a batch per worker, the global batch becomes {Fraction(size, old_size)} "
        "times what it was, and the learning rate is not adjusted. An epoch or a data position that it "
        "computes from its count of steps then moves, so it may skip or repeat samples, or end early."
    )
    if schedule_counts_workers:
        return (
            f"{change} Such a script needs a fixed size, as with --workers {old_size}:{old_size}."
        )
    return (
        f"{change} A schedule in steps then ends too early or too late. For a batch per worker, "
        f"{HOW_TO_HOLD_BATCH}. A script that saves each rank's share of the data needs a fixed size."
    )


def describe_verdict(trial: Trial, ending: Ending, verdict: Verdict) -> str:
    outcome = {
        Ending.FINISHED_WITHOUT_STEP: "ended without taking a step",
        Ending.FAILED_WITHOUT_STEP: "failed before its first step",
        Ending.FAILED_AFTER_STEP: "failed again before it wrote a checkpoint",
    }[ending]
    cause = f"On {count_workers(trial.size)}, the script {outcome}."
    old = count_workers(trial.old_size)
    if verdict is Verdict.RETURN:
        return f"{cause} The run returns to {old}, and keeps that size until `shoal resize`."
    if verdict is Verdict.RETRY:
        return f"{cause} The run cannot return to {old}, so it tries once more."
    if verdict is Verdict.STOP:
        return f"{cause} It has trained on {old}, so resume it with that many."
    return ""
