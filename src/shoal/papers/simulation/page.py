"""The HTML page and figures of simulated runs."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from shoal._support.format import format_bytes, format_duration
from shoal._support.fs import write_json
from shoal.papers.simulation.record import SIMULATED, CostToTarget, SimulatedRun
from shoal.report.html import PageFigure, write_page
from shoal.report.panels import EVENT_STYLES, FAINT, INK, Axis, Chart, Panel, assign_styles
from shoal.report.tables import MISSING, Column, Table
from shoal.report.text import flatten_settings, format_count, format_number

Runs = Mapping[str, SimulatedRun]

_SHADES = {"computing": "#c9d3e0", "waiting": "#a6611a", "exchanging": "#2369bd"}
_MAX_BARS = 64
_format_traffic = partial(format_bytes, decimal=True)


def write_simulation(name: str, runs: Runs, out_dir: Path) -> Path:
    """Write ``report.html``, ``result.json`` and ``figures/``. Return the path of the page."""
    records = {key: run.to_dict() for key, run in runs.items()}
    document = {"name": name, "simulated": SIMULATED, "runs": records}
    write_json(out_dir / "result.json", document, indent=1)
    return write_page(
        out_dir,
        "simulation.html.j2",
        figures=[_plot_error(runs), _plot_idle_time(runs), _plot_membership(runs)],
        name=name,
        runs=runs,
        summaries=summarize_simulation(runs),
        tables=list(_tabulate(runs)),
        settings={key: flatten_settings(run.settings, str) for key, run in runs.items()},
    )


def summarize_simulation(runs: Runs) -> dict[str, str]:
    """Summarize each run in one line."""
    return {name: _summarize(run, _pick_metric(runs)) for name, run in runs.items()}


def _summarize(run: SimulatedRun, metric: str) -> str:
    text = (
        f"{format_count(run.used)} samples in {format_duration(run.virtual_seconds)} of virtual time, "
        f"{100 * run.idle_share:.1f} % idle, {_format_traffic(sum(run.counted_bytes.values()))} sent"
    )
    for model in _list_models(run)[:1]:
        score = run.evaluations[-1].scores.get(model, {}).get(metric, math.nan)
        text += f", {_spaced(metric)} {format_number(score, 3)} ({model})"
        if cost := run.reached.get(model):
            text += f", {_describe_target(cost)}"
    return f"{text}{'' if run.ended == 'finished' else f'; {run.ended}'} (simulated)"


def _describe_target(cost: CostToTarget) -> str:
    if cost.virtual_seconds is None:
        return "target missed"
    return f"target reached after {format_duration(cost.virtual_seconds)}"


def _spaced(name: str) -> str:
    return name.replace("_", " ")


def _tabulate(runs: Runs) -> Iterator[Table[Any]]:
    """Tabulate the costs, the final scores, the samples and any targets."""

    names = {id(run): name for name, run in runs.items()}
    run_name: Column[SimulatedRun] = Column("Run", lambda run: names[id(run)])
    yield Table(
        list(runs.values()),
        [run_name, *_COSTS],
        id="costs",
        title="Cost (simulated)",
        note="Bytes inside and between nodes are counted message by message on the links.",
    )
    by_model: list[Column[Any]] = [
        Column("Run", lambda row: row[0]),
        Column("Model", lambda row: row[1], _spaced),
    ]
    last = {name: run.evaluations[-1].scores for name, run in runs.items() if run.evaluations}
    rows = [(name, *entry) for name, scores in last.items() for entry in scores.items()]
    scores: list[Column[Any]] = [
        Column(_spaced(metric), lambda row, metric=metric: row[2][metric], format_number)
        for metric in (rows[0][2] if rows else ())
    ]
    yield Table(
        rows,
        by_model + scores,
        id="scores",
        title="Final models",
        note=(
            "Leader: the current weights of the last leader, or of the first worker if none has "
            "led. Mean: the average of all workers with finite weights. Best: the lowest error of "
            "any worker. Center: the rule's center variable."
        ),
    )
    yield Table(
        list(runs.values()),
        [run_name, *_ACCOUNT],
        id="account",
        title="Samples and rounds",
        note="Drawn = used + discarded + pending. Snapshots apply only to background rounds.",
    )
    if targets := sorted({run.target for run in runs.values() if run.target is not None}):
        costs: list[Column[Any]] = [
            Column("Samples", lambda row: row[2].samples, format_count),
            Column("Virtual time", lambda row: row[2].virtual_seconds, format_duration),
            Column("Bytes", lambda row: row[2].bytes, _format_traffic),
        ]
        reached = [(name, *entry) for name, run in runs.items() for entry in run.reached.items()]
        words = "; ".join(f"{_spaced(metric)} ≤ {value:g}" for metric, value in targets)
        yield Table(
            reached,
            by_model + costs,
            id="reached",
            title=f"Cost to reach {words}",
            note="Measured at the first evaluation that met the target. A dash means that none did.",
        )


def _format_mean(unit: str, values: Sequence[float]) -> str:
    return f"{format_number(sum(values) / len(values), 3)} {unit}" if values else MISSING


_COSTS: list[Column[SimulatedRun]] = [
    Column("Samples", "used", format_count),
    Column("Virtual time", "virtual_seconds", format_duration),
    Column("Waiting", lambda run: 100 * run.waiting_share, "{:.2f} %"),
    Column("Exchanging", lambda run: 100 * run.exchange_share, "{:.2f} %"),
    Column("Rounds", "rounds", format_count),
    Column("Inside nodes", lambda run: run.counted_bytes["intra"], _format_traffic),
    Column("Between nodes", lambda run: run.counted_bytes["inter"], _format_traffic),
    Column(
        "Payload reported by the rule", lambda r: sum(r.payload_bytes.values()), _format_traffic
    ),
    Column("By formula", "formula_bytes", _format_traffic),
]
_ACCOUNT: list[Column[SimulatedRun]] = [
    Column("Drawn", "drawn", format_count),
    Column("Used", "used", format_count),
    Column("Discarded", "discarded", format_count),
    Column("Pending", "pending", format_count),
    Column("Rounds lost", "lost_rounds", format_count),
    Column("Mean snapshot age", "snapshot_ages", partial(_format_mean, "s")),
    Column("Leader ahead by", "snapshot_lags", partial(_format_mean, "steps")),
    Column("Late pulls", "late_pulls", format_count),
    Column("Computed by", "engine"),
]


def _pick_metric(runs: Runs) -> str:
    """Return the target's metric, or else the first measured one."""
    targets = [run.target[0] for run in runs.values() if run.target is not None]
    scores = (s for run in runs.values() for e in run.evaluations for s in e.scores.values())
    return targets[0] if targets else next(iter(next(scores, ["error"])))


def _list_models(run: SimulatedRun) -> list[str]:
    """List the evaluated models. The first stands for the run, so it is a leader only if the rule has one."""
    names = dict.fromkeys(name for e in run.evaluations for name in e.scores)
    return sorted(names, key=lambda name: name == "leader" and not run.has_leader)


def _plot_error(runs: Runs) -> PageFigure:
    """Plot error against samples, bytes and virtual time.

    A single run gets one line per model. Otherwise each run's first model is shown.
    """
    metric = _pick_metric(runs)
    lines: dict[str, list[dict[str, Any]]] = {}
    for name, run in runs.items():
        for model in _list_models(run)[: None if len(runs) == 1 else 1]:
            lines[_spaced(model) if len(runs) == 1 else f"{name} ({model})"] = [
                {"run": name, "model": model, "samples": e.samples, "bytes": e.bytes}
                | {"virtual_seconds": e.virtual_seconds, metric: e.scores[model][metric]}
                for e in run.evaluations
                if model in e.scores
            ]
    rows = [row for line in lines.values() for row in line]
    from_zero = partial(Axis, limits=(0, None), ticks=4, format="{:,.0f}".format)
    sent = [row["bytes"] for row in rows]
    panels = {
        "samples": Panel(from_zero("samples used"), Axis(_spaced(metric))),
        "bytes": Panel(Axis("bytes on all links", 10, sent, ticks=5, format=_format_traffic)),
        "virtual_seconds": Panel(from_zero("virtual seconds")),
    }
    target = next((run.target[1] for run in runs.values() if run.target is not None), None)
    for key, panel in panels.items():
        for label, style in assign_styles(lines).items():
            points = [(row[key], row[metric]) for row in lines[label]]
            shown = [(x, y) for x, y in points if math.isfinite(y) and (x > 0 or not panel.x.log)]
            panel.plot(shown, **vars(style), ms=4, lw=1.4, label=label)
        if target is not None:
            panel.add("axhline", target, color=FAINT, lw=1.0, ls=(0, (4, 2)))
    remarks = ""
    if any(not sum(run.counted_bytes.values()) for run in runs.values()):
        remarks += " Runs that send no data are omitted from the logarithmic bytes axis."
    if target is not None:
        remarks += f" The dashed line is the target, {target:g}."
    chart = Chart(list(panels.values()), height=3.1, share_y=True)
    return PageFigure(
        name="error",
        title="Error against samples, bytes and virtual time",
        caption=f"Simulated. Each point is one evaluation of one model.{remarks}",
        draw=chart.draw,
        rows=rows,
    )


def _label_workers(run: SimulatedRun, most: int) -> dict[int, str]:
    """Label at most ``most`` of the bars with their worker's number."""
    labels = [(place, str(w.worker)) for place, w in enumerate(run.workers[:_MAX_BARS])]
    return dict(labels[:: max(1, math.ceil(len(labels) / most))])


def _plot_idle_time(runs: Runs) -> PageFigure:
    panels: list[Panel] = []
    rows: list[Mapping[str, object]] = []
    for name, run in runs.items():
        x = Axis("worker", ticks=_label_workers(run, 8))
        y = Axis("" if panels else "fraction of time", limits=(0, 1))
        panel = Panel(x, y, f"{name}: {100 * run.idle_share:.1f} % idle")
        shown = run.workers[:_MAX_BARS]
        seconds = np.array([[getattr(worker, part) for worker in shown] for part in _SHADES])
        shares = seconds / np.maximum(seconds.sum(axis=0), np.finfo(float).tiny)
        for place, (part, color) in enumerate(_SHADES.items()):
            below = shares[:place].sum(axis=0)
            panel.add("bar", range(len(shown)), shares[place], 0.86, below, color=color, label=part)
        panel.add("grid", False)
        panels.append(panel)
        keys = ("worker", "slowdown", *_SHADES, "idle_share")
        rows += [{"run": name} | {key: getattr(w, key) for key in keys} for w in run.workers]
    many = max(len(run.workers) for run in runs.values())
    cut = f" The figure shows the first {_MAX_BARS} of {many} workers; the CSV has all of them."
    chart = Chart(panels, height=2.5, share_y=True)
    remarks = cut if many > _MAX_BARS else ""
    return PageFigure(
        name="idle",
        title="How workers spent their time",
        caption=(
            "Simulated. Idle time is spent waiting for other workers or a link, or "
            f"exchanging data.{remarks}"
        ),
        draw=chart.draw,
        rows=rows,
    )


def _plot_membership(runs: Runs) -> PageFigure:
    panels: list[Panel] = []
    rows: list[Mapping[str, object]] = []
    for name, run in runs.items():
        places = {w.worker: place for place, w in enumerate(run.workers[:_MAX_BARS])}
        x = Axis("virtual seconds", limits=(0, max(run.virtual_seconds, 1e-9) * 1.01))
        top_down = (len(places) - 0.4, -0.6)
        y = Axis("" if panels else "worker", limits=top_down, ticks=_label_workers(run, 12))
        panel = Panel(x, y, name)
        rounds: list[Any] = [event for event in run.events if event["kind"] == "round"]
        led = [
            (e["virtual_seconds"], places[e["leader"]]) for e in rounds if e.get("leader") in places
        ]
        if led:
            panel.mark(led, "o", ms=2.6, color=INK, label="led a round")
        for w in run.workers:
            end = run.virtual_seconds if w.left is None else w.left
            row = {"run": name, "worker": w.worker, "joined": w.joined, "left": end, "how": w.how}
            rows.append(row | {"steps": w.steps, "faults": ", ".join(w.faults)})
            if (place := places.get(w.worker)) is None:
                continue
            color = "#e8b4b0" if w.faults else "#d7dfe9"
            panel.add("barh", place, end - w.joined, height=0.7, left=w.joined, color=color)
            events = {"join": w.joined} if w.joined > 0 else {}
            if w.how != "there":
                events["kill" if w.how == "killed" else "leave"] = end
            for kind, time in events.items():
                mark = EVENT_STYLES[kind]
                panel.mark([(time, place)], mark.marker, ms=6, color=mark.color)
        panel.add("grid", False)
        panels.append(panel)
    most = min(max(len(run.workers) for run in runs.values()), _MAX_BARS)
    return PageFigure(
        name="membership",
        title="Membership and leaders",
        caption=(
            "Simulated. Bars show when each worker was active, in red if it has a fault. Dots mark "
            "rounds it led, triangles mark joins and leaves, and crosses mark kills."
        ),
        draw=Chart(panels, height=1.3 + 0.16 * most).draw,
        rows=rows,
    )
