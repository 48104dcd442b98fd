"""Run the scenarios of ``shoal check`` in order, and reach a verdict."""

from __future__ import annotations

import contextlib
import importlib
import os
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from shoal._support.limits import available_cpus
from shoal.check import across_sizes, causes, comparison, hazards, resize
from shoal.check.comparison import ERROR, LOSS, LR, SAMPLES, STATE, Difference, join_names
from shoal.check.file_changes import undoing_if_killed
from shoal.check.hazards import Hazard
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
from shoal.check.trace import FILE, FRAMEWORK, RANK, REPEATED, VARIABLE, Instructions, Row
from shoal.check.trainer_check import TrainerCheck
from shoal.errors import UsageError
from shoal.launcher import rundir
from shoal.launcher.config import LaunchConfig, count_gpus
from shoal.launcher.forking.client import ForkServer
from shoal.launcher.supervisor.loop import AdapterImported

if TYPE_CHECKING:
    from shoal.check.left_files import LeftFiles

WORKER_SCRIPT = Path(__file__).with_name("worker_script.py")
_MAY_HOLD_TIMERS = ("registered", RANK, FRAMEWORK, VARIABLE)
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


@dataclass
class _Reference:
    """An undisturbed run that others are compared with.

    Attributes:
        repeat: the same run again, once a difference has made that necessary.
        body_actions: what its loop body did once for each micro-batch.
        unrepeatable: the first step at which each quantity and entry differs in that run.
    """

    workers: int
    steps: list[Row]
    files: LeftFiles | None
    body_actions: list[Row] = field(default_factory=list[Row])
    repeat: Outcome | None = None
    unrepeatable: dict[tuple[str, str], int] | None = None


def _first_worker(steps: Sequence[Row]) -> list[Row]:
    return [row for row in steps if row["worker"] == "w0"]


def _is_edited_after_resize(
    difference: Difference, reference: _Reference, outcome: Outcome
) -> bool:
    return (
        difference.is_statistic
        and comparison.has_edited_statistics(outcome.steps, difference.step)
        and not comparison.has_edited_statistics(reference.steps, difference.step)
    )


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
        self._imposes_batch = False
        # The name of the user's policy if that holds the batch, and its samples.
        self._held_policy = ""
        self._held_samples = 0
        self._scratch = scratch
        self._unit = "workers" if config.replica_size == 1 else "replicas"
        self._announce = announce
        self._instructions = Instructions()
        self._setup: Row = {}
        self._reference = _Reference(1, [], None)
        self._two_workers: list[Row] = []
        self._split_entries: set[tuple[str, str]] | None = None
        self._has_own_randomness = False
        self._fails_after_training = False
        self._statistics_follow_size = False
        # Quantities and state entries that cannot be compared at all, or across worker counts.
        self._skipped: set[str] = set()
        self._skipped_across_workers = {RANK}
        # Variables that differed after a restart, until the script set them again.
        self._temporaries: set[str] = set()
        self._temporary_parts: set[str] = set()
        self._doubtful_files: set[str] = set()

    def run(self, steps: int | None) -> None:
        report = self.report
        survey = self._survey()
        if not (setups := survey.of_kind("setup")):
            if error := survey.find_error():
                self._conclude("failed", error)
                return
            raise UsageError(
                "The script ended without training through shoal. Call shoal.init(model, "
                "optimizer), and train with fleet.batches, backward and step."
            )
        self._setup = setups[0]
        if (
            self._setup["batch_policy"] in across_sizes.HELD_POLICIES
            and not self._setup["sync_rule"]
        ):
            self._held_policy = self._setup["batch_policy"]
            self._held_samples = self._setup["global_batch"]
        self._user_overrides = resize.fit_to_two_workers(self._user_overrides, self._setup)
        if self._user_overrides != self._config.overrides:
            self._setup["global_batch"] = (
                2 * self._setup["replica_size"] * self._setup["local_batch"]
            )
        self._has_own_randomness = bool(survey.of_kind("own_randomness"))

        # A DDP or Accelerate script derives its rates from the world size, so all its runs start with
        # two workers. One of them still trains alone between the kill and the join.
        workers = 2 if self._setup["follows_start_size"] else 1
        plan = plan_check(self._setup, steps)
        reference = self._launch_reference(plan, workers)
        if plan.global_batch and reference.find_error() and not survey.find_error():
            # The survey had the script's own batch, so the check's may be what the script fails on.
            workers = 2
            plan = plan_check(self._setup, steps, keeps_batch=True)
            reference = self._launch_reference(plan, workers)
            if not reference.find_error():
                self._keep_own_batch()
        error = reference.find_error()
        if error or not reference.steps:
            nothing = Difference(step=1, quantity=ERROR, detail="no step was committed")
            self._conclude("failed", error or nothing)
            return
        report.steps = min(plan.steps, reference.last_step)
        self._reference = self._make_reference(reference, workers)
        report.epochs = len({row["epoch"] for row in _first_worker(self._reference.steps)})
        report.global_batch = plan.global_batch
        traces = map(_first_worker, (survey.steps, self._reference.steps))
        self._warn(*hazards.find_unfinished_schedules(self._setup, *traces))
        self._skip_expected_differences()
        if self._follows_seed(survey, reference) and self._run_scenarios():
            self._check_resize(plan)
        if self._temporaries and report.difference is None:
            text = (
                f"After a restart, {join_names(sorted(self._temporaries))} had other values "
                "until the next step or epoch. That changed nothing else that was compared. Register "
                "what you need, and name the rest in fleet.ignore_state."
            )
            self._warn(Hazard("note", text))
        if self._temporary_parts and report.difference is None:
            text = (
                f"After a restart, {join_names(sorted(self._temporary_parts))} had another value until "
                "the loop set it again. That changed nothing else that was compared."
            )
            self._warn(Hazard("note", text))
        if self._held_policy == "split":  # A batch's digest has no counterpart of another size.
            self._skipped_across_workers.add(SAMPLES)
        compared = [name for name in (SAMPLES, LR, LOSS, STATE) if name not in self._skipped]
        report.compared = [name for name in compared if name not in self._skipped_across_workers]
        report.compared_at_one_size = [name for name in compared if name not in report.compared]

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
        self._imposes_batch = global_batch is not None
        if global_batch is not None:
            is_split = self._held_policy == "split"
            overrides = resize.hold_batch(overrides, global_batch, is_split=is_split)
        self._config = replace(self._config, overrides=overrides)

    def _make_reference(self, outcome: Outcome, workers: int) -> _Reference:
        """Return an undisturbed run's steps, and have later runs record the variables that it changed."""
        steps = [row for row in outcome.steps if row["step"] <= self.report.steps]
        changed = {
            name: variable["holder"]
            for row in steps
            for name, variable in row.get("variables", {}).items()
        }
        variables = {**changed, **self._instructions.variables}
        self._instructions = replace(self._instructions, variables=variables)
        return _Reference(workers, steps, outcome.files, outcome.of_kind("repeat"))

    def _keep_own_batch(self) -> None:
        """Stop imposing a global batch. Unless the user holds one, sizes then differ in their steps."""
        self._set_overrides(None, self._config.overrides.epoch_steps)
        if self._held_policy:
            return
        self._skipped_across_workers |= {SAMPLES, LR, LOSS, STATE}
        text = (
            "This script does not run with the check's constant global batch, so it kept its own. Runs "
            "on two workers were compared with each other, and a resize was checked only for errors."
        )
        self._warn(Hazard("note", text))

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

    def _run_scenarios(self) -> bool:
        """Run those that are compared with a reference. Return whether training agrees in all of them."""
        last = self.report.steps
        boundary, middle = choose_fault_steps(_first_worker(self._reference.steps))

        outcome = self._launch(f"two {self._unit}", 2, [None], finish_step=last)
        self._two_workers = outcome.steps
        self._fails_after_training = outcome.find_error(after_training=True) is not None
        self._warn(*hazards.find_worker_hazards(outcome))
        if self._reference.workers == 2:
            self._reference.repeat = outcome
        if not self._agrees(self._reference, outcome, outcome.find_error()):
            return False
        two = self._make_reference(outcome, 2)
        if self._reference.workers == 2:
            two = self._reference
        return (
            self._survives_resume(boundary, middle)
            and self._survives_replacement(two, boundary)
            and self._survives_join(middle)
        )

    def _survives_resume(self, boundary: int, middle: int) -> bool:
        last = self.report.steps
        reference = self._reference
        late = choose_late_step(_first_worker(reference.steps), max(boundary, middle)) or last
        # A worker announces its leave in one more step.
        stops = sorted({max(1, step - 1) for step in (middle, boundary, late) if step < last})
        # An Accelerate script evaluates and saves at an epoch's end, and a stop may come amid them.
        ends = [row["step"] for row in reference.steps if row["ends_epoch"] and row["step"] < last]
        free = [step for step in ends if {step - 1, step}.isdisjoint(stops)]
        evaluated = (free or ends or [None])[0] if self._setup["has_adapter"] else None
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
        if error is None and starts > reference.workers and not self._setup["sync_rule"]:
            detail = "the resumed run started again from the first step"
            error = Difference(step=stop_steps[0] + 1, quantity=ERROR, detail=detail)
        return self._agrees(reference, resumed, error)

    def _survives_replacement(self, two: _Reference, boundary: int) -> bool:
        """Kill rank 0 after it has ended epochs. The other worker waits, so every rank has a counterpart."""
        if STATE in self._skipped:
            return True
        last = self.report.steps
        kill = max(1, min(boundary + 2, last - 2))
        replaced = self._launch(
            "kill and replace rank 0", 2, [None], minimum=2, kill_step=kill, finish_step=last
        )
        return self._agrees(two, replaced, replaced.find_error(is_kill_planned=True))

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
        if joined.is_refused and self._imposes_batch and not self._held_policy:
            # A worker that trains alone has had two micro-batches per step only because of the check.
            self._keep_own_batch()
            joined = self._launch("kill and join", 2, [None], **instructions)
        error = joined.find_error(is_kill_planned=True)
        if error and error.worker == instructions["survivor"] and not joined.is_refused:
            # The same kill did no harm at a fixed size.
            error = replace(error, cause=causes.explain_resize_error())
        if not self._agrees(self._reference, joined, error):
            return False
        if not comparison.list_restarts(joined.steps):
            text = f"No worker joined within {last} steps, so joins are not checked. Raise --steps."
            self._warn(Hazard("note", text))
        has_compared_sizes = any(
            row["workers"] == 1 for row in (*self._reference.steps, *joined.steps)
        )
        return has_compared_sizes or self._survives_leave(self._choose_shrink_step(middle) - 1)

    def _choose_shrink_step(self, middle: int) -> int:
        if not self._held_policy:
            return min(2, middle)
        # In an accumulation, a rank's running count would be lost under any policy.
        updates = (row["step"] for row in self._reference.steps if not row.get("is_accumulated"))
        return min(min(updates, default=1) + 1, max(2, self.report.steps // 2))

    def _survives_leave(self, step: int) -> bool:
        """Let rank 0 train alone. If the script has read its rank, no worker does so after rank 0's kill."""
        if not (self._imposes_batch or self._held_policy):
            return True
        left = self._launch("leave", 2, [None], leave_step=step, finish_step=self.report.steps)
        if left.is_refused and not self._held_policy:
            self._keep_own_batch()
            return True
        error = left.find_error()
        if error and not left.is_refused:
            error = replace(error, cause=causes.explain_resize_error())
        return self._agrees(self._reference, left, error)

    def _check_resize(self, plan: CheckPlan) -> None:
        report, setup = self.report, self._setup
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
            self._conclude(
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
        if self._setup:
            self._warn(*hazards.find_caveats(outcome))
        return outcome

    def _warn(self, *found: Hazard) -> None:
        self.report.warnings = list(dict.fromkeys([*self.report.warnings, *found]))

    def _conclude(self, verdict: str, difference: Difference, scenario: str | None = None) -> None:
        report = self.report
        report.verdict = verdict
        report.differences.append(replace(difference, scenario=scenario or report.scenarios[-1]))
        report.difference = report.differences[0]
        report.scenario = report.difference.scenario

    def _is_listed(self, difference: Difference) -> bool:
        return any(difference.subject == other.subject for other in self.report.differences)

    def _skip(self, names: set[str], reason: str, *, is_inconclusive: bool = False) -> None:
        self._skipped |= names
        self._warn(Hazard("note", reason))
        if is_inconclusive and not self.report.differences:
            self.report.verdict = "inconclusive"

    def _skip_expected_differences(self) -> None:
        if rule := self._setup["sync_rule"]:
            self._skip(
                {LR, LOSS, STATE},
                f"Under {rule} the weights depend on the workers by design. To compare them, check "
                "the script with the default sync rule too.",
            )
        if self._rounds_differently:
            # Nor are the losses of a split batch comparable, if they are sums.
            self._skipped_across_workers |= {LOSS} if self._held_policy else {LOSS, STATE}
        if not self._setup["has_fixed_order"]:
            self._skip(
                {SAMPLES, LOSS, STATE},
                'With replayable=False, worker_data= or shards="fixed", the samples depend '
                "on the workers.",
            )
        if not self._held_policy:
            for row in self._reference.steps:
                self._skipped_across_workers.update(row.get("changed_buffers", ()))
        effects = across_sizes.list_batch_effects(self._reference.steps)
        if self._held_policy == "split" and across_sizes.LOCAL_NORM in effects:
            self._skip_weights_across_sizes(effects)  # Its effect may be small, but is never zero.

    def _skip_weights_across_sizes(self, effects: Sequence[str]) -> None:
        self._skipped_across_workers |= {LOSS, STATE}
        self.report.not_checked.append(
            f"the weights on another number of workers. They differ, because {' and '.join(effects)}. "
            "To find other causes, check the script without that"
        )

    @property
    def _rounds_differently(self) -> bool:
        """Whether runs of different sizes add more than two terms, whose sum depends on their order."""
        has_own_batch = bool(self._held_policy) and not self._imposes_batch
        return self._config.allows_fsdp or self._held_policy == "split" or has_own_batch

    def _agrees(self, reference: _Reference, outcome: Outcome, error: Difference | None) -> bool:
        """Compare the latest scenario with a reference, and list its new differences.

        Returns:
            Whether training agrees. If it does not, all later differences may be consequences.
        """
        scenario = self.report.scenarios[-1]
        has_other_size = any(row["workers"] != reference.workers for row in outcome.steps)
        restarts = comparison.list_restarts(outcome.steps)
        for difference in self._list_differences(reference, outcome, has_other_size):
            if error is not None and error.step <= difference.step:
                break
            if self._is_listed(difference):
                continue
            if self._is_temporary(difference, reference, outcome, has_other_size=has_other_size):
                continue
            if has_other_size and _is_edited_after_resize(difference, reference, outcome):
                cause = causes.STATISTICS_FOLLOW_SIZE
                self._conclude("different", replace(difference, cause=cause), scenario)
                self._statistics_follow_size = True
                continue
            earlier = [row for row in restarts if row["step"] <= difference.step]
            if self._is_excused(difference, reference, has_other_size=has_other_size):
                continue
            if has_other_size and not earlier and self._is_imposed(difference, outcome):
                continue
            cause = self._explain(difference, reference, outcome, earlier)
            if has_other_size and cause != causes.NOT_REPEATABLE:
                cause = self._explain_by_policy(difference, outcome) or cause
            self._conclude("different", replace(difference, cause=cause), scenario)
            if not difference.is_beside_weights:
                return False
        has_other_steps = self._setup["sync_rule"] or (has_other_size and not self._imposes_batch)
        if error is None and outcome.last_step < self.report.steps and not has_other_steps:
            error = Difference(
                step=outcome.last_step + 1,
                quantity=ERROR,
                detail=outcome.message
                or f"training ended, instead of after step {self.report.steps}",
            )
        if error is not None:
            self._conclude("different", error, scenario)
            return False
        if self._held_policy == "constant":
            self._judge_repeats(outcome, scenario)
        # Variables and files may depend on the workers, but not on a restart.
        if restarts and not has_other_size and STATE not in self._skipped:
            self._temporaries.update(self._name_unequal_variables(reference, outcome.steps))
            self._compare_files(reference, outcome, scenario)
        return True

    def _list_differences(
        self, reference: _Reference, outcome: Outcome, has_other_size: bool
    ) -> Iterator[Difference]:
        """Yield the differences in order, except in what the caller has stopped comparing meanwhile."""

        def list_skipped() -> set[str]:
            return self._skipped | (self._skipped_across_workers if has_other_size else set())

        for found in comparison.list_differences(
            reference.steps,
            outcome.steps,
            list_skipped(),
            rounds_differently=has_other_size and self._rounds_differently,
        ):
            if list_skipped().isdisjoint((found.quantity, found.name)):
                yield found

    def _is_temporary(
        self,
        difference: Difference,
        reference: _Reference,
        outcome: Outcome,
        *,
        has_other_size: bool,
    ) -> bool:
        """Whether it is in a part that the loop overwrites in each step. Its effects are still compared."""
        if not difference.name.startswith(("registered", RANK)):
            return False
        if has_other_size and difference.subject in self._temporary_parts:
            return True
        is_temporary = comparison.is_set_again(difference, reference.steps, outcome.steps)
        if is_temporary:
            self._temporary_parts.add(difference.subject)
        return is_temporary

    def _explain_by_policy(self, difference: Difference, outcome: Outcome) -> str:
        """Return the cause of a difference between sizes, if the way to hold the batch explains it."""
        if not self._held_policy or difference.quantity == SAMPLES:
            return ""
        if self._held_policy == "constant" and (repeats := self._list_repeats(outcome)):
            return self._explain_repeat(repeats[0])
        if (difference.quantity, difference.name) in comparison.list_split_entries(
            self._two_workers
        ):
            return ""  # It differs between the ranks of one run.
        if self._held_policy == "split":
            return causes.SPLIT_FOLLOWS_SIZE
        return self._explain_repeat(None)

    def _list_repeats(self, outcome: Outcome) -> list[Row]:
        """Return what a loop body did for each micro-batch, in a scenario or in a reference on one worker."""
        return outcome.of_kind("repeat") or self._reference.body_actions

    def _explain_repeat(self, repeat: Row | None) -> str:
        return causes.explain_repeat(
            repeat, self._held_samples if self._setup["can_split"] else None
        )

    def _judge_repeats(self, outcome: Outcome, scenario: str) -> None:
        """Report a repeated loop body, although the steps that were compared agree."""
        repeats = self._list_repeats(outcome)
        if not repeats or any(
            found.cause == self._explain_repeat(repeats[0]) for found in self.report.differences
        ):
            return
        repeat = across_sizes.find_lasting_repeat(repeats)
        if (
            STATE in self._skipped | self._skipped_across_workers
        ):  # Nothing shows that it is harmless.
            repeat = repeat or repeats[0]
        if repeat is None:
            text = "The compared steps agree, but other results may depend on the workers."
            self._warn(Hazard("held_batch", f"{text} {self._explain_repeat(repeats[0])}"))
            return
        found = Difference(
            step=repeat["step"],
            quantity=STATE,
            worker=repeat["worker"],
            name=f"{REPEATED} body",
            detail=f"on one worker, the script {repeat['action']}, for each of a step's batches",
            cause=self._explain_repeat(repeat),
        )
        if not self._is_listed(found):
            self._conclude("different", found, scenario)

    def _name_unequal_variables(self, reference: _Reference, steps: Sequence[Row]) -> list[str]:
        """Return the variables that differ in some steps, other than those known to differ in any run."""
        repeated = reference.repeat.steps if reference.repeat else []
        unrepeatable = comparison.name_unequal_variables(reference.steps, repeated)
        names = comparison.name_unequal_variables(reference.steps, steps)
        return [name for name in names if name not in unrepeatable]

    def _explain(
        self,
        difference: Difference,
        reference: _Reference,
        outcome: Outcome,
        restarts: Sequence[Row],
    ) -> str:
        """Return the likely cause. ``restarts`` has the first steps of the new workers up to then."""
        if self._repeat_differs(difference, reference):
            return causes.NOT_REPEATABLE
        if self._split_entries is None:
            self._split_entries = comparison.list_split_entries(self._two_workers)
        is_split = (difference.quantity, difference.name) in self._split_entries
        cause = causes.likely_cause(difference, after_restart=bool(restarts), is_split=is_split)
        if not restarts or any(row["workers"] != reference.workers for row in outcome.steps):
            return cause
        is_entry = difference.is_beside_weights and not difference.name.startswith((FILE, "buffer"))
        if is_entry and comparison.is_lost_at_restart(difference, reference.steps, restarts):
            return cause
        steps = [row for row in outcome.steps if row["step"] <= difference.step]
        names = self._name_unequal_variables(reference, steps)
        names = [name for name in names if f"{VARIABLE} {name}" != difference.name]
        if is_entry:
            return causes.explain_later_change(difference, names)
        return causes.add_variables(cause, names)

    def _compare_files(self, reference: _Reference, outcome: Outcome, scenario: str) -> None:
        """List the differences in what the script wrote."""
        if reference.files is None or outcome.files is None:
            return
        self.report.compared_files = list(reference.files.directory.list_paths())
        restarts = comparison.list_restarts(outcome.steps)
        for finding in reference.files.compare(
            outcome.files, lambda: self._repeat(reference).files
        ):
            name = f"{FILE} {finding.path}: {finding.entry}"
            found = Difference(
                step=self.report.steps, quantity=STATE, name=name, detail=finding.text
            )
            if self._is_listed(found):
                continue
            if not finding.doubt:
                cause = self._explain(found, reference, outcome, restarts)
                self._conclude("different", replace(found, cause=cause), scenario)
            elif finding.path not in self._doubtful_files:
                self._doubtful_files.add(finding.path)
                self._warn(
                    Hazard("file", f'In the run "{scenario}", {finding.text}. {finding.doubt}')
                )

    def _is_imposed(self, difference: Difference, outcome: Outcome) -> bool:
        """If the check's own batch can explain a difference between sizes, warn and return True.

        That batch gives a lone worker two micro-batches per step, which some scripts never have.
        """
        if self._held_policy or self._setup["accumulates"] or difference.quantity == SAMPLES:
            return False
        if (difference.quantity, difference.name) in comparison.list_split_entries(outcome.steps):
            return False
        is_part = difference.name.startswith("registered")
        self._skipped_across_workers |= {difference.name} if is_part else {LR, LOSS, STATE}
        text = (
            "The result changes when one worker takes both micro-batches of a step, which this "
            "script's settings never ask for. With a batch_policy or a micro_batch, look for code that "
            "runs once per micro-batch. What it affects was compared only between runs of one size."
        )
        self._warn(Hazard("note", text))
        return True

    def _is_excused(
        self, difference: Difference, reference: _Reference, *, has_other_size: bool
    ) -> bool:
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
        if has_other_size and self._follows_statistics(difference, reference):
            return True
        if self._repeat_differs(difference, reference):
            if difference.name.startswith(_MAY_HOLD_TIMERS):
                text = (
                    f"The {difference.name} differs between identical runs, and was not compared."
                )
                self._skip({difference.name}, text)
            else:
                text = f"{causes.NOT_REPEATABLE} Losses and state could not be compared. Give it a seed."
                self._skip({LOSS, STATE}, text, is_inconclusive=True)
            return True
        if self._held_policy:
            return has_other_size and self._follows_division(difference, reference)
        reasons = sorted(name for name in self._skipped_across_workers if name.startswith("buffer"))
        if self._setup["batch_norm"] == "sync":
            reasons = ['batch_norm="sync"']
        reasons += self._list_changing_rank_state(difference.step)
        if any(row.get("has_collectives") for row in reference.steps):
            reasons = ["a torch.distributed collective"]
        if not (has_other_size and reasons):
            return False
        self._skipped_across_workers |= {LOSS, STATE}
        text = (
            f"The step depends on the number of workers through {reasons[0]}, as it does under "
            "DDP. Losses and state were compared only between runs of one size."
        )
        self._warn(Hazard("note", text))
        return True

    def _follows_division(self, difference: Difference, reference: _Reference) -> bool:
        """If a held batch's result follows its division even in a correct script, say so and return True."""
        effects = across_sizes.list_batch_effects(reference.steps)
        if self._held_policy == "split":
            own = self._list_changing_rank_state(difference.step)
            effects += [
                f"each rank has its own {name.removeprefix(f'{RANK} ')}" for name in own[:1]
            ]
        else:  # Its micro-batches are the same at every size.
            is_rounded = self._rounds_differently and across_sizes.LOW_PRECISION in effects
            effects = [across_sizes.LOW_PRECISION] if is_rounded else []
        if effects:
            self._skip_weights_across_sizes(effects)
        return bool(effects)

    def _follows_statistics(self, difference: Difference, reference: _Reference) -> bool:
        """Whether BatchNorm's running statistics explain a difference between sizes.

        As under DDP, they are rank 0's if each worker has its rank's batch. A worker that has both batches
        pools them. That leaves training as it is, but changes averaged models and validation scores.
        """
        if difference.is_statistic and reference.steps[0]["has_ddp_batches"]:
            self._statistics_follow_size = True
            return True
        return self._statistics_follow_size and difference.is_beside_weights

    def _list_changing_rank_state(self, step: int) -> list[str]:
        """Return the entries of per-rank parts that differ between ranks, and that ``step`` changes."""
        states = {(r["step"], r["rank"]): r.get("rank_state", {}) for r in self._two_workers}
        before, after, other = (states.get(at, {}) for at in [(step, 0), (step + 1, 0), (step, 1)])
        return [
            name
            for name, value in before.items()
            if name.startswith(RANK) and after.get(name, value) != value != other.get(name)
        ]

    def _repeat(self, reference: _Reference) -> Outcome:
        if reference.repeat is None:
            reference.repeat = self._launch(
                "reference again", reference.workers, [None], finish_step=self.report.steps
            )
        return reference.repeat

    def _repeat_differs(self, difference: Difference, reference: _Reference) -> bool:
        """Return whether a reference shows such a difference when it is merely run again."""
        repeat = self._repeat(reference)
        if reference.unrepeatable is None:
            reference.unrepeatable = {}
            for other in comparison.list_differences(reference.steps, repeat.steps, self._skipped):
                reference.unrepeatable.setdefault((other.quantity, other.name), other.step)
        first = reference.unrepeatable.get((difference.quantity, difference.name))
        return first is not None and first <= difference.step


def _is_running(pid: object) -> bool:
    with contextlib.suppress(OSError):
        return isinstance(pid, int) and os.kill(pid, 0) is None
    return False
