"""Train the shortened runs of a user's script, within limits and with a record for a resume."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from shoal._support.format import format_duration
from shoal._support.journal import Journal, read
from shoal.distributed.control.metric_names import name_metric
from shoal.errors import ResumableStop, UsageError
from shoal.scaling.recorded import RecordedSchedule
from shoal.study.advise import short_runs
from shoal.study.advise.short_runs import ScalingEstimate, count_trainings, estimate_scaling
from shoal.study.scripts.originals import undoing_writes
from shoal.study.scripts.pilot import inspect_script
from shoal.study.scripts.process import TrialServer
from shoal.study.scripts.whole_runs import WholeRun, WholeRuns
from shoal.study.studied_script import StudiedScript

_FEWEST_STEPS = 64
_PROGRESS_SECONDS = 30
_TRAINING_LOSS = "the mean training loss of the last tenth of the steps"


@dataclass(frozen=True, kw_only=True)
class EarlierRun:
    """A finished run that takes the place of the script's own training.

    Attributes:
        lrs: The first parameter group's rate in each step.
        values: The metrics of its last step.
    """

    global_batch: int
    lrs: Sequence[float]
    losses: Sequence[float]
    values: dict[str, float]


@dataclass(frozen=True, kw_only=True)
class ScriptMeasurement:
    """The script's ``own`` run, and what the shortened ``runs`` say about it.

    Attributes:
        metric: The name of the loss that was compared, or None for the training loss.
        trainings: The samples of ``runs`` over those of ``own``.
        default_lrs: Those of the script's optimizers.
    """

    script: StudiedScript
    own: WholeRun
    runs: list[WholeRun]
    metric: str | None
    final_loss: float
    trainings: float
    default_lrs: list[float]
    estimate: ScalingEstimate

    @property
    def loss_name(self) -> str:
        return self.metric or _TRAINING_LOSS


class _MissingValueError(Exception):
    """A shortened run ended without the metric."""


def measure_script(
    path: Path,
    arguments: Sequence[str],
    directory: Path,
    *,
    log: Callable[[str], object],
    metric: str | None = None,
    max_steps: int | None = None,
    earlier: EarlierRun | None = None,
    max_trainings: float = math.inf,
    max_seconds: float = math.inf,
) -> ScriptMeasurement:
    """Train the script and its shortened runs. Those that ``directory`` has are not repeated.

    Args:
        metric: A loss that the script reports. By default ``val/loss``, or else the training loss.
        max_trainings: A limit on all samples, in units of the script's own run.

    Raises:
        UsageError: The script cannot be measured in this way. The message says why.
        ResumableStop: A limit was reached.
    """
    own_cost = 0 if earlier else 1
    least = own_cost + count_trainings(short_runs.FEWEST_RATES)
    if max_trainings < least:
        raise UsageError(
            f"--max-trainings must be at least {least:g}, got {max_trainings:g}."
            + " An earlier --run of the script saves one." * own_cost
        )
    spare = min((max_trainings - least) / short_runs.SHORT, short_runs.MOST_RATES)
    most_rates = min(short_runs.FEWEST_RATES + int(spare), short_runs.MOST_RATES)
    name = name_metric(metric or "loss", "evaluate")
    clock = _Clock(max_seconds, log)
    with undoing_writes(Path.cwd()), closing(TrialServer()) as server:
        script, facts = inspect_script(server, path, arguments, max_steps)
        batch = earlier.global_batch if earlier else facts["global_batch"]
        steps = len(earlier.lrs) if earlier else max_steps or facts["steps"]
        _check_size(script, batch, steps)
        log(
            f"{script.path} trains {steps:,} steps at global batch {batch}. The advice costs "
            f"{'that training and ' * own_cost}{least - own_cost:.1f} to "
            f"{count_trainings(most_rates):.1f} times its samples in shortened runs."
        )
        _check_kept_runs(directory, script, facts, log)
        runs = WholeRuns(server, script, directory / "runs.jsonl", name, clock.check)
        # What refuses another rate or batch should do so before the first whole training.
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
        runs.train(start, short_runs.LARGE * batch, 1, 1.0)
        if earlier:
            own = _convert_run(earlier, name, facts["base_lrs"], facts["cycles_momentum"])
        else:
            own = runs.train_own(batch, steps, limit=max_steps)
            _check_size(script, batch, own.steps)
        trained: dict[tuple[int, int, float, bool], WholeRun] = {}

        def count_spent() -> float:
            return sum(run.samples for run in trained.values()) / own.samples

        def train(global_batch: int, steps: int, factor: float) -> float:
            # Rounded lengths may exceed the plan by a few steps.
            if own_cost + count_spent() + (steps - 8) * global_batch / own.samples > max_trainings:
                raise ResumableStop(
                    f"The next run would exceed --max-trainings {max_trainings:g}. Raise it, and run "
                    "the same command to resume."
                )
            run = runs.train(own, global_batch, steps, factor)
            trained[global_batch, steps, factor, own.value is None] = run
            if (loss := run.train_loss if own.value is None else run.value) is None:
                raise _MissingValueError
            log(
                f"Global batch {global_batch}, {steps:,} steps, lr factor {factor:.3g}: loss "
                f"{loss:.4g} ({count_spent():.2f} trainings so far)"
            )
            return loss

        while True:
            if own.value is None:
                _explain_training_loss(script, own, name, metric, log)
            final_loss = own.train_loss if own.value is None else own.value
            log(f"The script's own run ends at a loss of {final_loss:.4g}.")
            if not earlier:
                seconds = count_trainings(most_rates) * own.steps * own.step_seconds
                log(f"The shortened runs train for up to {format_duration(seconds, coarse=True)}.")
            try:
                estimate = estimate_scaling(
                    train, batch, own.steps, final_loss, most_rates=most_rates
                )
                break
            except _MissingValueError:
                own = replace(own, value=None)
    return ScriptMeasurement(
        script=script,
        own=own,
        runs=list(trained.values()),
        metric=None if own.value is None else name,
        final_loss=final_loss,
        trainings=count_spent(),
        default_lrs=facts["default_lrs"],
        estimate=estimate,
    )


def _check_kept_runs(
    directory: Path, script: StudiedScript, facts: Mapping[str, Any], log: Callable[[str], object]
) -> None:
    """Set the kept runs aside if the same command now starts differently, as after a changed config."""
    journal, file = directory / "runs.jsonl", directory / "starts.jsonl"
    command = [script.fingerprint(), script.path, *script.arguments]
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
        reason = f"{script.path} reports {', '.join(own.reported) or 'no metric'} in its loop"
    if given:
        raise UsageError(f"Cannot compare {name}: {reason}. Correct or omit --metric.")
    log(f"Comparing {_TRAINING_LOSS}, because {reason}. --metric chooses another loss than {name}.")


def _convert_run(
    run: EarlierRun, metric: str, base_lrs: Sequence[float], cycles_momentum: bool
) -> WholeRun:
    """A run records the first group's rates, so the others keep their initial ratios to it."""
    if cycles_momentum or not base_lrs[0]:
        raise UsageError(
            "A run records only its first parameter group's learning rate, which does not describe "
            "this script's schedule. Omit --run."
        )
    steps = len(run.lrs)
    rows = {
        step: [{"lr": run.lrs[step] * base / base_lrs[0]} for base in base_lrs]
        for step in range(0, steps, -(-steps // 4096))
    }
    late = run.losses[-(steps // 10) :]
    return WholeRun(
        global_batch=run.global_batch,
        steps=steps,
        lr_factor=1.0,
        samples=steps * run.global_batch,
        step_seconds=math.nan,
        value=run.values.get(metric),
        train_loss=sum(late) / len(late),
        reported=sorted(run.values),
        schedule=RecordedSchedule.fit(rows, steps).to_dict(),
    )
