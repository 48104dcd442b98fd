"""Run the scenarios of ``shoal check`` in order. :mod:`.judge` reaches the verdict."""

from __future__ import annotations

import contextlib
import importlib
import os
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from shoal._support.limits import available_cpus
from shoal.check import across_sizes, causes, comparison, hazards, resize
from shoal.check.comparison import ERROR, LOSS, LR, SAMPLES, STATE, Difference
from shoal.check.file_changes import undoing_if_killed
from shoal.check.hazards import Hazard
from shoal.check.judge import Judge, Reference, RunFacts
from shoal.check.report import CheckReport
from shoal.check.scenarios import (
    CheckPlan,
    Launch,
    Outcome,
    choose_fault_steps,
    choose_late_step,
    plan_check,
    run_scenario,
)
from shoal.check.trace import Instructions, Row
from shoal.check.trainer_check import TrainerCheck
from shoal.errors import UsageError
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig, count_gpus
from shoal.launcher.forking.client import ForkServer
from shoal.launcher.supervisor.loop import AdapterImported

WORKER_SCRIPT = Path(__file__).with_name("worker_script.py")
SURVEY_STEPS = 7


def check_script(
    config: LaunchConfig, *, steps: int | None, announce: Callable[[str], object]
) -> CheckReport:
    """Check a training script. Main thread only.

    Args:
        config: gives the command to check, its replica size and the user's overrides.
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
    try:
        return _run_check(config, steps, announce)
    except AdapterImported as found:
        return _run_check(config.with_adapter(found.framework), steps, announce)


def _run_check(
    config: LaunchConfig, steps: int | None, announce: Callable[[str], object]
) -> CheckReport:
    scratch = Path(tempfile.mkdtemp(prefix="shoal-check-")).resolve()
    for name in ("originals", "tmp"):
        (scratch / name).mkdir()
    if config.overrides.adapt is not None:
        check = TrainerCheck(config, scratch, announce)
    else:
        check = _ScriptCheck(_add_tracing(config, scratch), scratch, announce)
    # Reading the script's files needs torch, and the fork server's imports leave other cores idle.
    threading.Thread(target=importlib.import_module, args=["shoal.check.left_files"]).start()
    try:
        with (
            undoing_if_killed(scratch / "originals"),
            _worker_variables(scratch, 2 * config.replica_size),
            ForkServer().share(),
        ):
            check.run(steps)
        if check.report.verdict != "same":
            check.report.logs = str(scratch)
    finally:
        if check.report.logs is None and not any(scratch.glob("originals/*.json")):
            shutil.rmtree(scratch, ignore_errors=True)
    return check.report


def _add_tracing(config: LaunchConfig, scratch: Path) -> LaunchConfig:
    script, *arguments = config.command
    return LaunchConfig(
        runner=WORKER_SCRIPT,
        train_script=Path(script),
        arguments=tuple(arguments),
        run_dir=scratch,
        start=config.replica_size,
        replica_size=config.replica_size,
        is_replica_size_given=config.is_replica_size_given,
        overrides=replace(config.overrides, is_trial=True),
        max_restarts=0,
        user_command=config.user_command,
    )


def _first_worker(steps: Sequence[Row]) -> list[Row]:
    return [row for row in steps if row["worker"] == "w0"]


@contextlib.contextmanager
def _worker_variables(scratch: Path, workers: int) -> Iterator[None]:
    saved = dict(os.environ)
    # The number of threads changes sums, so it must not follow the number of workers.
    os.environ.setdefault("OMP_NUM_THREADS", str(max(1, available_cpus() // workers)))
    os.environ.update(TMPDIR=str(scratch / "tmp"), WANDB_MODE="disabled")
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(saved)


class _ScriptCheck:
    """With a sharded model, a replica takes the place of each worker in the scenarios and their counts."""

    def __init__(self, config: LaunchConfig, scratch: Path, announce: Callable[[str], object]):
        self.report = CheckReport()
        self._config = config
        self._user_overrides = config.overrides
        self._facts = RunFacts(allows_fsdp=config.allows_fsdp)
        self._judge = Judge(self.report, self._facts, self._repeat)
        self._scratch = scratch
        self._unit = "workers" if config.replica_size == 1 else "replicas"
        self._announce = announce
        self._instructions = Instructions()
        self._fails_after_training = False

    def run(self, steps: int | None) -> None:
        report = self.report
        survey = self._survey()
        if not (setups := survey.of_kind("setup")):
            if error := survey.find_error():
                self._judge.conclude("failed", error)
                return
            raise UsageError(
                "The script ended without training through shoal. Call shoal.init(model, "
                "optimizer), and train with fleet.batches, backward and step."
            )
        self._facts.setup = setups[0]
        if (
            self._facts.setup["batch_policy"] in across_sizes.HELD_POLICIES
            and not self._facts.setup["sync_rule"]
        ):
            self._facts.held_policy = self._facts.setup["batch_policy"]
            self._facts.held_samples = self._facts.setup["global_batch"]
        self._user_overrides = resize.fit_to_two_workers(self._user_overrides, self._facts.setup)
        if self._user_overrides != self._config.overrides:
            self._facts.setup["global_batch"] = (
                2 * self._facts.setup["replica_size"] * self._facts.setup["local_batch"]
            )
        self._facts.has_own_randomness = bool(survey.of_kind("own_randomness"))

        # A DDP or Accelerate script derives its rates from the world size, so all its runs start with
        # two workers. One of them still trains alone between the kill and the join.
        workers = 2 if self._facts.setup["follows_start_size"] else 1
        plan = plan_check(self._facts.setup, steps)
        reference = self._launch_reference(plan, workers)
        if plan.global_batch and reference.find_error() and not survey.find_error():
            # The survey had the script's own batch, so the check's may be what the script fails on.
            workers = 2
            plan = plan_check(self._facts.setup, steps, keeps_batch=True)
            reference = self._launch_reference(plan, workers)
            if not reference.find_error():
                self._keep_own_batch()
        error = reference.find_error()
        if error or not reference.steps:
            nothing = Difference(step=1, quantity=ERROR, detail="no step was committed")
            self._judge.conclude("failed", error or nothing)
            return
        report.steps = min(plan.steps, reference.last_step)
        self._facts.reference = self._make_reference(reference, workers)
        report.epochs = len({row["epoch"] for row in _first_worker(self._facts.reference.steps)})
        report.global_batch = plan.global_batch
        traces = map(_first_worker, (survey.steps, self._facts.reference.steps))
        self._judge.warn(*hazards.find_unfinished_schedules(self._facts.setup, *traces))
        self._judge.skip_expected_differences()
        if self._follows_seed(survey, reference) and self._run_scenarios():
            self._check_resize(plan)
        self._judge.summarize()

    def _survey(self) -> Outcome:
        """Run a few steps on two workers, and decide whether all further scenarios share the GPUs.

        Workers that share a GPU have the same ``LOCAL_RANK``. So they do only if the script fails
        otherwise, which one that stays on the CPU does not.
        """
        survey = self._launch("survey", 2, [SURVEY_STEPS], is_survey=True)
        if survey.find_error() and 0 < (gpus := count_gpus()) < 2 * self._config.replica_size:
            self._config = replace(self._config, shared_gpus=gpus)
            return self._launch("survey on shared GPUs", 2, [SURVEY_STEPS], is_survey=True)
        return survey

    def _launch_reference(self, plan: CheckPlan, workers: int) -> Outcome:
        """Apply a plan to all further scenarios, and run the first of them."""
        self._instructions = Instructions(total_samples=plan.total_samples)
        self._set_overrides(plan.global_batch, plan.epoch_steps)
        name = f"reference on two {self._unit}" if workers == 2 else "one worker"
        return self._launch(name, workers, [None], finish_step=plan.steps)

    def _set_overrides(self, global_batch: int | None, epoch_steps: int | None) -> None:
        """Give all further scenarios the user's options, with the check's own batch unless that is None."""
        overrides = replace(self._user_overrides, epoch_steps=epoch_steps)
        self._facts.imposes_batch = global_batch is not None
        if global_batch is not None:
            is_split = self._facts.held_policy == "split"
            overrides = resize.hold_batch(overrides, global_batch, is_split=is_split)
        self._config = replace(self._config, overrides=overrides)

    def _make_reference(self, outcome: Outcome, workers: int) -> Reference:
        """Return an undisturbed run's steps, and have later runs record the variables that it changed."""
        steps = [row for row in outcome.steps if row["step"] <= self.report.steps]
        changed = {
            name: variable["holder"]
            for row in steps
            for name, variable in row.get("variables", {}).items()
        }
        variables = {**changed, **self._instructions.variables}
        self._instructions = replace(self._instructions, variables=variables)
        return Reference(workers, steps, outcome.files, outcome.of_kind("repeat"))

    def _keep_own_batch(self) -> None:
        """Stop imposing a global batch. Unless the user holds one, sizes then differ in their steps."""
        self._set_overrides(None, self._config.overrides.epoch_steps)
        if self._facts.held_policy:
            return
        self._judge.skipped_across_workers |= {SAMPLES, LR, LOSS, STATE}
        text = (
            "This script does not run with the check's constant global batch, so it kept its own. Runs "
            "on two workers were compared with each other, and a resize was checked only for errors."
        )
        self._judge.warn(Hazard("note", text))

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
            self._judge.conclude("different", found, "survey")
            return False
        text = (
            f"shoal.init got seed={setup['given_seed']}, so {detail}. To vary them, change that "
            "argument too, or omit it."
        )
        self._judge.warn(Hazard("seed", text))
        return True

    def _run_scenarios(self) -> bool:
        """Run those that are compared with a reference. Return whether training agrees in all of them."""
        last = self.report.steps
        boundary, middle = choose_fault_steps(_first_worker(self._facts.reference.steps))

        outcome = self._launch(f"two {self._unit}", 2, [None], finish_step=last)
        self._facts.two_workers = outcome.steps
        self._fails_after_training = outcome.find_error(after_training=True) is not None
        self._judge.warn(*hazards.find_worker_hazards(outcome))
        if self._facts.reference.workers == 2:
            self._facts.reference.repeat = outcome
        if not self._judge.agrees(self._facts.reference, outcome, outcome.find_error()):
            return False
        two = self._make_reference(outcome, 2)
        if self._facts.reference.workers == 2:
            two = self._facts.reference
        return (
            self._survives_resume(boundary, middle)
            and self._survives_replacement(two, boundary)
            and self._survives_join(middle)
        )

    def _survives_resume(self, boundary: int, middle: int) -> bool:
        last = self.report.steps
        reference = self._facts.reference
        late = choose_late_step(_first_worker(reference.steps), max(boundary, middle)) or last
        # A worker announces its leave in one more step.
        stops = sorted({max(1, step - 1) for step in (middle, boundary, late) if step < last})
        # An Accelerate script evaluates and saves at an epoch's end, and a stop may come amid them.
        ends = [row["step"] for row in reference.steps if row["ends_epoch"] and row["step"] < last]
        free = [step for step in ends if {step - 1, step}.isdisjoint(stops)]
        evaluated = (free or ends or [None])[0] if self._facts.setup["has_adapter"] else None
        stops = [step for step in stops if evaluated not in (step, step + 1)]
        # One of the launches is ended by that stop, before its own.
        stop_steps = sorted([*stops, evaluated + 1]) if evaluated else stops
        resumed = self._launch(
            "stop and resume",
            reference.workers,
            [*stop_steps, None],
            finish_step=last,
            evaluation_stop_step=evaluated,
        )
        error = resumed.find_error()
        starts = sum(row["step"] == 1 and not row["shard"] for row in resumed.steps)
        if error is None and starts > reference.workers and not self._facts.setup["sync_rule"]:
            detail = "the resumed run started again from the first step"
            error = Difference(step=stop_steps[0] + 1, quantity=ERROR, detail=detail)
        return self._judge.agrees(reference, resumed, error)

    def _survives_replacement(self, two: Reference, boundary: int) -> bool:
        """Kill rank 0 after it has ended epochs. The other worker waits, so every rank has a counterpart."""
        if STATE in self._judge.skipped:
            return True
        last = self.report.steps
        kill = max(1, min(boundary + 2, last - 2))
        replaced = self._launch(
            "kill and replace rank 0", 2, [None], minimum=2, kill_step=kill, finish_step=last
        )
        return self._judge.agrees(two, replaced, replaced.find_error(is_kill_planned=True))

    def _survives_join(self, middle: int) -> bool:
        last = self.report.steps
        size = self._config.replica_size
        instructions = {
            "kill_step": self._choose_shrink_step(middle),
            "join_step": middle,
            "finish_step": last,
            "survivor": f"w{size}",  # the other holder of w0's shard
            "joiner": f"w{2 * size}",
        }
        joined = self._launch("kill and join", 2, [None], **instructions)
        if joined.is_refused and self._facts.imposes_batch and not self._facts.held_policy:
            # A worker that trains alone has had two micro-batches per step only because of the check.
            self._keep_own_batch()
            joined = self._launch("kill and join", 2, [None], **instructions)
        error = joined.find_error(is_kill_planned=True)
        if error and error.worker == instructions["survivor"] and not joined.is_refused:
            # The same kill did no harm at a fixed size.
            error = replace(error, cause=causes.explain_resize_error())
        if not self._judge.agrees(self._facts.reference, joined, error):
            return False
        if not comparison.list_restarts(joined.steps):
            text = f"No worker joined within {last} steps, so joins are not checked. Raise --steps."
            self._judge.warn(Hazard("note", text))
        has_compared_sizes = any(
            row["workers"] == 1 for row in (*self._facts.reference.steps, *joined.steps)
        )
        return has_compared_sizes or self._survives_leave(self._choose_shrink_step(middle) - 1)

    def _choose_shrink_step(self, middle: int) -> int:
        if not self._facts.held_policy:
            return min(2, middle)
        # In an accumulation, a rank's running count would be lost under any policy.
        updates = (
            row["step"] for row in self._facts.reference.steps if not row.get("is_accumulated")
        )
        return min(min(updates, default=1) + 1, max(2, self.report.steps // 2))

    def _survives_leave(self, step: int) -> bool:
        """Let rank 0 train alone. If the script has read its rank, no worker does so after rank 0's kill."""
        if not (self._facts.imposes_batch or self._facts.held_policy):
            return True
        left = self._launch("leave", 2, [None], leave_step=step, finish_step=self.report.steps)
        if left.is_refused and not self._facts.held_policy:
            self._keep_own_batch()
            return True
        error = left.find_error()
        if error and not left.is_refused:
            error = replace(error, cause=causes.explain_resize_error())
        return self._judge.agrees(self._facts.reference, left, error)

    def _check_resize(self, plan: CheckPlan) -> None:
        report, setup = self.report, self._facts.setup
        if obstacle := resize.find_obstacle(setup):
            report.not_checked.append(
                f"a resume at another size, and the end of a whole epoch, because {obstacle}"
            )
            return
        obstacle = resize.find_skip_obstacle(setup)
        config = replace(self._config, overrides=self._user_overrides)
        scenario = resize.ResizeScenario(config=config, plan=plan, skips_ahead=not obstacle)
        outcome = self._run("resize", scenario.list_launches)
        # The code after the last step counts too, unless it has failed at a fixed size.
        find_error = partial(Outcome.find_error, after_training=not self._fails_after_training)
        if find_error(outcome) and outcome.of_kind("skip"):
            # A correct script may need what the skipped steps do, such as one list item per epoch.
            control = replace(scenario, changes_size=False)
            if error := find_error(self._run("skip without a resize", control.list_launches)):
                obstacle = f"the script fails when steps are skipped, also without a resize: {error.detail}"
                scenario = replace(scenario, skips_ahead=False)
                outcome = self._run("resize without skipping", scenario.list_launches)
        report.resizes = resize.list_sizes(outcome)
        is_reported = any(hazard.kind == "schedule" for hazard in report.warnings)
        report.resize_warnings = resize.list_warnings(
            outcome, omits_schedules=is_reported or scenario.is_cut
        )
        if error := find_error(outcome):
            self._judge.conclude(
                "different",
                resize.explain_error(error, outcome, setup),
                "resize",
            )
        else:
            report.not_checked += resize.list_gaps(
                outcome, setup, is_cut=scenario.is_cut, skip_obstacle=obstacle
            )

    def _launch(
        self,
        name: str,
        workers: int,
        stop_steps: Sequence[int | None],
        minimum: int = 1,
        **instructions: object,
    ) -> Outcome:
        """Run a scenario that is started once for each stop step."""
        config = replace(
            self._config,
            start=workers * self._config.replica_size,
            minimum=minimum * self._config.replica_size,
            max_restarts=int("kill_step" in instructions),
        )
        launches = [
            Launch(
                replace(config, overrides=replace(config.overrides, stop_step=step)),
                replace(self._instructions, **instructions),
            )
            for step in stop_steps
        ]
        return self._run(name, lambda _: launches, reads_files="finish_step" in instructions)

    def _run(
        self,
        name: str,
        list_launches: Callable[[Path], Iterable[Launch]],
        *,
        reads_files: bool = False,
    ) -> Outcome:
        self._announce(name)
        self.report.scenarios.append(name)
        directory = self._scratch / f"{len(self.report.scenarios)}-{name.replace(' ', '-')}"
        outcome = run_scenario(directory, list_launches(directory), reads_files=reads_files)
        if self._facts.setup:
            self._judge.warn(*hazards.find_caveats(outcome))
        return outcome

    def _repeat(self, reference: Reference) -> Outcome:
        if reference.repeat is None:
            reference.repeat = self._launch(
                "reference again", reference.workers, [None], finish_step=self.report.steps
            )
        return reference.repeat


def _is_running(pid: object) -> bool:
    with contextlib.suppress(OSError):
        return isinstance(pid, int) and os.kill(pid, 0) is None
    return False
