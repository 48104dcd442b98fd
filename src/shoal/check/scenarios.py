"""Choose the steps that ``shoal check`` runs, and run the script through one scenario."""

from __future__ import annotations

import contextlib
import io
import math
import shutil
import signal
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING

from shoal._support.journal import read
from shoal.check.comparison import ERROR, Difference
from shoal.check.file_changes import list_written, undo_changes
from shoal.check.trace import Instructions, Row, read_trace
from shoal.errors import ShoalError
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership.restart_policy import INTERRUPTED
from shoal.launcher.node import run_node
from shoal.launcher.worker.processes import STOP_SIGNALS

if TYPE_CHECKING:
    from shoal.check.left_files import LeftFiles

# An epoch of more than WHOLE_EPOCH_STEPS is cut to CUT_EPOCH_STEPS.
WHOLE_EPOCH_STEPS = 16
CUT_EPOCH_STEPS = 8
MIN_STEPS = 20
MAX_RULE_STEPS = 200


class CheckInterrupted(ShoalError):
    exit_code = INTERRUPTED


@dataclass(frozen=True, kw_only=True)
class CheckPlan:
    """The length and batch that all scenarios share. None keeps the script's value."""

    steps: int
    global_batch: int | None
    epoch_steps: int | None
    total_samples: int | None


def count_run_steps(setup: Row) -> float:
    """Return the steps of the real run on two workers, or infinity if they are not known."""
    batch = setup["global_batch"]
    per_epoch = math.ceil(setup["epoch_samples"] / batch) if setup["epoch_samples"] else math.inf
    return min(
        (setup["max_epochs"] or math.inf) * min(per_epoch, setup["limit_steps"] or math.inf),
        setup["max_steps"] or math.inf,
        (setup["max_samples"] or math.inf) / batch,
    )


def plan_check(setup: Row, steps: int | None, *, keeps_batch: bool = False) -> CheckPlan:
    """Plan at least ``steps`` steps, and by default two short epochs and the start of a third.

    Args:
        keeps_batch: plan for the script's own global batch on two workers.
    """
    if setup["sync_rule"]:
        # These rules divide whole epochs in advance, and let workers join only at a sync point.
        rounds = min(MAX_RULE_STEPS, 4 * (setup["sync_every"] or 0))
        length = steps or max(MIN_STEPS, rounds)
        return CheckPlan(steps=length, global_batch=None, epoch_steps=None, total_samples=None)
    # Addition is commutative, so two micro-batches give one and two workers the same bits.
    per_worker = setup["local_batch" if setup["batch_policy"] == "split" else "micro_batch"]
    batch = setup["global_batch"] if keeps_batch else 2 * per_worker * setup.get("replica_size", 1)
    samples = setup["epoch_samples"]
    per_epoch = math.ceil(samples / batch) if samples else math.inf
    per_epoch = min(per_epoch, setup["limit_steps"] or math.inf)
    cut = None
    has_boundary = setup["max_epochs"] != 1 and (setup["max_epochs"] or not setup["is_stream"])
    if has_boundary and per_epoch > max(WHOLE_EPOCH_STEPS, (steps or 0) // 2):
        cut = max(CUT_EPOCH_STEPS if samples else WHOLE_EPOCH_STEPS, (steps or 0) // 2 - 2)
        per_epoch = cut
    total = count_run_steps(setup) * setup["global_batch"]
    return CheckPlan(
        steps=steps or max(MIN_STEPS, int(2 * per_epoch + 4) if has_boundary else 0),
        global_batch=None if keeps_batch else batch,
        epoch_steps=cut,
        total_samples=int(total) if cut and total < math.inf else None,
    )


def choose_fault_steps(reference: Sequence[Row]) -> tuple[int, int]:
    """Return the last step of an epoch, and a step inside an epoch, if possible the second one."""
    last = reference[-1]["step"]
    ends = [a["step"] for a, b in pairwise(reference) if a.get("epoch") != b.get("epoch")]
    inside = [step for step in range(2, last - 3) if step not in ends]
    middle = next((step for step in inside if ends and step > ends[0]), max(1, last // 3))
    return ends[:2][-1] if ends else max(1, 2 * last // 3), middle


def choose_late_step(reference: Sequence[Row], after: int) -> int | None:
    """Return the latest step that does not end its epoch, if a stop after step ``after`` leaves one."""
    inside = [a["step"] for a, b in pairwise(reference) if a.get("epoch") == b.get("epoch")]
    return max((step for step in inside if step > after + 1), default=None)


@dataclass(frozen=True)
class Outcome:
    """The trace and the events of a scenario, the launcher's last words, and the script's files."""

    rows: list[Row]
    events: list[Row]
    message: str
    files: LeftFiles | None = None

    def of_kind(self, kind: str) -> list[Row]:
        return [row for row in (*self.rows, *self.events) if row["kind"] == kind]

    @property
    def steps(self) -> list[Row]:
        return [row for row in self.rows if row["kind"] == "step"]

    @property
    def last_step(self) -> int:
        return max((row["step"] for row in self.steps), default=0)

    @property
    def is_refused(self) -> bool:
        """Whether shoal refused something that a worker did or was given."""
        return any(row.get("is_refusal") for row in self.of_kind("error"))

    def find_error(
        self, *, is_kill_planned: bool = False, after_training: bool = False
    ) -> Difference | None:
        """Return the first failure, even if the run recovered from it.

        Args:
            after_training: also count one that follows the last step.
        """
        errors = [row for row in self.rows if row["kind"] == "error"]
        errors = [row for row in errors if after_training or not row["after_training"]]
        failures = [(row["worker"], row["text"]) for row in errors]
        failures += [
            (row["worker"], f"a checkpoint could not be written: {row.get('error')}")
            for row in self.of_kind("checkpoint_failed")
        ]
        failures += [
            (row["worker"], f"{row['worker']} ended with {row['signal']} ({row['reason']})")
            for row in self.of_kind("worker_exited")
            if row["reason"] in ("crash", "killed", "hang")
            and "signal" in row
            and not (is_kill_planned and row["worker"] == "w0")
        ]
        if not failures:
            return None
        worker, text = failures[0]
        passed = (*self.steps, *self.of_kind("skip"))
        own = [row["step"] for row in passed if row["worker"] == worker]
        step = 1 + max(own, default=self.last_step)
        return Difference(step=step, quantity=ERROR, worker=worker, detail=text or self.message)


@dataclass(frozen=True)
class Launch:
    """One start of a scenario's run."""

    config: LaunchConfig
    instructions: Instructions


def run_scenario(directory: Path, launches: Iterable[Launch], *, reads_files: bool) -> Outcome:
    """Start a run, and resume it with each further launch. Then undo the script's changes to files."""
    run_dir = directory / "run"
    originals = directory.parent / "originals"
    journal = run_dir / "events.jsonl"
    errors = io.StringIO()
    events: list[Row] = []
    try:
        for index, launch in enumerate(launches):
            launch.instructions.write(directory)
            with (directory / "launcher.log").open("a") as log, contextlib.redirect_stderr(errors):
                result = run_node(replace(launch.config, run_dir=run_dir, resume=index > 0), log)
            events = read(journal) if journal.exists() else []
            kinds = [row["kind"] for row in events]
            if result.was_signalled or "drain" in kinds:
                raise CheckInterrupted("The check was interrupted.")
            if kinds.count("stop_step") <= index:  # the script has ended or failed
                break
        rows = read_trace(directory)
        files = _read_files(run_dir, originals) if reads_files else None
    finally:
        shutil.rmtree(run_dir / "checkpoints", ignore_errors=True)
        undo_without_interruption(originals)
    return Outcome(rows, events, errors.getvalue().strip(), files)


def _read_files(run_dir: Path, originals: Path) -> LeftFiles:
    from shoal.check.left_files import read_left_files  # It imports torch.

    return read_left_files(list_written(originals), run_dir)


def undo_without_interruption(originals: Path) -> None:
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        undo_changes(originals)
    except OSError as error:
        raise ShoalError(
            f"Could not restore a file that the script changed: {error}. The originals are in "
            f"{originals}, each with a JSON file that names its path."
        ) from error
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
