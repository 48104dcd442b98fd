"""The HTML page of a training run."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, cast

import numpy as np

from shoal._support.format import format_duration
from shoal._support.names import format_csv
from shoal.report.columns import COLUMNS, Row, number
from shoal.report.figures import overview
from shoal.report.html import (
    NARROW_INCHES,
    WIDE_INCHES,
    render_svg,
    write_page,
)
from shoal.report.run import MEMBERSHIP, Run, load_run
from shoal.report.series import sample_range
from shoal.report.wording import clock, count, decimal, headline

if TYPE_CHECKING:
    from matplotlib.figure import Figure

CSV_ROWS = 20_000


def write(directory: Path, run: Run | None = None) -> Path:
    """Write ``directory/report.html``. Pass ``run`` if it is already loaded."""
    run = run if run is not None else load_run(directory)

    def draw(width: float) -> Figure:
        return overview(run, width=width)

    lead, rest = _sentences(headline(run))
    titles = [event_title(row) for row in run.events]
    return write_page(
        directory,
        "run.html.j2",
        name=run.name,
        lead=lead,
        rest=rest,
        standing=_standing(run),
        dataset=str(run.summary.get("dataset") or ""),
        began=_began(run),
        notes=run.notes,
        wide=render_svg(draw, WIDE_INCHES, "wide", headline(run), titles),
        narrow=render_svg(draw, NARROW_INCHES, "narrow", headline(run), titles),
        has_steps=len(run.steps) > 0,
        csv=steps_csv(run),
        csv_every=_csv_every(run),
        events=[_event(row) for row in run.events if row["kind"] != "checkpoint"],
        checkpoints=_checkpoints(run),
        comparison=_comparison(run.summary),
        accounts=_accounts(run),
        rounds=_rounds(run),
        workers=_workers(run),
        config=_config(run.config),
    )


def _sentences(text: str) -> tuple[str, str]:
    """Split the headline into two sentences after its first clause."""
    lead, _, rest = text.rstrip(".").partition("; ")
    return f"{lead}.", f"{rest[:1].upper()}{rest[1:]}." if rest else ""


def event_title(row: Row) -> str:
    """Describe an event in one line."""
    parts = [str(row["kind"]).replace("_", " ")]
    names = row.get("names")
    if isinstance(names, (list, tuple)) and names:
        parts.append("of " + ", ".join(map(str, names)))
    if "workers_before" in row and "workers_after" in row:
        parts.append(f"({row['workers_before']} → {row['workers_after']} workers)")
    text = " ".join(parts)
    if math.isfinite(number(row.get("at"))):
        text += f", sample {count(number(row['at']))}"
    pause = number(row.get("seconds_without_progress"))
    return text + (f", {format_duration(pause)} without progress" if math.isfinite(pause) else "")


def steps_csv(run: Run) -> str:
    """Return the committed steps as CSV, evenly subsampled to at most ``CSV_ROWS`` rows."""
    columns = [getattr(run.steps, name)[:: _csv_every(run)] for name in COLUMNS]
    cells = [["" if np.isnan(value) else f"{value:.10g}" for value in column] for column in columns]
    return format_csv([COLUMNS, *zip(*cells, strict=True)])


def _csv_every(run: Run) -> int:
    return max(1, math.ceil(len(run.steps) / CSV_ROWS))


def _standing(run: Run) -> str:
    if not run.finished:
        return "not finished"
    if run.summary.get("resumable"):
        return "stopped cleanly, can be resumed"
    code = run.summary.get("exit_code")
    return f"failed with exit code {code}" if code else "finished"


def _began(run: Run) -> str:
    """Return the local time of the first event, or an empty string."""
    times = [number(row.get("time")) for row in (*run.events, *run.evaluations)]
    known = [value for value in times if math.isfinite(value) and value > 86_400]
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(min(known))) if known else ""


def _event(row: Row) -> dict[str, str]:
    names = row.get("names") or row.get("worker")
    who = ", ".join(map(str, names)) if isinstance(names, (list, tuple)) else str(names or "")
    before, after = number(row.get("workers_before")), number(row.get("workers_after"))
    lr, target = number(row.get("lr")), number(row.get("lr_target"))
    pause = number(row.get("seconds_without_progress"))
    known = math.isfinite(before) and math.isfinite(after)
    moves = math.isfinite(target) and not math.isclose(lr, target, rel_tol=1e-9)
    return {
        "kind": str(row["kind"]).replace("_", " "),
        "mark": str(row["kind"]),
        "light": "" if row["kind"] in MEMBERSHIP else "light",
        "time": clock(number(row.get("seconds"))),
        "samples": count(number(row.get("at"))),
        "step": count(number(row.get("step"))),
        "workers": f"{count(before)} → {count(after)}" if known else "–",
        "who": who or "–",
        "global_batch": count(number(row.get("global_batch"))),
        "lr": f"{decimal(lr)} → {decimal(target)}" if moves else decimal(lr),
        "ramp_end": count(number(row.get("ramp_end_step"))),
        "pause": format_duration(pause) if math.isfinite(pause) else "–",
    }


def _checkpoints(run: Run) -> str:
    rows = [row for row in run.events if row["kind"] == "checkpoint"]
    if not rows:
        return ""
    last = rows[-1]
    many = "1 checkpoint" if len(rows) == 1 else f"{count(len(rows))} checkpoints"
    return f"{many}, the last at sample {count(number(last['at']))}."


def _comparison(summary: Row) -> list[tuple[str, str]]:
    """List this run's accuracy and its baselines, if the summary has any."""
    rows = (
        ("this run", "accuracy"),
        ("a fixed number of workers", "accuracy_static"),
        ("learning rate scaled without a ramp", "accuracy_linear_at_once"),
    )
    found = [(name, number(summary.get(key))) for name, key in rows]
    shown = [(name, decimal(value, 4)) for name, value in found if math.isfinite(value)]
    return shown if len(shown) > 1 else []


def _accounts(run: Run) -> list[tuple[str, str]]:
    rows = [("expected", number(run.summary.get("samples_expected")))]
    rows += [(key, float(run.counts[key])) for key in ("used", "repeated", "missed") if run.counts]
    rows += [("restarts of survivors", number(run.summary.get("restarts_of_survivors")))]
    return [(name, count(value)) for name, value in rows if math.isfinite(value)]


def _rounds(run: Run) -> list[tuple[str, str]]:
    """Summarize sync rounds. All-reduce has none."""
    totals = [row for row in run.rounds if row["kind"] == "rounds"]
    if not totals:
        return []
    held = [row for row in run.rounds if row["kind"] == "round"]
    last = totals[-1]
    found = [("rule", str(last.get("rule"))), ("trigger", str(last.get("trigger")))]
    if held:
        found.append(("rounds written", count(len(held))))
        leaders = Counter(str(row.get("leader")) for row in held)
        name, most = leaders.most_common(1)[0]
        found.append(("led most", f"{name}, {100 * most / len(held):.0f} % of rounds"))
    found.append(("theoretical payload", f"{count(number(last.get('payload_bytes')))} bytes"))
    for kind in ("replaced", "refused", "lost_round", "lock_in"):
        several = sum(row["kind"] == kind for row in run.rounds)
        if several:
            found.append((kind.replace("_", " "), count(several)))
    for row in totals:
        seconds = cast("Mapping[str, object]", row.get("seconds_by_phase") or {})
        waited = number(seconds.get("quorum")) if "quorum" in seconds else 0.0
        exchanged = number(seconds.get("exchange")) if "exchange" in seconds else 0.0
        found.append(
            (f"{row.get('worker')} wait, communication", f"{waited:.2f} s, {exchanged:.2f} s")
        )
    return found


def _workers(run: Run) -> list[dict[str, object]]:
    """Format worker rows. Spans are (left, width) in percent of the x axis."""
    low, high = sample_range(run)
    return [
        {
            "name": worker.name,
            "steps": count(worker.steps),
            "samples": "–" if worker.samples is None else count(worker.samples),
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
        (key, _value(value)) for key, value in config.items() if not isinstance(value, Mapping)
    ]
    groups = [("run", plain)] if plain else []
    for key, value in config.items():
        if isinstance(value, Mapping) and value:
            groups.append((key.replace("_", " "), _flat(value)))
    return [(name, [(key.replace("_", " "), text) for key, text in rows]) for name, rows in groups]


def _flat(values: Mapping[object, object], under: str = "") -> list[tuple[str, str]]:
    rows: list[tuple[str, str]] = []
    for key, value in values.items():
        name = f"{under}{key}"
        if isinstance(value, Mapping):
            rows += _flat(value, f"{name} · ")
        else:
            rows.append((name, _value(value)))
    return rows


def _value(value: object) -> str:
    if value is None:
        return "none"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}" if abs(value) >= 10_000 else str(value)
    if isinstance(value, float):
        return decimal(value, 6)
    if isinstance(value, (list, tuple)):
        return ", ".join(_value(part) for part in value)
    return str(value)
