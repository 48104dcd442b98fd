"""Check a ``Trainer`` that shoal restarts: a disturbed run must leave torchrun's files exactly."""

from __future__ import annotations

import contextlib
import io
import math
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from shoal._support.processes import interrupt_on
from shoal._support.warning_log import WARNING_PREFIX
from shoal._support.worker_env import NEEDS_LAUNCHER, RUN_DIR_VARIABLE, WORKER_VARIABLE
from shoal.check.comparison import ERROR, STATE, Difference, join_names
from shoal.check.file_changes import list_written
from shoal.check.hazards import Hazard
from shoal.check.report import CheckReport
from shoal.check.scenarios import CheckInterrupted, undo_without_interruption
from shoal.check.trace import FILE, Instructions, Row, read_trace
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig, count_gpus
from shoal.launcher.membership.restart_policy import INTERRUPTED
from shoal.launcher.node import run_node
from shoal.launcher.worker.worker_main import RESUMABLE

if TYPE_CHECKING:
    from shoal.check.left_files import LeftFiles

TRAINER_SCRIPT = Path(__file__).with_name("trainer_script.py")
DEFAULT_STEPS = 30
DISTURBED = "kills and a resume"
_FEWEST_STEPS = 4
_LOST_AT_RESTART = (
    "A restart repeats the code before training, and loses what shoal cannot see or store, such as a "
    "closure, an iterator or another module's variable. Keep such a value in a plain attribute of a "
    "callback. A log of what each process did may differ without harm."
)
_NOT_REPEATABLE = (
    "Two undisturbed runs of the script leave other weights or losses, so a restart cannot be "
    "compared with them. Call transformers.set_seed or lightning.seed_everything before "
    "the script creates its model and data."
)


@dataclass(frozen=True)
class _Run:
    """A finished run. ``output`` is what its launcher has printed."""

    exit_code: int
    rows: list[Row]
    output: str
    files: LeftFiles

    def of_kind(self, kind: str) -> list[Row]:
        return [row for row in self.rows if row["kind"] == kind]

    def list_places(self, event: str) -> list[list[object]]:
        """Return the training's number, its step and the event, for each time that rank 0 had it."""
        return [row["place"] for row in self.of_kind("step") if row["place"][2] == event]

    def describe_failure(self) -> Difference:
        # The other ranks' errors follow from the first.
        first = min(self.of_kind("error"), key=lambda row: row["time"], default=None)
        detail = first["text"] if first else f"the run exited with {self.exit_code}"
        steps = {str(place) for place in self.list_places("on_step_end")}
        return Difference(step=len(steps) + 1, quantity=ERROR, detail=detail)


def _plan_faults(reference: _Run, workers: int) -> list[Row]:
    """Kill rank 0 within a step, and the last rank after an update or an evaluation. Then stop the run."""
    starts = reference.list_places("on_step_begin")
    middle = reference.list_places("on_step_end")[len(starts) // 2 - 1]
    evaluations = (place for place in reference.list_places("on_evaluate") if place[1])
    return [
        {"action": "kill", "rank": 0, "place": starts[len(starts) // 4]},
        {"action": "kill", "rank": workers - 1, "place": next(evaluations, middle)},
        {
            "action": "stop",
            "rank": 0,
            "place": starts[3 * len(starts) // 4],
            "launcher_pid": os.getpid(),
        },
    ]


class TrainerCheck:
    """All runs work in the user's directory, whose files are restored after each."""

    def __init__(self, config: LaunchConfig, scratch: Path, announce: Callable[[str], object]):
        self.report = CheckReport()
        self._config = config
        self._scratch = scratch
        self._announce = announce
        self._workers = 2 * config.replica_size
        self._steps = DEFAULT_STEPS
        self._has_resumed = False
        self._has_options = False

    def run(self, steps: int | None) -> None:
        self._steps = steps or DEFAULT_STEPS
        os.environ["PYTHONHASHSEED"] = str(self._config.hash_seed)
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        reference = self._run_reference()
        if reference.exit_code and self._config.replica_size <= count_gpus() < self._workers:
            self._workers = self._config.replica_size  # NCCL cannot put two ranks on one GPU.
            reference = self._run_reference(" with fewer ranks")
            self.report.not_checked.append("a survivor's checkpoint, because that needs more GPUs")
        if reference.exit_code:
            self._conclude("failed", [reference.describe_failure()])
            return
        if not reference.of_kind("setup"):
            raise UsageError(
                f"The script ended without training a {self._config.overrides.adapt} Trainer. If it "
                "trains in a subprocess, give shoal check the program that it starts."
            )
        self._describe_coverage(reference)
        if self.report.steps < _FEWEST_STEPS:
            self._give_up(
                f"The script took {self.report.steps} step(s), and the check needs {_FEWEST_STEPS}. "
                "Give it more data, or an output directory from which it does not resume."
            )
            return
        faults = _plan_faults(reference, self._workers)
        disturbed = self._run(DISTURBED, self._launch_shoal, faults)
        self._pass_on_warnings(disturbed)
        if disturbed.exit_code:
            self._conclude("different", [disturbed.describe_failure()])
            return
        self._compare(reference, disturbed)
        is_disturbed = self._has_resumed and len(disturbed.of_kind("fault")) == len(faults)
        if self.report.verdict == "same" and not is_disturbed:
            self._give_up(
                "The disturbed run ended before all its kills and its stop. Raise --steps."
            )

    def _describe_coverage(self, reference: _Run) -> None:
        report = self.report
        ends = [row for row in reference.of_kind("step") if row["place"][2] == "on_step_end"]
        report.steps = len(ends)
        report.epochs = len({(row["place"][0], math.ceil(row["epoch"])) for row in ends})
        report.global_batch = reference.of_kind("setup")[0]["global_batch"]
        report.not_checked.append("a resize, after which random draws differ from torchrun's")
        if reference.of_kind("cut_short"):
            report.not_checked.append(
                f"a training's steps after its first {self._steps}. See --steps"
            )
        for row in reference.of_kind("note"):
            self._warn("note", row["text"])

    def _pass_on_warnings(self, run: _Run) -> None:
        for line in run.output.splitlines():
            if warning := line.partition(WARNING_PREFIX)[2]:
                self._warn("restart", warning)

    def _compare(self, reference: _Run, disturbed: _Run) -> None:
        self.report.compared_files = list(reference.files.directory.list_paths())
        differences = reference.files.list_exact_differences(disturbed.files)
        if differences:
            repeat = self._run_reference(" again")
            if repeat.exit_code:
                self._conclude("failed", [repeat.describe_failure()])
                return
            unrepeatable = reference.files.list_exact_differences(repeat.files)
            if any(each.is_in_tensor or "loss" in each.keys for each in unrepeatable):
                self._give_up(_NOT_REPEATABLE)
                return
            if paths := sorted({each.source for each in unrepeatable}):
                self._warn(
                    "note",
                    f"Two undisturbed runs differ in {join_names(paths)}. Those entries were not compared.",
                )
            found = [
                Difference(
                    step=self.report.steps,
                    quantity=STATE,
                    name=f"{FILE} {finding.path}: {finding.entry}",
                    detail=finding.text,
                    cause=_LOST_AT_RESTART,
                )
                for finding in reference.files.list_findings(differences, unrepeatable)
            ]
            if found:
                self._conclude("different", found, DISTURBED)
                return
        if not reference.files.may_have_weights():
            self._give_up(
                "The script left no weights to compare. Have it save its model, outside SHOAL_RUN_DIR and "
                "the temporary directory."
            )

    def _run_reference(self, suffix: str = "") -> _Run:
        overrides = self._config.overrides
        # torchrun would neither shard the model nor change the batch.
        self._has_options |= overrides != RunOverrides(adapt=overrides.adapt)
        if not (self._config.allows_fsdp or self._has_options):
            run = self._run(f"torchrun{suffix}", self._launch_torchrun)
            # The script's adapter may have options too.
            self._has_options = any(NEEDS_LAUNCHER in row["text"] for row in run.of_kind("error"))
            if not self._has_options:
                return run
        return self._run(f"undisturbed{suffix}", self._launch_shoal)

    def _run(self, name: str, launch: Callable[[Path], int], faults: Sequence[Row] = ()) -> _Run:
        from shoal.check.left_files import read_left_files  # It imports torch.

        self._announce(name)
        self.report.scenarios.append(name)
        directory = self._scratch / f"{len(self.report.scenarios)}-{name.replace(' ', '-')}"
        originals = self._scratch / "originals"
        Instructions(finish_step=self._steps, faults=faults).write(directory)
        try:
            exit_code = launch(directory)
            files = read_left_files(
                list_written(originals), directory / "run", merges_workers=False
            )
        finally:
            shutil.rmtree(directory / "run" / "checkpoints", ignore_errors=True)
            undo_without_interruption(originals)
        output = (directory / "launcher.log").read_text(errors="replace")
        return _Run(exit_code, read_trace(directory), output, files)

    def _launch_torchrun(self, directory: Path) -> int:
        (directory / "run").mkdir()
        variables = {RUN_DIR_VARIABLE: str(directory / "run"), WORKER_VARIABLE: "torchrun"}
        command = [
            sys.executable,
            "-m",
            "torch.distributed.run",
            f"--nproc-per-node={self._workers}",
        ]
        command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
        command += ["-m", "shoal.check.trainer_script", *self._config.command]
        with (directory / "launcher.log").open("w") as log:
            process = subprocess.Popen(
                command,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        try:
            with interrupt_on(signal.SIGTERM):
                return process.wait()
        except KeyboardInterrupt:
            raise CheckInterrupted("The check was interrupted.") from None
        finally:
            # torchrun ends its ranks first, so none writes after the files have been restored.
            process.terminate()
            process.wait()

    def _launch_shoal(self, directory: Path) -> int:
        """Run the script, and resume it after the planned stop."""
        script, *arguments = self._config.command
        config = replace(
            self._config,
            runner=TRAINER_SCRIPT,
            train_script=Path(script),
            module=None,
            arguments=tuple(arguments),
            run_dir=directory / "run",
            start=self._workers,
            minimum=self._workers,
            maximum=self._workers,
            max_restarts=2,
        )
        errors = io.StringIO()
        with (directory / "launcher.log").open("w") as log, contextlib.redirect_stderr(errors):
            result = run_node(config, log)
            has_stopped = any(row.get("action") == "stop" for row in read_trace(directory))
            is_resumed = has_stopped and result.exit_code == RESUMABLE
            if is_resumed:
                self._has_resumed = True
                result = run_node(replace(config, resume=True), log)
            log.write(errors.getvalue())
        is_own_signal = has_stopped and not is_resumed
        if result.exit_code == INTERRUPTED or (result.was_signalled and not is_own_signal):
            raise CheckInterrupted("The check was interrupted.")
        return result.exit_code

    def _warn(self, kind: str, text: str) -> None:
        if (hazard := Hazard(kind, text)) not in self.report.warnings:
            self.report.warnings.append(hazard)

    def _give_up(self, reason: str) -> None:
        self._warn("note", reason)
        self.report.verdict = "inconclusive"
        self.report.compared_files = []

    def _conclude(self, verdict: str, found: Sequence[Difference], scenario: str = "") -> None:
        report = self.report
        report.verdict = verdict
        report.scenario = scenario or report.scenarios[-1]
        report.differences = [replace(each, scenario=report.scenario) for each in found]
        report.difference = report.differences[0]
