"""Train the runs of ``shoal advise TRAIN.PY`` within its limits, and record them for a resume.

``short_runs`` chooses the runs, and ``script_advice`` writes the result.
"""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from shoal._support.foreign_files import has_signature, list_taken, refuse_taken
from shoal._support.format import format_duration
from shoal._support.journal import Journal, read
from shoal._support.masking import mask_secrets
from shoal.distributed.control.metric_names import name_metric
from shoal.errors import ResumableStop, UsageError
from shoal.report.run import find_run
from shoal.scaling.recorded import RecordedSchedule
from shoal.study.advise import growing_batch, short_runs
from shoal.study.advise.earlier_run import convert_run, is_trainer_run, read_run
from shoal.study.advise.growing_batch import GrowingOption
from shoal.study.advise.loss_surface import Observation
from shoal.study.advise.script_options import AdviceSettings, OptionTable
from shoal.study.advise.short_runs import RunSettings, SampleBudget, ScalingEstimate
from shoal.study.advise.step_time import StepTime
from shoal.study.scripts.originals import undoing_writes
from shoal.study.scripts.pilot import inspect_script
from shoal.study.scripts.process import TrialServer
from shoal.study.scripts.whole_runs import JOURNAL_SIGNATURE, WholeRun, WholeRuns
from shoal.study.studied_script import ScriptCommand, StudiedScript

_FEWEST_STEPS = 64
_PROGRESS_SECONDS = 30
_TRAINING_LOSS = "the mean training loss of the last tenth of the steps"


class _Metric(NamedTuple):
    """What judges a run. If larger values are better, the loss of the predictions is their negative."""

    name: str
    is_larger_better: bool = False


@dataclass(frozen=True, kw_only=True)
class ScriptMeasurement:
    """The script's ``own`` run, and what the shortened runs say about it.

    Attributes:
        metric: The name of the loss that was compared, or None for the training loss.
        is_larger_better: Whether that is a score such as an accuracy instead.
        first_loss: The training loss of the script's first step.
        final_loss: The loss or score of ``own`` that the predictions aim at.
        trainings: The samples of the shortened runs over those of ``own``.
        total_trainings: Also counts the steps that inspect the script, and ``own`` if it was trained.
        announced_trainings: The limit on ``total_trainings``. Only the runs of earlier calls exceed it.
        default_lrs: Those of the script's optimizers.
        earlier: The finished run that took the place of the script's own training, if any.
        replaces_growth: Whether the script's batch grows, and ``own`` had its final one throughout.
        gpus: This machine's, or 0 if the script does not train on one.
        is_trainer: Whether a Hugging Face or Lightning trainer runs the script's loop.
        planned_schedule: The whole schedule of ``script.rate_arguments``, also if ``own`` stopped early.
    """

    script: StudiedScript
    own: WholeRun
    metric: str | None
    is_larger_better: bool
    first_loss: float
    final_loss: float
    trainings: float
    total_trainings: float
    announced_trainings: float
    default_lrs: list[float]
    table: OptionTable
    growing: GrowingOption | None
    earlier: Path | None
    replaces_growth: bool
    gpus: int
    is_trainer: bool
    planned_schedule: dict[str, Any] | None

    @property
    def loss_name(self) -> str:
        if self.metric and self.own.late_value is not None:
            return f"the mean of {self.metric} over several validations near the end"
        return self.metric or _TRAINING_LOSS


class _MissingValueError(Exception):
    """A shortened run ended without the metric."""


def measure_script(
    command: ScriptCommand,
    directory: Path,
    *,
    log: Callable[[str], object],
    settings: AdviceSettings | None = None,
    metric: str | None = None,
    max_steps: int | None = None,
    run: Path | None = None,
    max_trainings: float | None = None,
    max_seconds: float = math.inf,
) -> ScriptMeasurement:
    """Train the script and its shortened runs. Those that ``directory`` has are not repeated.

    Args:
        metric: A loss that the script reports. By default the metric by which its trainer chooses the
            best model, or ``val/loss``, or else the training loss.
        run: A finished run that takes the place of the script's own training.
        max_trainings: A limit on all samples, in units of the script's own run. The default
            depends on the largest batch that the settings allow.

    Raises:
        UsageError: The script cannot be measured in this way. The message says why.
        ResumableStop: The time limit was reached, or ``max_trainings`` allows no table.
    """
    settings = settings or AdviceSettings()
    _check_unused(directory)
    if run and is_trainer_run(find_run(run)):
        log(
            f"{run} is a trainer's run, which records no losses or rates. So the script trains again."
        )
        run = None
    earlier, values = read_run(find_run(run), command) if run else (None, {})
    own_cost = 0 if earlier else 1
    least = own_cost + short_runs.SMALLEST_LIMIT
    if max_trainings is not None and max_trainings < least:
        raise UsageError(
            f"--max-trainings must be at least {least:g}, got {max_trainings:g}."
            + " An earlier --run of the script saves one." * own_cost
        )
    clock = _Clock(max_seconds, log)
    with undoing_writes(Path.cwd()), closing(TrialServer()) as server:
        script, facts = inspect_script(server, command, max_steps)
        first_samples = facts["global_batch"]
        if final_batch := facts["grows_to"]:
            log(f"The batch of {script.path} grows to {final_batch}. The advice keeps it constant.")
            script, facts = inspect_script(server, command, max_steps, final_batch)
            first_samples += final_batch
        if max_steps:  # The arguments plan the schedule for the script's own length.
            script = replace(script, rate_arguments=None)
        judge = _choose_metric(metric, facts.get("best_metric"))
        name, is_trainer = judge.name, "trainer" in facts
        batch = int(earlier.global_batch[0]) if earlier else facts["global_batch"]
        steps = len(earlier) if earlier else max_steps or facts["steps"]
        _check_size(script, batch, steps)
        batch_ratio = settings.find_max_batch(script, batch) / batch
        limit = max_trainings or own_cost + short_runs.plan_trainings(batch_ratio)
        usual = min(limit, own_cost + short_runs.FIRST_TRAININGS)
        log(
            f"{script.path} trains {steps:,} steps at global batch {batch}. The advice costs at most "
            f"{limit:g} times its samples{', that training included' * own_cost}. If few workers pay, "
            f"it costs about {usual:.1f} times. --max-trainings sets the limit."
        )
        _check_kept_runs(directory, script, facts, log)
        runs = WholeRuns(server, script, directory / "runs.jsonl", name, clock.check, averages=True)
        first_samples += _try_larger_batch(runs, batch, facts).samples
        if earlier:
            own = convert_run(earlier, values, name, facts)
        else:
            own = runs.train_own(batch, steps, limit=max_steps, imposes_batch=bool(final_batch))
            _check_size(script, batch, own.steps)
        if not metric and _find_whole_table(runs, replace(own, value=None)):
            own = replace(own, value=None)  # That advice had to compare the training loss.
        # The last run may take a few more samples than planned, while it waits for a validation.
        reserve = own.patience_steps * batch
        budget = SampleBudget(
            own.samples, (limit - own_cost) * own.samples - reserve, first_samples
        )
        communication = StepTime(compute_seconds=0).with_link(
            settings.link, script.gradient_bytes, facts["largest_tensor_bytes"]
        )
        own_workers = int(statistics.mode(earlier.workers)) if earlier else 1
        while True:
            if own.value is None:
                _explain_training_loss(script, own, name, metric, log)
            final_loss = _read_value(own, own)
            is_larger_better = judge.is_larger_better and own.value is not None
            score = name if is_larger_better else None
            log(f"The script's own run ends at {_describe_value(final_loss, score)}.")
            if not earlier:
                seconds = (limit - own_cost) * own.steps * own.step_seconds
                log(
                    f"The shortened runs train for up to {format_duration(seconds, coarse=True)}, plus "
                    "each one's start-up and validation."
                )
            shortened = _ShortenedRuns(
                runs,
                own,
                settings,
                budget,
                own_cost,
                log,
                communication=communication,
                own_workers=own_workers,
                score=score,
            )
            try:
                table = shortened.measure_constant_batches()
                growing = shortened.offer_growing_batch(table, can_train=not is_trainer)
                break
            except _MissingValueError:
                own = replace(own, value=None)
    return ScriptMeasurement(
        script=script,
        own=own,
        metric=None if own.value is None else name,
        is_larger_better=is_larger_better,
        first_loss=facts["first_loss"] or 0.0,
        final_loss=final_loss,
        trainings=(budget.spent_samples - first_samples) / own.samples,
        total_trainings=own_cost + budget.spent_samples / own.samples,
        announced_trainings=limit,
        default_lrs=facts["default_lrs"],
        table=table,
        growing=growing,
        earlier=run,
        replaces_growth=bool(final_batch),
        gpus=facts["gpus"],
        is_trainer=is_trainer,
        planned_schedule=facts["planned_schedule"] if script.rate_arguments else None,
    )


def _choose_metric(given: str | None, best: tuple[str, bool] | None) -> _Metric:
    """``best`` is the trainer's own name of its best model's metric, and whether larger is better."""
    key, is_larger_better = best or ("loss", False)
    own = _Metric(name_metric(key, "evaluate"), is_larger_better)
    name = name_metric(given or key, "evaluate")
    return own if name == own.name else _Metric(name)


class _ShortenedRuns:
    """Trains runs that are compared with the ``own`` one, and counts their samples.

    Args:
        score: The name of the compared metric, if larger values of it are better.
    """

    def __init__(
        self,
        runs: WholeRuns,
        own: WholeRun,
        settings: AdviceSettings,
        budget: SampleBudget,
        own_cost: int,
        log: Callable[[str], object],
        *,
        communication: StepTime,
        own_workers: int,
        score: str | None,
    ) -> None:
        self._runs = runs
        self._own = own
        self._settings = settings
        self._budget = budget
        self._own_cost = own_cost
        self._log = log
        self._communication = communication
        self._own_workers = own_workers
        self._score = score
        self._max_batch = settings.find_max_batch(runs.script, own.global_batch)
        self._step_seconds: list[float] = []
        self._table_runs = _find_whole_table(runs, own)
        self._stored_growing = runs.list_stored(own, batch_growth=growing_batch.DOUBLES_AT)

    def measure_constant_batches(self) -> OptionTable:
        own = self._own
        estimate = short_runs.estimate_scaling(
            self.train,
            Observation(own.global_batch, own.steps, 1.0, self._to_loss(_read_value(own, own))),
            self._budget,
            max_batch=self._max_batch,
            largest_wins=lambda estimate: self._tabulate(estimate).largest_wins(),
            epoch_samples=self._runs.script.samples,
            stored=_list_settings(self._runs.list_stored(own)),
            first_runs=_list_settings(self._table_runs),
            describe_loss=lambda loss: _describe_value(self._to_loss(loss), self._score),
        )
        return self._tabulate(estimate)

    def _to_loss(self, value: float) -> float:
        """Negate a score, or undo that. A run that has diverged has inf in both forms."""
        return -value if self._score and math.isfinite(value) else value

    def offer_growing_batch(self, table: OptionTable, *, can_train: bool) -> GrowingOption | None:
        """Count the stored runs with a growing batch, and train another only on request."""
        self._budget.spent_samples += sum(run.samples for run in self._stored_growing)
        spare = self._budget.count_left() if self._settings.offers_growth and can_train else 0
        stored = _list_settings(self._stored_growing)
        return growing_batch.offer(table, self._runs.script.local_batch, self.train, spare, stored)

    def train(self, batch: int, steps: int, rate: float, growth: tuple[float, ...] = ()) -> float:
        run = self._runs.train(self._own, batch, steps, rate, batch_growth=growth)
        if run not in self._stored_growing:
            self._budget.spent_samples += run.samples
        value = _read_value(run, self._own)
        if batch == self._own.global_batch and not growth and math.isfinite(value):
            self._step_seconds.append(run.step_seconds)
        spent = self._own_cost + self._budget.spent_samples / self._own.samples
        self._log(
            f"Global batch {'growing to ' if growth else ''}{batch}, {steps:,} steps, lr factor "
            f"{rate:.3g}: {self._score or 'loss'} {value:.4g} ({spent:.2f} trainings so far)"
        )
        return self._to_loss(value)

    def _tabulate(self, estimate: ScalingEstimate) -> OptionTable:
        settings, script, own_batch = self._settings, self._runs.script, self._own.global_batch
        local_batch = settings.find_local_batch(script, own_batch)
        measured_seconds = statistics.median(self._step_seconds) * local_batch / own_batch
        seconds = settings.step_seconds or measured_seconds
        return OptionTable(
            estimate=estimate,
            settings=settings,
            step_time=replace(self._communication, compute_seconds=seconds),
            local_batch=local_batch,
            max_batch=self._max_batch,
            own_workers=self._own_workers,
        )


def _describe_value(value: float, score: str | None) -> str:
    return f"{score} {value:.4g}" if score else f"a loss of {value:.4g}"


def _read_value(run: WholeRun, own: WholeRun) -> float:
    """Return the loss or score by which ``run`` is compared with the script's ``own``."""
    if own.value is None:
        return run.train_loss
    if run.value is None:
        raise _MissingValueError
    if own.late_value is None or run.late_value is None:
        return run.value
    return run.late_value


def _list_settings(runs: Sequence[WholeRun]) -> list[RunSettings]:
    return [RunSettings(run.global_batch, run.steps, run.lr_factor) for run in runs]


def _find_whole_table(runs: WholeRuns, own: WholeRun) -> list[WholeRun]:
    """Return the stored runs of a fixed table if it is complete. Its last two have a larger batch."""
    stored = runs.list_stored(own, only_table=True)
    large = [run.train_loss for run in stored if run.global_batch > own.global_batch]
    return stored if len(large) >= 2 and any(map(math.isfinite, large)) else []


def _try_larger_batch(runs: WholeRuns, batch: int, facts: Mapping[str, Any]) -> WholeRun:
    """Train one step, so that a script that refuses another rate or batch does so at once."""
    flat = RecordedSchedule.fit({0: [{"lr": 0.0} for _ in facts["base_lrs"]]}, 1)
    start = WholeRun(
        global_batch=batch,
        steps=1,
        lr_factor=1.0,
        samples=0,
        step_seconds=0.0,
        value=None,
        train_loss=math.inf,
        schedule=flat.to_dict(),
    )
    return runs.train(start, short_runs.LARGE * batch, 1, 1.0)


def _check_unused(directory: Path) -> None:
    has_starts = has_signature(directory / "starts.jsonl", rb'\A\{"command":\["script:')
    if not (has_starts or has_signature(directory / "runs.jsonl", JOURNAL_SIGNATURE)):
        taken = list_taken(directory, ("runs.jsonl", "runs.old", "starts.jsonl", "advice.txt"))
        refuse_taken(directory, taken, "advice", "--out")


def _check_kept_runs(
    directory: Path, script: StudiedScript, facts: Mapping[str, Any], log: Callable[[str], object]
) -> None:
    """Set the kept runs aside if the same command now starts differently, as after a changed config."""
    journal, file = directory / "runs.jsonl", directory / "starts.jsonl"
    command = [script.fingerprint(), script.path, *mask_secrets(script.arguments)]
    keys = ("global_batch", "samples", "steps", "gradient_bytes", "first_loss")
    start = [*(facts[key] or 0 for key in keys), *facts["base_lrs"], *facts["default_lrs"]]
    rows: list[Any] = read(file) if file.exists() else []
    before = next((row["start"] for row in reversed(rows) if row["command"] == command), None)
    # The first loss rounds differently on another processor.
    is_same = before and len(before) == len(start) and np.allclose(before, start, 1e-4, 0)
    if is_same and journal.exists():
        log(f"Reusing the runs in {journal}. Delete it to train them again.")
    elif before and journal.exists():
        log(
            f"The first step of {script.path} differs from the last time, so its runs start afresh."
        )
        journal.replace(journal.with_suffix(".old"))
    if not is_same:
        with Journal(file) as starts:
            starts.append({"command": command, "start": start})


class _Clock:
    """Enforces the time limit, and shows the progress of a long run."""

    def __init__(self, max_seconds: float, log: Callable[[str], object]) -> None:
        self._shown = time.monotonic()
        self._deadline = self._shown + max_seconds
        self._log = log

    def check(self, step: int, steps: int) -> None:
        if (now := time.monotonic()) > self._deadline:
            raise ResumableStop(
                f"The time limit is over at step {step:,} of {steps:,}. The same command resumes after "
                "the last finished run, so the limit must allow for one run."
            )
        if not step:
            self._shown = now
        elif now > self._shown + _PROGRESS_SECONDS:
            self._log(f"  step {step:,} of {steps:,}")
            self._shown = now


def _check_size(script: StudiedScript, batch: int, steps: int) -> None:
    if steps < _FEWEST_STEPS:
        raise UsageError(
            f"{script.path} trains {steps} steps, which is too few to shorten. Give it at least "
            f"{_FEWEST_STEPS}."
        )
    if short_runs.LARGE * batch > (script.samples or math.inf):
        raise UsageError(
            f"{script.path} has {script.samples:,} samples, which is less than {short_runs.LARGE} "
            f"times its batch of {batch}. Give it more data or a smaller batch."
        )


def _explain_training_loss(
    script: StudiedScript, own: WholeRun, name: str, given: str | None, log: Callable[[str], object]
) -> None:
    if name in own.reported:
        reason = f"{script.path} does not report {name} at or soon after the last step of every run"
    else:
        reason = f"{script.path} reports no {name} in its loop"
        reason += f", only {', '.join(own.reported)}" if own.reported else ""
    if given:
        raise UsageError(f"Cannot compare {name}: {reason}. Correct or omit --metric.")
    log(f"Comparing {_TRAINING_LOSS}, because {reason}. Pass --metric to compare another loss.")
