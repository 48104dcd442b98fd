"""The HTML page of a training run."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

import numpy as np

from shoal._support.format import format_duration
from shoal._support.names import format_csv
from shoal._support.thinning import count_merged
from shoal.check.doctor.run_config import get_section
from shoal.launcher.outputs.noise_scale import format_noise
from shoal.launcher.outputs.rounds import describe_rounds
from shoal.report.figures import overview, sample_range
from shoal.report.html import NARROW_INCHES, WIDE_INCHES, PageFigure, render_svg, write_page
from shoal.report.run import COLUMNS, Row, RunData, as_list, list_finite, load_run, to_float
from shoal.report.tables import MISSING, Column, Table
from shoal.report.text import (
    flatten_settings,
    format_count,
    format_elapsed,
    format_number,
    summarize_run,
)

CSV_ROWS = 20_000
# These are no settings. They hold for the step at which a worker described the run.
_PROGRESS_KEYS = ("step", "samples_seen", "lr", "lr_target", "multiplier")


def write_run_page(
    directory: Path, run: RunData | None = None, figures: Sequence[PageFigure] = ()
) -> Path:
    """Write ``directory/report.html``, with ``figures`` first. Pass ``run`` if it is loaded."""
    run = run if run is not None else load_run(directory, thinned=True)
    headline = summarize_run(run)
    tooltips = [_describe_event(row) for row in run.events]
    times = [t for t in list_finite((*run.events, *run.evaluations), "time") if t > 86_400]
    periods = [row for row in as_list(run.summary.get("wanted_workers")) if isinstance(row, dict)]
    noise = None if run.has_growing_batch else run.noise_scale

    def render(width: float, prefix: str) -> str:
        return render_svg(
            lambda inches: overview(run, width=inches), width, prefix, headline, tooltips
        )

    return write_page(
        directory,
        "run.html.j2",
        figures=figures,
        run=run,
        headline=headline,
        began=time.strftime("%Y-%m-%d %H:%M", time.localtime(min(times))) if times else "",
        wide=render(WIDE_INCHES, "wide"),
        narrow=render(NARROW_INCHES, "narrow"),
        csv=steps_csv(run),
        csv_every=_csv_every(run),
        events=Table([row for row in run.events if row["kind"] != "checkpoint"], _EVENT_COLUMNS),
        attempts=Table(list(run.attempts), _ATTEMPT_COLUMNS),
        periods=Table(periods, _PERIOD_COLUMNS),
        noise=format_noise(noise) if noise else [],
        cost=_describe_round_cost(run),
        leaders=_count_by((row for row in run.rounds if row["kind"] == "round"), "leader"),
        kinds=_count_by((*run.events, *run.rounds), "kind"),
        sample_range=sample_range(run),
        config=_config(run.config),
    )


def _describe_round_cost(run: RunData) -> str:
    """Return no text if the summary lacks the rounds' totals."""
    rounds = get_section(run.summary, "rounds")
    is_whole = all(list_finite([rounds], key) for key in ("count", "payload_bytes"))
    share = next(iter(list_finite([rounds], "time_share")), None)
    return describe_rounds({**rounds, "time_share": share}) if is_whole else ""


def _count_by(events: Iterable[Row], key: str) -> Counter[str]:
    counts: Counter[str] = Counter()
    for row in events:
        counts[str(row.get(key))] += count_merged(row)
    return counts


def _describe_event(row: Row) -> str:
    """Describe an event in one line."""
    text = str(row["kind"]).replace("_", " ")
    if names := as_list(row.get("names")):
        text += " of " + ", ".join(map(str, names))
    if "workers_before" in row and "workers_after" in row:
        text += f" ({row['workers_before']} → {row['workers_after']} workers)"
    if math.isfinite(to_float(row.get("at"))):
        text += f", sample {format_count(to_float(row['at']))}"
    pause = to_float(row.get("seconds_without_progress"))
    return text + (f", {format_duration(pause)} without progress" if math.isfinite(pause) else "")


def steps_csv(run: RunData) -> str:
    """Return the committed steps as CSV, evenly subsampled to at most ``CSV_ROWS`` rows."""
    columns = [getattr(run.steps, name)[:: _csv_every(run)] for name in COLUMNS]
    cells = [["" if np.isnan(value) else f"{value:.10g}" for value in column] for column in columns]
    return format_csv([COLUMNS, *zip(*cells, strict=True)])


def _csv_every(run: RunData) -> int:
    return max(1, math.ceil(len(run.steps) / CSV_ROWS))


def _read(key: str) -> Callable[[Row], float | None]:
    """Return a getter of an event's number. A damaged journal may hold anything there."""
    return lambda row: next(iter(list_finite([row], key)), None)


def _format_workers(row: Row) -> str:
    counts = [*list_finite([row], "workers_before"), *list_finite([row], "workers_after")]
    return " → ".join(map(format_count, counts)) if len(counts) == 2 else MISSING


def _format_names(names: object) -> str:
    return ", ".join(map(str, names if isinstance(names, list) else [names]))


def _name_start(attempt: Row) -> object:
    step = _read("resumed_step")(attempt)
    return f"step {format_count(step)}" if step else attempt.get("checkpoint")


def _format_lr(row: Row) -> str:
    lr = to_float(row.get("lr"))
    target = to_float(row.get("lr_target"))
    moves = math.isfinite(target) and not math.isclose(lr, target, rel_tol=1e-9)
    return f"{format_number(lr)} → {format_number(target)}" if moves else format_number(lr)


_EVENT_COLUMNS: list[Column[Row]] = [
    Column("Time", _read("seconds"), format_elapsed),
    Column("Samples", _read("at"), format_count),
    Column("Step", _read("step"), format_count),
    Column("Workers", _format_workers),
    Column("Names", lambda row: row.get("names") or row.get("worker") or None, _format_names),
    Column("Global batch", _read("global_batch"), format_count),
    Column("Learning rate", _format_lr),
    Column("Ramp ends", _read("ramp_end_step"), format_count),
    Column("No progress for", _read("seconds_without_progress"), format_duration),
]


def _config(config: Row) -> list[tuple[str, list[tuple[str, str]]]]:
    """Group the configuration: top-level values first, then each nested object."""
    config = {key: value for key, value in config.items() if key not in _PROGRESS_KEYS}
    if get_section(config, "scaling").get("name") == "unscaled":
        config["scaling"] = {"name": "unscaled"}  # Its reference batch does not affect the rate.
    plain = {key: value for key, value in config.items() if not isinstance(value, Mapping)}
    groups = [(k, v) for k, v in [("run", plain), *config.items()] if isinstance(v, Mapping) and v]
    return [(name.replace("_", " "), flatten_settings(v, _format_value)) for name, v in groups]


def _format_value(value: object) -> str:
    if value is None:
        return "none"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}" if abs(value) >= 10_000 else str(value)
    if isinstance(value, float):
        return format_number(value, 6)
    if isinstance(value, (list, tuple)):
        return ", ".join(_format_value(part) for part in value)
    return str(value)


_PERIOD_COLUMNS: list[Column[Row]] = [
    Column("From step", _read("step"), format_count),
    Column("Set by", lambda row: row.get("reason")),
    Column("Wanted workers", _read("wanted"), format_count),
    Column("Mean workers", _read("mean_workers"), format_number),
    Column("Duration", _read("seconds"), format_duration),
    Column("Worker-hours", _read("worker_hours"), format_number),
]

_ATTEMPT_COLUMNS: list[Column[Row]] = [
    Column("Ended at", _read("seconds"), format_elapsed),
    Column("Ended by", lambda row: row.get("reason")),
    Column("Workers", _read("workers"), format_count),
    Column("Optimizer steps", _read("steps"), format_count),
    Column("Steps lost", _read("lost_steps"), format_count),
    Column("Duration", _read("duration_seconds"), format_duration),
    Column("Resumed from", _name_start),
]
