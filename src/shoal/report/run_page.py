"""The HTML page of a training run."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, cast

import numpy as np

from shoal._support.format import format_duration
from shoal._support.names import format_csv
from shoal.launcher.outputs.noise_scale import format_noise
from shoal.report.figures import overview
from shoal.report.html import (
    NARROW_INCHES,
    WIDE_INCHES,
    PageFigure,
    render_svg,
    write_page,
)
from shoal.report.run import COLUMNS, MEMBERSHIP_EVENTS, Row, RunData, as_list, load_run, to_float
from shoal.report.series import sample_range
from shoal.report.text import format_count, format_elapsed, format_number, summarize_run

if TYPE_CHECKING:
    from matplotlib.figure import Figure


CSV_ROWS = 20_000


def write_run_page(
    directory: Path, run: RunData | None = None, figures: Sequence[PageFigure] = ()
) -> Path:
    """Write ``directory/report.html``, with ``figures`` first. Pass ``run`` if it is loaded."""
    run = run if run is not None else load_run(directory)

    def draw(width: float) -> Figure:
        return overview(run, width=width)

    lead, rest = _sentences(summarize_run(run))
    titles = [_describe_event(row) for row in run.events]
    return write_page(
        directory,
        "run.html.j2",
        figures=figures,
        name=run.name,
        lead=lead,
        rest=rest,
        standing=_describe_status(run),
        dataset=str(run.summary.get("dataset") or ""),
        began=_format_start_time(run),
        notes=run.notes,
        wide=render_svg(draw, WIDE_INCHES, "wide", summarize_run(run), titles),
        narrow=render_svg(draw, NARROW_INCHES, "narrow", summarize_run(run), titles),
        has_steps=len(run.steps) > 0,
        csv=steps_csv(run),
        csv_every=_csv_every(run),
        events=[_format_event(row) for row in run.events if row["kind"] != "checkpoint"],
        decisions=[_describe_decision(row) for row in run.decisions],
        noise=format_noise(run.noise_scale) if run.noise_scale else [],
        checkpoints=_checkpoints(run),
        comparison=_comparison(run.summary),
        accounts=_list_sample_counts(run),
        rounds=_rounds(run),
        workers=_workers(run),
        config=_config(run.config),
    )


def _sentences(text: str) -> tuple[str, str]:
    """Split the headline into two sentences after its first clause."""
    lead, _, rest = text.rstrip(".").partition("; ")
    return f"{lead}.", f"{rest[:1].upper()}{rest[1:]}." if rest else ""


def _describe_event(row: Row) -> str:
    """Describe an event in one line."""
    parts = [str(row["kind"]).replace("_", " ")]
    names = row.get("names")
    if isinstance(names, (list, tuple)) and names:
        parts.append("of " + ", ".join(map(str, names)))
    if "workers_before" in row and "workers_after" in row:
        parts.append(f"({row['workers_before']} → {row['workers_after']} workers)")
    text = " ".join(parts)
    if math.isfinite(to_float(row.get("at"))):
        text += f", sample {format_count(to_float(row['at']))}"
    pause = to_float(row.get("seconds_without_progress"))
    return text + (f", {format_duration(pause)} without progress" if math.isfinite(pause) else "")


def _describe_decision(row: Row) -> str:
    names = ", ".join(map(str, as_list(row.get("names"))))
    action = f"Released {names}. " if row["kind"] == "release" else ""
    return f"{format_elapsed(to_float(row['seconds']))} · {action}{row.get('reason', '')}"


def steps_csv(run: RunData) -> str:
    """Return the committed steps as CSV, evenly subsampled to at most ``CSV_ROWS`` rows."""
    columns = [getattr(run.steps, name)[:: _csv_every(run)] for name in COLUMNS]
    cells = [["" if np.isnan(value) else f"{value:.10g}" for value in column] for column in columns]
    return format_csv([COLUMNS, *zip(*cells, strict=True)])


def _csv_every(run: RunData) -> int:
    return max(1, math.ceil(len(run.steps) / CSV_ROWS))


def _describe_status(run: RunData) -> str:
    if not run.finished:
        return "not finished"
    if run.summary.get("resumable"):
        return "stopped cleanly, can be resumed"
    code = run.summary.get("exit_code")
    return f"failed with exit code {code}" if code else "finished"


def _format_start_time(run: RunData) -> str:
    """Return the local time of the first event, or an empty string."""
    times = [to_float(row.get("time")) for row in (*run.events, *run.evaluations)]
    known = [value for value in times if math.isfinite(value) and value > 86_400]
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(min(known))) if known else ""


def _format_event(row: Row) -> dict[str, str]:
    names = row.get("names") or row.get("worker")
    who = ", ".join(map(str, names)) if isinstance(names, (list, tuple)) else str(names or "")
    before, after = to_float(row.get("workers_before")), to_float(row.get("workers_after"))
    lr, target = to_float(row.get("lr")), to_float(row.get("lr_target"))
    pause = to_float(row.get("seconds_without_progress"))
    known = math.isfinite(before) and math.isfinite(after)
    moves = math.isfinite(target) and not math.isclose(lr, target, rel_tol=1e-9)
    return {
        "kind": str(row["kind"]).replace("_", " "),
        "mark": str(row["kind"]),
        "light": "" if row["kind"] in MEMBERSHIP_EVENTS else "light",
        "time": format_elapsed(to_float(row.get("seconds"))),
        "samples": format_count(to_float(row.get("at"))),
        "step": format_count(to_float(row.get("step"))),
        "workers": f"{format_count(before)} → {format_count(after)}" if known else "–",
        "who": who or "–",
        "global_batch": format_count(to_float(row.get("global_batch"))),
        "lr": f"{format_number(lr)} → {format_number(target)}" if moves else format_number(lr),
        "ramp_end": format_count(to_float(row.get("ramp_end_step"))),
        "pause": format_duration(pause) if math.isfinite(pause) else "–",
    }


def _checkpoints(run: RunData) -> str:
    rows = [row for row in run.events if row["kind"] == "checkpoint"]
    if not rows:
        return ""
    last = rows[-1]
    many = "1 checkpoint" if len(rows) == 1 else f"{format_count(len(rows))} checkpoints"
    return f"{many}, the last at sample {format_count(to_float(last['at']))}."


def _comparison(summary: Row) -> list[tuple[str, str]]:
    """List this run's accuracy and its baselines, if the summary has any."""
    rows = (
        ("this run", "accuracy"),
        ("a fixed number of workers", "accuracy_static"),
        ("learning rate scaled without a ramp", "accuracy_linear_at_once"),
    )
    found = [(name, to_float(summary.get(key))) for name, key in rows]
    shown = [(name, format_number(value, 4)) for name, value in found if math.isfinite(value)]
    return shown if len(shown) > 1 else []


def _list_sample_counts(run: RunData) -> list[tuple[str, str]]:
    rows = [("expected", to_float(run.summary.get("samples_expected")))]
    rows += [(key, float(run.counts[key])) for key in ("used", "repeated", "missed") if run.counts]
    rows += [("restarts of survivors", to_float(run.summary.get("restarts_of_survivors")))]
    return [(name, format_count(value)) for name, value in rows if math.isfinite(value)]


def _rounds(run: RunData) -> list[tuple[str, str]]:
    """Summarize sync rounds. All-reduce has none."""
    totals = [row for row in run.rounds if row["kind"] == "rounds"]
    if not totals:
        return []
    held = [row for row in run.rounds if row["kind"] == "round"]
    last = totals[-1]
    found = [("rule", str(last.get("rule"))), ("trigger", str(last.get("trigger")))]
    if held:
        found.append(("rounds written", format_count(len(held))))
        leaders = Counter(str(row.get("leader")) for row in held)
        name, most = leaders.most_common(1)[0]
        found.append(("led most", f"{name}, {100 * most / len(held):.0f} % of rounds"))
    found.append(
        ("theoretical payload", f"{format_count(to_float(last.get('payload_bytes')))} bytes")
    )
    for kind in ("replaced", "refused", "lost_round", "lock_in"):
        several = sum(row["kind"] == kind for row in run.rounds)
        if several:
            found.append((kind.replace("_", " "), format_count(several)))
    for row in totals:
        seconds = cast("Mapping[str, object]", row.get("seconds_by_phase") or {})
        waited = to_float(seconds.get("quorum")) if "quorum" in seconds else 0.0
        exchanged = to_float(seconds.get("exchange")) if "exchange" in seconds else 0.0
        found.append(
            (f"{row.get('worker')} wait, communication", f"{waited:.2f} s, {exchanged:.2f} s")
        )
    return found


def _workers(run: RunData) -> list[dict[str, object]]:
    """Format worker rows. Spans are (left, width) in percent of the x axis."""
    low, high = sample_range(run)
    return [
        {
            "name": worker.name,
            "steps": format_count(worker.steps),
            "samples": "–" if worker.samples is None else format_count(worker.samples),
            "came": worker.came,
            "went": worker.went
            if run.finished or "at step" in worker.went
            else "active at the last step",
            "spells": [
                (
                    round(100 * (spell.first_samples - low) / (high - low), 2),
                    round(100 * (spell.last_samples - spell.first_samples) / (high - low), 2),
                )
                for spell in worker.spells
            ],
        }
        for worker in run.workers
    ]


def _config(config: Row) -> list[tuple[str, list[tuple[str, str]]]]:
    """Group the configuration: top-level values first, then each nested object."""
    plain = [
        (key, _format_value(value))
        for key, value in config.items()
        if not isinstance(value, Mapping)
    ]
    groups = [("run", plain)] if plain else []
    for key, value in config.items():
        if isinstance(value, Mapping) and value:
            groups.append((key.replace("_", " "), _flatten(value)))
    return [(name, [(key.replace("_", " "), text) for key, text in rows]) for name, rows in groups]


def _flatten(values: Mapping[object, object], under: str = "") -> list[tuple[str, str]]:
    rows: list[tuple[str, str]] = []
    for key, value in values.items():
        name = f"{under}{key}"
        if isinstance(value, Mapping):
            rows += _flatten(value, f"{name} · ")
        else:
            rows.append((name, _format_value(value)))
    return rows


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
