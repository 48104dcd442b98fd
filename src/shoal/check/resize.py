"""The resize scenario of ``shoal check``: its launches, and what its outcome means.

The run has the script's own batch policy, or that of the command line, and whole epochs:

1. It starts on two workers, and one leaves. The other trains through an epoch's end, and on to shortly
   before the run's end. :mod:`shoal.check.fast_forward` skips most steps on the way.
2. It is resumed on one worker, whose set-up therefore sees another size than the checkpoint's.
3. A second worker joins, beyond that size. Both train to the end.

Its steps differ from those of any other run, so it is checked for errors and warnings only.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path

from shoal.check import causes
from shoal.check.across_sizes import HELD_POLICIES
from shoal.check.comparison import Difference
from shoal.check.scenarios import CheckPlan, Launch, Outcome, count_run_steps
from shoal.check.trace import Instructions, Row, read_trace
from shoal.distributed.control.event_script import ScriptedEvent
from shoal.distributed.control.overrides import RunOverrides
from shoal.launcher.config import LaunchConfig

LEAVE_STEP = 2
RESERVED_STEPS = 12
"""What the first launch leaves for the resume and the join, in steps of one worker."""

STALE_LENGTH = "shoal.fleet.overrides.epoch_length"
SCHEDULE_LENGTH = "shoal.fleet.overrides.scheduler_length"
MISSING_WORKERS = "shoal.fleet.default_group.peers"
WARNING_SOURCES = {
    "shoal.fleet.checks.batch_change": None,
    "shoal.fleet.checks.rate_from_size": None,
    "shoal.fleet.default_group.stored_values": None,
    STALE_LENGTH: None,
    SCHEDULE_LENGTH: None,
    MISSING_WORKERS: "warn_about_missing",
    "shoal.fleet.updates": None,
}
"""The loggers that warn about a resize, each with the function that does so if it has other warnings too."""


def fit_to_two_workers(overrides: RunOverrides, setup: Row) -> RunOverrides:
    """Return the options for a start on two workers that correspond to the user's.

    A DDP script's ``len(loader)`` is true if each worker starts with one local batch. So for such a script
    a held batch of k local batches stands for a start on k workers, and two workers get two.
    """
    batch, local = overrides.global_batch, setup["local_batch"]
    is_split = setup["batch_policy"] == "split" and overrides.batch_policy is not None
    if is_split:
        batch = setup["global_batch"]
    if batch is None or batch % local or overrides.batch_growth or not setup["follows_start_size"]:
        return overrides
    return hold_batch(overrides, 2 * setup["replica_size"] * local, is_split=is_split)


def hold_batch(overrides: RunOverrides, samples: int, *, is_split: bool) -> RunOverrides:
    """Return the options with a split or a constant global batch in place of their own policy."""
    if is_split:
        return replace(
            overrides, global_batch=None, batch_growth=None, batch_policy=f"split:{samples}"
        )
    return replace(overrides, global_batch=samples, batch_growth=None, batch_policy=None)


def find_obstacle(setup: Row) -> str:
    """Return why the resize scenario cannot be run, if it cannot."""
    if setup["sync_rule"]:
        return f"{setup['sync_rule']} divides whole epochs in advance"
    if setup["batch_policy"] == "growing":
        return "a growing batch chooses its own number of workers"
    return ""


def find_skip_obstacle(setup: Row) -> str:
    """Return why the run's position cannot be moved ahead, if it cannot."""
    if setup["has_adapter"]:
        return "the loop counts its steps itself, as an Accelerator does"
    if setup["is_stream"]:
        return "a stream would have to be read to its end"
    if setup["has_own_data"]:
        return "each worker reads data of its own"
    return ""


@dataclass(frozen=True, kw_only=True)
class ResizeScenario:
    """The scenario, or the same run at a fixed size.

    Attributes:
        config: with the user's options.
        plan: that of the other scenarios. Its short epochs take the place of skipping.
        changes_size: if False, the same steps are skipped on two workers, which shows whether an error
            is due to the resize.
    """

    config: LaunchConfig
    plan: CheckPlan
    skips_ahead: bool
    changes_size: bool = True

    @property
    def is_cut(self) -> bool:
        """Whether the epochs are shortened."""
        return not self.skips_ahead and self.plan.epoch_steps is not None

    def list_launches(self, directory: Path) -> Iterator[Launch]:
        """Yield each launch once the previous one has ended."""
        size = self.config.replica_size
        overrides = replace(self.config.overrides, keeps_warnings=True)
        common = Instructions(is_resize=True, skips_ahead=self.skips_ahead)
        if not self.skips_ahead:
            overrides = replace(overrides, epoch_steps=self.plan.epoch_steps)
            common = replace(common, total_samples=self.plan.total_samples)
        config = replace(self.config, start=2 * size, minimum=size, overrides=overrides)
        leave_step = LEAVE_STEP if self.changes_size else None
        yield Launch(config, replace(common, leave_step=leave_step, stop_step=self.plan.steps))

        last = Outcome(read_trace(directory), [], "").last_step
        common = replace(common, finish_step=last + RESERVED_STEPS + 1)
        if not self.changes_size:
            yield Launch(config, common)
            return
        join = ScriptedEvent(action="join", count=size, at_step=last)
        yield Launch(
            replace(config, start=size, events=(join,)),
            replace(common, join_step=last + 2, survivor=f"w{2 * size}", joiner=f"w{3 * size}"),
        )


def list_sizes(outcome: Outcome) -> list[int]:
    """Return the numbers of workers that trained, in order."""
    steps = sorted(outcome.steps, key=lambda row: row["step"])
    return [workers for workers, _ in groupby(row["workers"] for row in steps)]


def list_warnings(outcome: Outcome, *, omits_schedules: bool) -> list[str]:
    """Return the run's warnings about its size, each kind once.

    Args:
        omits_schedules: leave out those about a scheduler's length.
    """
    first_skip = min((row["step"] for row in outcome.of_kind("skip")), default=math.inf)
    texts: dict[tuple[str, str], str] = {}
    for row in sorted(outcome.of_kind("resize_warning"), key=lambda row: row["step"]):
        # After a skip, a scheduler's position is only an estimate.
        is_doubtful = omits_schedules or row["step"] >= first_skip
        if not (row["source"] == SCHEDULE_LENGTH and is_doubtful):
            texts.setdefault((row["source"], row["function"]), row["text"])
    return list(map(_qualify_batch, texts.values()))


def _qualify_batch(advice: str) -> str:
    """The user's run may start on more workers than the check's, and then has a larger batch to hold."""
    return re.sub(r"(--global-batch |split:)\d+", r"\g<0> (for a start on two workers)", advice)


def explain_error(error: Difference, outcome: Outcome, setup: Row) -> Difference:
    """Add the situation and the remedy to an error that the script has only at another size."""
    rows = [row for row in outcome.of_kind("error") if row["worker"] == error.worker]
    if not rows:
        return error
    size = setup["replica_size"]
    number = int(error.worker.removeprefix("w"))
    is_held = setup["batch_policy"] in HELD_POLICIES
    has_grown = number >= 3 * size or list_sizes(outcome)[1:] == [1, 2]
    if number < 2 * size:
        situation = "after a shrink from two workers to one"
    elif has_grown:
        situation = "after a resume on one worker and a growth to two"
    else:
        situation = "after a resume on one worker instead of two"
    error = replace(error, detail=f"{situation}: {error.detail}")
    if rows[0].get("is_refusal"):  # Its text has a remedy.
        has_other_order = number >= 2 * size and rows[0]["raised_in"].endswith("epoch_readers.py")
        return replace(error, cause=causes.SAMPLER_FOLLOWS_SIZE) if has_other_order else error
    sources = {row["source"] for row in outcome.of_kind("resize_warning")}
    cause = causes.explain_resize_error(
        rows[0].get("raised_in", ""),
        has_stale_length=STALE_LENGTH in sources,
        hold_option="" if is_held else setup["hold_option"],
    )
    return replace(error, cause=_qualify_batch(cause))


def list_gaps(outcome: Outcome, setup: Row, *, is_cut: bool, skip_obstacle: str) -> Sequence[str]:
    """Return what a resize without errors has not covered.

    Args:
        is_cut: whether the epochs were shortened.
        skip_obstacle: why no steps were skipped, if none could be.
    """
    gaps: list[str] = []
    sizes = list_sizes(outcome)
    if sizes != [2, 1, 2]:
        missing = "a growth beyond the starting size" if sizes[:2] == [2, 1] else "a shrink"
        gaps.append(f"{missing}, because training ended before that")
    has_ended = not outcome.of_kind("cut_short")
    if skip_obstacle and (is_cut or not has_ended):
        has_epoch_end = any(row["ends_epoch"] and row["workers"] == 1 for row in outcome.steps)
        has_epochs = setup["epoch_samples"] or setup["is_stream"]
        lacks_epoch_end = has_epochs and (is_cut or not has_epoch_end)
        ends = "a whole epoch and of the run" if lacks_epoch_end else "the run"
        gaps.append(f"the end of {ends} after a resize, because {skip_obstacle}")
    elif not has_ended and count_run_steps(setup) == math.inf:
        gaps.append("the end of the run after a resize, because shoal is not told its length")
    return gaps
