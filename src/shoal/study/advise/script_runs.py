"""``shoal advise TRAIN.PY``: train shortened runs of a script, and advise from their results.

The runs keep to limits, and are recorded for a resume. The method is in ``short_runs``.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import math
import re
import shlex
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from shoal._support.format import format_duration
from shoal._support.fs import atomic_write
from shoal._support.journal import Journal, read
from shoal.distributed.control.metric_names import name_metric
from shoal.errors import ResumableStop, UsageError
from shoal.launcher.outputs.summary import list_reports
from shoal.report.run import StepColumns, find_run, load_run
from shoal.report.tables import Column, Table
from shoal.scaling.recorded import RecordedSchedule
from shoal.study.advise import advice, short_runs
from shoal.study.advise.advice import Forecast
from shoal.study.advise.short_runs import ScalingEstimate
from shoal.study.advise.step_time import StepTime
from shoal.study.scripts.originals import undoing_writes
from shoal.study.scripts.pilot import inspect_script
from shoal.study.scripts.process import TrialServer
from shoal.study.scripts.whole_runs import WholeRun, WholeRuns
from shoal.study.studied_script import StudiedScript

_FEWEST_STEPS = 64
_PROGRESS_SECONDS = 30
_TRAINING_LOSS = "the mean training loss of the last tenth of the steps"
_BATCH_FACTORS = (1, 2, 4, 8)
_LOOP = re.compile(rb"^\s*for .*\.(?:epochs|steps)\(", re.MULTILINE)


@dataclass(frozen=True, kw_only=True)
class ScriptMeasurement:
    """The script's ``own`` run, and what the shortened ``runs`` say about it.

    Attributes:
        metric: The name of the loss that was compared, or None for the training loss.
        trainings: The samples of ``runs`` over those of ``own``.
        default_lrs: Those of the script's optimizers.
        earlier: The finished run that took the place of the script's own training, if any.
    """

    script: StudiedScript
    own: WholeRun
    runs: list[WholeRun]
    metric: str | None
    final_loss: float
    trainings: float
    default_lrs: list[float]
    estimate: ScalingEstimate
    earlier: Path | None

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
    run: Path | None = None,
    max_trainings: float = math.inf,
    max_seconds: float = math.inf,
) -> ScriptMeasurement:
    """Train the script and its shortened runs. Those that ``directory`` has are not repeated.

    Args:
        metric: A loss that the script reports. By default ``val/loss``, or else the training loss.
        run: A finished run that takes the place of the script's own training.
        max_trainings: A limit on all samples, in units of the script's own run.

    Raises:
        UsageError: The script cannot be measured in this way. The message says why.
        ResumableStop: A limit was reached.
    """
    earlier, values = _read_run(find_run(run), path, arguments) if run else (None, {})
    own_cost = 0 if earlier else 1
    least = own_cost + short_runs.count_trainings(short_runs.FEWEST_RATES)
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
        batch = int(earlier.global_batch[0]) if earlier else facts["global_batch"]
        steps = len(earlier) if earlier else max_steps or facts["steps"]
        _check_size(script, batch, steps)
        log(
            f"{script.path} trains {steps:,} steps at global batch {batch}. The advice costs "
            f"{'that training and ' * own_cost}{least - own_cost:.1f} to "
            f"{short_runs.count_trainings(most_rates):.1f} times its samples in shortened runs."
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
            own = _convert_run(earlier, values, name, facts)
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
            short = runs.train(own, global_batch, steps, factor)
            trained[global_batch, steps, factor, own.value is None] = short
            if (loss := short.train_loss if own.value is None else short.value) is None:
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
                seconds = short_runs.count_trainings(most_rates) * own.steps * own.step_seconds
                log(f"The shortened runs train for up to {format_duration(seconds, coarse=True)}.")
            try:
                estimate = short_runs.estimate_scaling(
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
        earlier=run,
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
        reason = f"{script.path} reports no {name} in its loop"
        reason += f", only {', '.join(own.reported)}" if own.reported else ""
    if given:
        raise UsageError(f"Cannot compare {name}: {reason}. Correct or omit --metric.")
    log(f"Comparing {_TRAINING_LOSS}, because {reason}. Pass --metric to compare another loss.")


def _convert_run(
    run: StepColumns, values: Mapping[str, float], metric: str, facts: Mapping[str, Any]
) -> WholeRun:
    """A run records the first group's rates, so the others keep their initial ratios to it."""
    base_lrs = facts["base_lrs"]
    if facts["cycles_momentum"] or not base_lrs[0]:
        raise UsageError(
            "A run records only its first parameter group's learning rate, which does not describe "
            "this script's schedule. Omit --run."
        )
    steps = len(run)
    rows = {
        step: [{"lr": float(run.lr[step]) * base / base_lrs[0]} for base in base_lrs]
        for step in range(0, steps, -(-steps // 4096))
    }
    late = run.loss[-(steps // 10) :].tolist()
    return WholeRun(
        global_batch=int(run.global_batch[0]),
        steps=steps,
        lr_factor=1.0,
        samples=steps * int(run.global_batch[0]),
        step_seconds=math.nan,
        value=values.get(metric),
        train_loss=sum(late) / len(late),
        reported=sorted(values),
        schedule=RecordedSchedule.fit(rows, steps).to_dict(),
    )


@dataclass(frozen=True, kw_only=True)
class ScriptOption:
    """The predictions for one worker count. A command trains ``max_steps`` at ``lr_factor``."""

    workers: int
    global_batch: int
    steps: Forecast
    samples: float
    seconds: Forecast
    worker_hours: float
    cost: float | None
    max_steps: int
    lr_factor: float
    is_extrapolated: bool


def advise_from_short_runs(
    measured: ScriptMeasurement,
    directory: Path,
    *,
    link: str,
    local_batch: int | None,
    step_seconds: float | None,
    deadline_seconds: float | None,
    budget: float | None,
    price: float | None,
) -> tuple[dict[str, Any], str]:
    """Return the advice as JSON and as text. ``directory`` keeps the text and the schedule."""
    script, own = measured.script, measured.own
    schedule = _keep_schedule(
        directory, {**(own.schedule or {}), "default_lrs": measured.default_lrs}
    )
    # Workers can share the micro-batches that the script accumulates.
    local_batch = local_batch or min(script.micro_batch, own.global_batch)
    own_batch = [r.step_seconds for r in measured.runs if r.global_batch == own.global_batch]
    seconds = step_seconds or statistics.median(own_batch) * local_batch / own.global_batch
    step_time = StepTime(compute_seconds=seconds).with_link(link, script.gradient_bytes)
    options = list_options(measured, step_time, local_batch, price)
    times = {workers: option.seconds.value for workers, option in options.items()}
    chosen = options[advice.choose_workers(times, deadline_seconds, budget, price or 1.0)]
    settings = {
        "--workers": chosen.workers,
        "--global-batch": chosen.global_batch,
        "--max-steps": chosen.max_steps,
        "--lr-factor": chosen.lr_factor,
        "--schedule": schedule,
    }
    words = [str(word) for setting in settings.items() for word in setting]
    command = shlex.join(["shoal", "run", *words, script.path, *script.arguments])
    headline = _write_headline(measured, chosen, options[1])
    warnings = _list_warnings(measured)
    timing = "measured on one worker"
    if local_batch != own.global_batch:
        timing = f"scaled from one worker's step of {own.global_batch}"
    notes = [
        f"The loss is {measured.loss_name}. The script ends at {measured.final_loss:.4g}, after "
        f"{own.steps:,} steps at global batch {own.global_batch}.",
        f"Times are modeled from {advice.format_number(seconds)} s per step of {local_batch} samples, "
        f"{'as given' if step_seconds else timing}, and "
        f"{script.gradient_bytes / 1e6:.3g} MB of gradients over --link {link}. They exclude startup "
        "and evaluation.",
        f"The shortened runs had one seed, and took {measured.trainings:.2f} times the script's samples.",
    ]
    if (longer := chosen.max_steps / chosen.steps.value) > 1.01:
        notes.append(
            f"To reach the loss reliably, the command trains {longer:.2f} times the predicted steps."
        )
    if step_time.communication_seconds(2) > step_time.compute_seconds:
        notes.append(
            f"All-reduce is slow here. `shoal advise RUN --link {link}` compares sync rules."
        )
    if (run := measured.earlier) is not None and len((own.schedule or {})["groups"]) > 1:
        notes.append(f"{run} recorded the first parameter group's rates. The others follow them.")
    document = {
        "headline": headline,
        "workers": chosen.workers,
        "local_batch": local_batch,
        "metric": measured.metric,
        "final_loss": measured.final_loss,
        "trainings": measured.trainings,
        "estimate": asdict(measured.estimate),
        "options": [asdict(option) for option in options.values()],
        "warnings": warnings,
        "notes": notes,
        "command": command,
    }
    table = _tabulate(list(options.values()), chosen)
    text = "\n".join([*advice.format_verdict(headline, warnings, table, notes), "", command])
    atomic_write(directory / "advice.txt", text + "\n")
    return document, text


def _keep_schedule(directory: Path, schedule: dict[str, Any]) -> Path:
    """Return a file with this schedule, and leave those of earlier commands as they are."""
    text = json.dumps(schedule)
    paths = (directory / f"schedule{f'-{n}' * (n > 1)}.json" for n in itertools.count(1))
    path = next(path for path in paths if not path.exists() or path.read_text() == text)
    atomic_write(path, text)
    return path


def list_options(
    measured: ScriptMeasurement, step_time: StepTime, local_batch: int, price: float | None
) -> dict[int, ScriptOption]:
    """Predict for one worker and for up to 8 times the script's batch, but for no smaller one."""
    estimate, own_batch = measured.estimate, measured.own.global_batch
    batches = {1: own_batch}
    for times in _BATCH_FACTORS:
        if (batch := times * own_batch) <= (measured.script.samples or math.inf):
            batches.setdefault(max(batch // local_batch, 1), batch)
    options: dict[int, ScriptOption] = {}
    for workers, batch in batches.items():
        steps = Forecast(1, 1 / short_runs.MARGIN, short_runs.MARGIN).scale(
            estimate.predict_steps(batch)
        )
        compute = step_time.compute_seconds * batch / (workers * local_batch)
        seconds = steps.scale(compute + step_time.communication_seconds(workers))
        hours = seconds.value * workers / 3600
        length = math.ceil(steps.high)
        factor = estimate.predict_rate(batch, length)
        if batch == own_batch and length >= estimate.steps:  # The script's own run is shorter.
            length, factor = estimate.steps, 1.0
        unit = 10 ** (math.floor(math.log10(factor)) - 2)
        options[workers] = ScriptOption(
            workers=workers,
            global_batch=batch,
            steps=steps,
            samples=steps.value * batch,
            seconds=seconds,
            worker_hours=hours,
            cost=price and hours * price,
            max_steps=length,
            lr_factor=float(f"{math.floor(factor / unit + 1e-9) * unit:.3g}"),
            is_extrapolated=batch > short_runs.LARGE * own_batch,
        )
    return options


def _write_headline(measured: ScriptMeasurement, chosen: ScriptOption, one: ScriptOption) -> str:
    if chosen is one:
        return f"1 worker reaches the script's loss in about {one.steps.value:,.0f} steps."
    speedup = one.seconds.value / chosen.seconds.value
    return (
        f"{chosen.workers} workers reach the script's loss in about {chosen.steps.value:,.0f} steps "
        f"instead of {measured.own.steps:,}. By the model of the time, that is {speedup:.1f}x sooner "
        f"than one worker at a tuned rate, for {chosen.workers / speedup:.1f}x the worker-hours."
    )


def _list_warnings(measured: ScriptMeasurement) -> list[str]:
    estimate = measured.estimate
    warnings = {
        "The best learning rate was at the edge of those tried. Multiply the script's by "
        f"{estimate.short_rate:.3g}, and run the command again.": not estimate.is_rate_inside,
        "An eighth of the steps at a tuned rate already beat the script's loss, so the steps are "
        "extrapolated. Tune or shorten the script, and run the command again.": (
            estimate.tuned_share < short_runs.SHORT
        ),
        "The larger batch needed no more samples than the script's, so the table assumes perfect "
        "scaling. The speed-ups may be too high.": estimate.critical_batch == math.inf,
        "The script seems to have several training loops. Only the first was measured, and the "
        "command trains only that.": len(_LOOP.findall(Path(measured.script.path).read_bytes()))
        > 1,
        "A training loss is noisy and does not show overfitting. Validate inside the loop, and pass "
        "that loss as --metric.": measured.metric is None,
    }
    return [text for text, applies in warnings.items() if applies]


def _tabulate(options: Sequence[ScriptOption], chosen: ScriptOption) -> Table[ScriptOption]:
    columns: list[Column[ScriptOption]] = [
        *advice.list_columns(chosen, [], "samples"),
        Column("worker time", lambda option: 3600 * option.worker_hours, advice.format_duration),
        *([Column("cost", "cost", advice.format_number)] if chosen.cost else []),
        Column("--max-steps", "max_steps"),
        Column("--lr-factor", "lr_factor", "{:g}"),
    ]
    return Table(options, columns, note="> advised, * extrapolated")


def _read_run(
    directory: Path, path: Path, arguments: Sequence[str]
) -> tuple[StepColumns, dict[str, float]]:
    """Return the steps of a finished run of the script, and the metrics of its last step."""
    run = load_run(directory)
    steps = run.steps
    command: Any = run.config.get("command", [])
    logs = [directory / "events.jsonl", *sorted(directory.glob("logged/*.jsonl"))]
    rows: list[Any] = [row for log in logs if log.exists() for row in read(log)]
    faults = {
        "has another script or other arguments": len(command) < 2
        or (Path(command[1]).name, command[2:]) != (path.name, list(arguments)),
        "had another version of the script": any(
            row.get("script_sha256") not in (None, hashlib.sha256(path.read_bytes()).hexdigest())
            for row in rows
        ),
        "has not finished": not any(row.get("kind") == "finish" for row in rows),
        "has no constant global batch": len(set(steps.global_batch)) != 1,
        "was started with --lr-factor, --schedule or --advice": any(
            row.get("overrides", {}).keys() & {"lr_factor", "schedule"} for row in rows
        ),
    }
    if fault := next((text for text, applies in faults.items() if applies), None):
        raise UsageError(f"The run {directory} {fault}. Pass another --run, or omit it.")
    # What follows the loop is often the test set's.
    end = max(i for i, row in enumerate(rows) if row.get("kind") == "finish")
    inside = [row for i, row in enumerate(rows) if i < end or "kind" not in row]
    return steps, {name: value for step, name, value in list_reports(inside) if step == len(steps)}
