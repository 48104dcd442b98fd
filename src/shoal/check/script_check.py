"""Run the scenarios of ``shoal check`` in order, and reach a verdict."""

from __future__ import annotations

import contextlib
import importlib
import itertools
import os
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from shoal._support.limits import available_cpus
from shoal.check import comparison, hazards
from shoal.check.comparison import ERROR, LOSS, LR, SAMPLES, STATE, VARIABLE, Difference
from shoal.check.hazards import Hazard
from shoal.check.scenarios import (
    Outcome,
    choose_fault_steps,
    choose_late_step,
    plan_check,
    run_scenario,
)
from shoal.check.trace import TEXT, Instructions, Row
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig
from shoal.launcher.forking.client import ForkServer

WORKER_SCRIPT = Path(__file__).with_name("worker_script.py")
_NOT_REPEATABLE = (
    "Two identical runs differ too, so the script uses randomness that the start seed does not "
    "fix, such as np.random.default_rng() without a seed, the time or the process id."
)
SURVEY_STEPS = 7
EXIT_CODES = {"same": 0, "different": 1, "failed": 1, "inconclusive": 3}


@dataclass
class CheckReport:
    """The result of a check. The command's ``--json`` prints these fields.

    Attributes:
        verdict: a key of ``EXIT_CODES``. ``failed`` means that the script fails on one worker.
        compared: the quantities that were compared in every scenario.
        scenarios: those that were run.
        scenario: the one that has the ``difference``.
        logs: the scenarios' directory, which is kept unless the verdict is ``same``.
    """

    verdict: str = "same"
    steps: int = 0
    epochs: int = 0
    global_batch: int | None = None
    compared: list[str] = field(default_factory=list[str])
    scenarios: list[str] = field(default_factory=list[str])
    scenario: str | None = None
    difference: Difference | None = None
    warnings: list[Hazard] = field(default_factory=list[Hazard])
    logs: str | None = None


def check_script(
    config: LaunchConfig, *, steps: int | None, announce: Callable[[str], object]
) -> CheckReport:
    """Check a training script. Main thread only.

    Args:
        config: gives the command to check.
        steps: how many steps to compare, or None to choose them from the script's epochs.
        announce: receives a line before each scenario.

    Raises:
        UsageError: the script is running, or never trains with shoal.
    """
    for run_dir in rundir.RUNS.glob(f"{config.module or config.train_script.stem}-*"):
        if _is_running(rundir.read_control(run_dir).get("pid")):
            raise UsageError(
                f"{run_dir} is running, and the check would write to the same files for a while. "
                "Wait for it, or check a copy of the project in another directory."
            )
    scratch = Path(tempfile.mkdtemp(prefix="shoal-check-")).resolve()
    for name in ("originals", "tmp"):
        (scratch / name).mkdir()
    script, *arguments = config.command
    traced = LaunchConfig(
        runner=WORKER_SCRIPT, train_script=Path(script), arguments=tuple(arguments), run_dir=scratch
    )
    check = _ScriptCheck(traced, scratch, announce)
    # Reading the script's files needs torch, and the fork server's imports leave other cores idle.
    threading.Thread(target=importlib.import_module, args=["shoal.check.digests"]).start()
    try:
        with _worker_variables(scratch), ForkServer().share():
            check.run(steps)
        if check.report.verdict != "same":
            check.report.logs = str(scratch)
    finally:
        if check.report.logs is None and not any(scratch.glob("originals/*.json")):
            shutil.rmtree(scratch, ignore_errors=True)
    return check.report


def _first_worker(steps: Sequence[Row]) -> list[Row]:
    return [row for row in steps if row["worker"] == "w0"]


@contextlib.contextmanager
def _worker_variables(scratch: Path) -> Iterator[None]:
    saved = dict(os.environ)
    # The number of threads changes sums, so it must not follow the number of workers.
    os.environ.setdefault("OMP_NUM_THREADS", str(max(1, available_cpus() // 2)))
    os.environ.update(TMPDIR=str(scratch / "tmp"), WANDB_MODE="disabled")
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(saved)


class _ScriptCheck:
    def __init__(self, config: LaunchConfig, scratch: Path, announce: Callable[[str], object]):
        self.report = CheckReport()
        self._config = replace(config, overrides=RunOverrides(is_trial=True), max_restarts=0)
        self._scratch = scratch
        self._announce = announce
        self._instructions = Instructions()
        self._setup: Row = {}
        self._reference: list[Row] = []
        self._files: dict[str, Row] = {}
        self._repeat: Outcome | None = None
        self._reference_workers = 1
        self._has_own_randomness = False
        # Quantities and state entries that cannot be compared at all, or across worker counts.
        self._skipped: set[str] = set()
        self._skipped_across_workers: set[str] = set()

    def run(self, steps: int | None) -> None:
        report = self.report
        survey = self._launch("survey", 2, [SURVEY_STEPS], is_survey=True)
        if not (setups := survey.of_kind("setup")):
            if error := survey.find_error():
                self._conclude("failed", error)
                return
            raise UsageError(
                "The script ended without training through shoal. Call shoal.init(model, "
                "optimizer), and train with fleet.batches, backward and step."
            )
        self._setup = setups[0]
        self._has_own_randomness = bool(survey.of_kind("own_randomness"))
        plan = plan_check(self._setup, steps)
        self._instructions = Instructions(total_samples=plan.total_samples)
        overrides = RunOverrides(
            is_trial=True, global_batch=plan.global_batch, epoch_steps=plan.epoch_steps
        )
        self._config = replace(self._config, overrides=overrides)

        # A DDP or Accelerate script derives its rates from the world size, so all its runs start with
        # two workers. One of them still trains alone between the kill and the join.
        self._reference_workers = 2 if self._setup["follows_start_size"] else 1
        name = "reference on two workers" if self._reference_workers == 2 else "one worker"
        reference = self._launch(name, self._reference_workers, [None], finish_step=plan.steps)
        error = reference.find_error()
        if error or not reference.steps:
            nothing = Difference(step=1, quantity=ERROR, detail="no step was committed")
            self._conclude("failed", error or nothing)
            return
        self._reference = [row for row in reference.steps if row["step"] <= plan.steps]
        self._files = reference.files
        changed = {name for row in self._reference for name in row.get("variables", ())}
        self._instructions = replace(self._instructions, variables=sorted(changed))
        report.steps = max(row["step"] for row in self._reference)
        report.epochs = len({row["epoch"] for row in _first_worker(self._reference)})
        report.global_batch = plan.global_batch
        traces = map(_first_worker, (survey.steps, self._reference))
        self._warn(*hazards.find_unfinished_schedules(self._setup, *traces))
        self._skip_expected_differences()
        if self._follows_seed(survey, reference):
            self._run_scenarios()
        skipped = self._skipped | self._skipped_across_workers
        report.compared = [name for name in (SAMPLES, LR, LOSS, STATE) if name not in skipped]

    def _follows_seed(self, survey: Outcome, reference: Outcome) -> bool:
        """Check that the survey, which had other seeds, drew other numbers in its first forward pass."""
        first, second = (
            next((row.get("draws_from") for row in outcome.steps if not row["rank"]), None)
            for outcome in (survey, reference)
        )
        setup = reference.of_kind("setup")[0]
        if first is None or first != second or setup["given_seed"] == setup["script_seed"]:
            return True
        detail = "the data order and dropout are the same with another torch.manual_seed"
        if setup["given_seed"] is None:
            found = Difference(step=1, quantity=SAMPLES, name="seed", detail=detail)
            self._conclude("different", found, "survey")
            return False
        text = (
            f"shoal.init got seed={setup['given_seed']}, so {detail}. To vary them, change that "
            "argument too, or omit it."
        )
        self._warn(Hazard("seed", text))
        return True

    def _run_scenarios(self) -> None:
        last = self.report.steps
        boundary, middle = choose_fault_steps(_first_worker(self._reference))
        late = choose_late_step(_first_worker(self._reference), max(boundary, middle)) or last

        two = self._launch("two workers", 2, [None], finish_step=last)
        self._warn(*hazards.find_worker_hazards(two))
        if not self._agrees(two, two.find_error(), None):
            return

        # A worker announces its leave in one more step.
        stops = sorted({max(1, step - 1) for step in (middle, boundary, late) if step < last})
        resumed = self._launch(
            "stop and resume", self._reference_workers, [*stops, None], finish_step=last
        )
        error = resumed.find_error()
        starts = sum(row["step"] == 1 for row in resumed.steps)
        if error is None and starts > self._reference_workers and not self._setup["sync_rule"]:
            detail = "the resumed run started again from the first step"
            error = Difference(step=stops[0] + 1, quantity=ERROR, detail=detail)
        if not self._agrees(resumed, error, min(stops, default=last) + 2):
            return

        kill = min(2, middle)
        joined = self._launch(
            "kill and join", 2, [None], kill_step=kill, join_step=middle, finish_step=last
        )
        joins = [row["step"] for row in joined.steps if row["worker"] not in ("w0", "w1")]
        error = joined.find_error(is_kill_planned=True)
        if self._agrees(joined, error, min(joins, default=None)) and not joins:
            text = f"No worker joined within {last} steps, so joins are not checked. Raise --steps."
            self._warn(Hazard("note", text))

    def _launch(
        self, name: str, workers: int, stop_steps: Sequence[int | None], **instructions: object
    ) -> Outcome:
        self._announce(name)
        self.report.scenarios.append(name)
        directory = self._scratch / f"{len(self.report.scenarios)}-{name.replace(' ', '-')}"
        config = replace(
            self._config,
            run_dir=directory / "run",
            start=workers,
            max_restarts=int("kill_step" in instructions),
        )
        try:
            return run_scenario(config, replace(self._instructions, **instructions), stop_steps)
        finally:
            shutil.rmtree(config.run_dir / "checkpoints", ignore_errors=True)

    def _warn(self, *found: Hazard) -> None:
        self.report.warnings = list(dict.fromkeys([*self.report.warnings, *found]))

    def _conclude(self, verdict: str, difference: Difference, scenario: str | None = None) -> None:
        self.report.verdict = verdict
        self.report.scenario = scenario or self.report.scenarios[-1]
        self.report.difference = difference

    def _skip(self, names: set[str], reason: str, *, is_inconclusive: bool = False) -> None:
        self._skipped |= names
        self._warn(Hazard("note", reason))
        if is_inconclusive:
            self.report.verdict = "inconclusive"

    def _skip_expected_differences(self) -> None:
        if rule := self._setup["sync_rule"]:
            self._skip(
                {LR, LOSS, STATE},
                f"Under {rule} the weights depend on the workers by design. To compare them, check "
                "the script with the default sync rule too.",
            )
        if not self._setup["has_fixed_order"]:
            self._skip(
                {SAMPLES, LOSS, STATE},
                'With replayable=False, worker_data= or shards="fixed", the samples depend '
                "on the workers.",
            )
        changed = {name for row in self._reference for name in row.get("changed_buffers", ())}
        self._skipped_across_workers |= changed

    def _agrees(self, outcome: Outcome, error: Difference | None, restart_step: int | None) -> bool:
        """Compare the latest scenario with the reference, and conclude if it differs.

        Args:
            restart_step: the first step of a worker that joined or resumed.
        """
        scenario = self.report.scenarios[-1]
        has_other_size = any(row["workers"] != self._reference_workers for row in outcome.steps)
        while difference := comparison.find_difference(
            self._reference,
            outcome.steps,
            self._skipped | (self._skipped_across_workers if has_other_size else set()),
        ):
            if error is not None and error.step <= difference.step:
                break
            after_restart = restart_step is not None and difference.step >= restart_step
            if difference.name.startswith(VARIABLE) and has_other_size and not after_restart:
                self._skipped_across_workers.add(difference.name)  # such as a worker's own sum
            elif not self._is_excused(difference, has_other_size=has_other_size):
                cause = comparison.likely_cause(
                    difference, self._reference, after_restart=after_restart
                )
                if self._repeat_differs(difference):
                    cause = _NOT_REPEATABLE
                self._conclude("different", replace(difference, cause=cause), scenario)
                return False
        is_short = outcome.last_step < self.report.steps and not self._setup["sync_rule"]
        if error is None and is_short:
            error = Difference(
                step=outcome.last_step + 1,
                quantity=ERROR,
                detail=outcome.message
                or f"training ended, instead of after step {self.report.steps}",
            )
        if error is not None:
            self._conclude("different", error, scenario)
        return error is None and self._files_agree(outcome, restart_step, has_other_size)

    def _files_agree(
        self, outcome: Outcome, restart_step: int | None, has_other_size: bool
    ) -> bool:
        """Compare what the script wrote. A value may depend on the workers, but not on a restart."""
        scenario = self.report.scenarios[-1]
        skipped = self._skipped | (self._skipped_across_workers if has_other_size else set())
        for difference in comparison.compare_files(self._files, outcome.files, self.report.steps):
            if restart_step is None:
                self._skipped_across_workers.add(difference.name)
            elif {STATE, difference.name} & skipped or self._repeat_differs(difference):
                continue
            elif difference.name.endswith(TEXT):  # Rounded times cannot be told from results.
                path = difference.name.removesuffix(f": {TEXT}").partition(" ")[2]
                self._warn(Hazard("file", f"After a resume or a join, {path} has other numbers."))
            else:
                cause = comparison.likely_cause(difference, self._reference, after_restart=True)
                self._conclude("different", replace(difference, cause=cause), scenario)
                return False
        return True

    def _is_excused(self, difference: Difference, *, has_other_size: bool) -> bool:
        """If a difference is no fault of the script, stop comparing what it affects and return True."""
        if difference.quantity == SAMPLES and self._has_own_randomness:
            self._skip(
                {SAMPLES, LOSS, STATE},
                "The data set returns different values for one index, whatever the state of the "
                "global generators, so samples, losses and weights could not be compared. For the "
                "check, turn the augmentation off, or draw it from the global generator of torch, "
                "NumPy or random.",
                is_inconclusive=True,
            )
            return True
        if difference.quantity not in (LOSS, STATE):
            return False
        if self._repeat_differs(difference):
            if difference.name.startswith(("registered", VARIABLE)):  # such as a timer
                text = (
                    f"The {difference.name} differs between identical runs, and was not compared."
                )
                self._skip({difference.name}, text)
            else:
                text = f"{_NOT_REPEATABLE} Losses and state could not be compared. Give it a seed."
                self._skip({LOSS, STATE}, text, is_inconclusive=True)
            return True
        reasons = sorted(name for name in self._skipped_across_workers if name.startswith("buffer"))
        if self._setup["batch_norm"] == "sync":
            reasons = ['batch_norm="sync"']
        if any(row.get("has_collectives") for row in self._reference):
            reasons = ["a torch.distributed collective"]
        if not (has_other_size and reasons):
            return False
        self._skipped_across_workers |= {LOSS, STATE}
        text = (
            f"The step depends on the number of workers through {reasons[0]}, as it does under "
            "DDP. Losses and state were compared only through a resume."
        )
        self._warn(Hazard("note", text))
        return True

    def _repeat_differs(self, difference: Difference) -> bool:
        """Return whether the reference shows such a difference when it is merely run again."""
        if self._repeat is None:
            self._repeat = self._launch(
                "reference again", self._reference_workers, [None], finish_step=self.report.steps
            )
        others = itertools.chain(
            comparison.list_differences(self._reference, self._repeat.steps, self._skipped),
            comparison.compare_files(self._files, self._repeat.files, self.report.steps),
        )
        return any(
            (other.quantity, other.name) == (difference.quantity, difference.name)
            and other.step <= difference.step
            for other in others
        )


def _is_running(pid: object) -> bool:
    with contextlib.suppress(OSError):
        return isinstance(pid, int) and os.kill(pid, 0) is None
    return False
