"""``shoal advise TRAIN.PY``: advice for a script from shortened runs."""

from __future__ import annotations

import hashlib
import itertools
import json
import math
import re
import shlex
import statistics
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from shoal._support.console import echo
from shoal._support.fs import atomic_write
from shoal._support.journal import read
from shoal.errors import UsageError
from shoal.launcher.outputs.goal import list_reports
from shoal.launcher.outputs.summary import to_json
from shoal.report.run import find_run, load_run
from shoal.report.tables import Column, Table
from shoal.study.advise import advice
from shoal.study.advise.advice import Forecast, format_duration, format_number, parse_duration
from shoal.study.advise.script_runs import EarlierRun, ScriptMeasurement, measure_script
from shoal.study.advise.short_runs import LARGE, MARGIN, SHORT
from shoal.study.advise.step_time import StepTime, parse_link

_BATCH_FACTORS = (1, 2, 4, 8)
_LOOP = re.compile(rb"^\s*for .*\.(?:epochs|steps)\(", re.MULTILINE)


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
    path: Path,
    arguments: Sequence[str],
    *,
    out: Path | None,
    run: Path | None,
    metric: str | None,
    max_steps: int | None,
    max_trainings: float | None,
    time_limit: str | None,
    deadline: str | None,
    budget: float | None,
    price: float | None,
    local_batch: int | None,
    step_seconds: float | None,
    link: str | None,
    as_json: bool,
) -> None:
    """Measure the script, and print the table and the command. The arguments are the options."""
    deadline_seconds = parse_duration(deadline, "--deadline") if deadline else None
    link = link or "10gbe"
    parse_link(link)  # Fail before the training.
    directory = out or Path("advice") / path.stem
    measured = measure_script(
        path,
        arguments,
        directory,
        log=partial(echo, err=True),
        metric=metric,
        max_steps=max_steps,
        earlier=run and _read_run(find_run(run), path, arguments),
        max_trainings=max_trainings or math.inf,
        max_seconds=parse_duration(time_limit, "--time-limit") if time_limit else math.inf,
    )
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
        f"Times are modeled from {format_number(seconds)} s per step of {local_batch} samples, "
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
    if run is not None and len((own.schedule or {})["groups"]) > 1:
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
    echo(to_json(document) if as_json else text)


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
        steps = Forecast(1, 1 / MARGIN, MARGIN).scale(estimate.predict_steps(batch))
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
            is_extrapolated=batch > LARGE * own_batch,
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
            estimate.tuned_share < SHORT
        ),
        "The script seems to have several training loops. Only the first was measured, and the "
        "command trains only that.": len(_LOOP.findall(Path(measured.script.path).read_bytes()))
        > 1,
        "A training loss is noisy and does not show overfitting. Call fleet.evaluate inside the "
        "loop.": measured.metric is None,
    }
    return [text for text, applies in warnings.items() if applies]


def _tabulate(options: Sequence[ScriptOption], chosen: ScriptOption) -> Table[ScriptOption]:
    columns: list[Column[ScriptOption]] = [
        *advice.list_columns(chosen, [], "samples"),
        Column("worker time", lambda option: 3600 * option.worker_hours, format_duration),
        *([Column("cost", "cost", format_number)] if chosen.cost else []),
        Column("--max-steps", "max_steps"),
        Column("--lr-factor", "lr_factor", "{:g}"),
    ]
    return Table(options, columns, note="> advised, * extrapolated")


def _read_run(directory: Path, path: Path, arguments: Sequence[str]) -> EarlierRun:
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
    return EarlierRun(
        global_batch=int(steps.global_batch[0]),
        lrs=steps.lr.tolist(),
        losses=steps.loss.tolist(),
        values={name: value for step, name, value in list_reports(inside) if step == len(steps)},
    )
