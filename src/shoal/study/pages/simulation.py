"""The HTML page and figures of simulated runs."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from shoal._support.format import format_bytes, format_duration
from shoal._support.fs import write_json
from shoal.report.html import (
    PageFigure,
    PageTable,
    write_page,
)
from shoal.report.plotting import (
    COLORS,
    EVENT_STYLES,
    FAINT,
    add_legend,
    assign_styles,
    create_panels,
    escape_label,
    is_narrow,
    label_axes,
    set_log_axis,
    set_title,
)
from shoal.report.run import Row, to_float
from shoal.report.text import format_count, format_number
from shoal.study.simulation.record import SIMULATED, SimulatedRun

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_LIMITS = (
    "All times are virtual. They are computed from the recipe's step times, links and cost model.",
    "Collective costs assume dedicated links. Real networks also carry other traffic.",
    "Accuracies come from real training with one seed.",
)


def write_simulation(name: str, runs: Mapping[str, SimulatedRun], out_dir: Path) -> Path:
    """Write ``report.html``, ``result.json`` and ``figures/``. Return the path of the page."""
    document = {
        "name": name,
        "simulated": SIMULATED,
        "runs": {key: run.to_dict() for key, run in runs.items()},
    }
    write_json(out_dir / "result.json", document, indent=1)
    return write_page(
        out_dir,
        "simulation.html.j2",
        name=name,
        lead=_lead(runs),
        findings=summarize_simulation(runs) if len(runs) > 1 else [],
        notes=[
            "These results are simulated: all workers ran in one process on a virtual clock.",
            *(f"{key}: {note}" for key, run in runs.items() for note in run.notes),
        ],
        figures=[_plot_error(runs), _plot_idle_time(runs), _plot_membership(runs)],
        tables=[
            _tabulate_costs(runs),
            _tabulate_scores(runs),
            _tabulate_samples(runs),
            *_tabulate_targets(runs),
        ],
        limits=_LIMITS,
        settings={key: _flatten(run.settings) for key, run in runs.items()},
    )


def summarize_simulation(runs: Runs) -> list[str]:
    """Summarize each run in one line."""
    return [f"{name}: {_summarize(run, _pick_metric(runs))}" for name, run in runs.items()]


def _summarize(run: SimulatedRun, metric: str) -> str:
    parts = [
        f"{format_count(run.used)} samples in {format_duration(run.virtual_seconds)} of virtual time"
    ]
    parts.append(f"{100 * run.idle_share:.1f} % idle")
    parts.append(f"{_format_traffic(sum(run.counted_bytes.values()))} sent")
    models = _list_models(run)
    if models:
        last = run.evaluations[-1].scores.get(models[0], {})
        words = metric.replace("_", " ")
        parts.append(f"{words} {format_number(last.get(metric, math.nan), 3)} ({models[0]})")
    ended = "" if run.ended == "finished" else f"; {run.ended}"
    return ", ".join(parts) + ended + " (simulated)"


def _lead(runs: Runs) -> str:
    if len(runs) == 1:
        run = next(iter(runs.values()))
        sentence = _summarize(run, _pick_metric(runs))
        return sentence[0].upper() + sentence[1:] + "."
    many = max(len(run.workers) for run in runs.values())
    return f"{len(runs)} simulated runs of up to {many} virtual workers."


def _tabulate_costs(runs: Runs) -> PageTable:
    rows = [
        [
            name,
            format_count(run.used),
            format_duration(run.virtual_seconds),
            f"{100 * run.waiting_share:.2f} %",
            f"{100 * run.exchange_share:.2f} %",
            format_count(run.rounds),
            _format_traffic(run.counted_bytes["intra"]),
            _format_traffic(run.counted_bytes["inter"]),
            _format_traffic(sum(run.payload_bytes.values())),
            _format_traffic(run.formula_bytes),
        ]
        for name, run in runs.items()
    ]
    return PageTable(
        id="costs",
        title="Cost (simulated)",
        head=[
            "Run",
            "Samples",
            "Virtual time",
            "Waiting",
            "Exchanging",
            "Rounds",
            "Inside nodes",
            "Between nodes",
            "Payload reported by the rule",
            "By formula",
        ],
        rows=rows,
        note="Bytes inside and between nodes are counted message by message on the links.",
    )


def _tabulate_scores(runs: Runs) -> PageTable:
    rows: list[list[str]] = []
    metrics: list[str] = []
    for name, run in runs.items():
        for model, scores in run.evaluations[-1].scores.items() if run.evaluations else ():
            metrics = metrics or list(scores)
            rows.append(
                [name, model.replace("_", " "), *(format_number(scores[m], 4) for m in metrics)]
            )
    return PageTable(
        id="scores",
        title="Final models",
        head=["Run", "Model", *(m.replace("_", " ") for m in metrics)],
        rows=rows,
        note=(
            "Leader: the current weights of the last leader. Mean: the average of all workers "
            "with finite weights. Best: the lowest error of any worker. Center: the rule's "
            "center variable."
        ),
    )


def _tabulate_samples(runs: Runs) -> PageTable:
    rows = [
        [
            name,
            format_count(run.drawn),
            format_count(run.used),
            format_count(run.discarded),
            format_count(run.pending),
            format_count(run.lost_rounds),
            _mean(run.snapshot_ages, " s"),
            _mean(run.snapshot_lags, " steps"),
            format_count(run.late_pulls),
            run.engine,
        ]
        for name, run in runs.items()
    ]
    return PageTable(
        id="account",
        title="Samples and rounds",
        head=[
            "Run",
            "Drawn",
            "Used",
            "Discarded",
            "Pending",
            "Rounds lost",
            "Mean snapshot age",
            "Leader ahead by",
            "Late pulls",
            "Computed by",
        ],
        rows=rows,
        note="Drawn = used + discarded + pending. Snapshots apply only to background rounds.",
    )


def _tabulate_targets(runs: Runs) -> list[PageTable]:
    targets = {run.target for run in runs.values() if run.target is not None}
    if not targets:
        return []
    rows = [
        [
            name,
            model.replace("_", " "),
            _or_dash(found.samples, format_count),
            _or_dash(found.virtual_seconds, format_duration),
            _or_dash(found.bytes, _format_traffic),
        ]
        for name, run in runs.items()
        for model, found in run.reached.items()
    ]
    words = "; ".join(
        f"{metric.replace('_', ' ')} ≤ {value:g}" for metric, value in sorted(targets)
    )
    return [
        PageTable(
            id="reached",
            title=f"Cost to reach {words}",
            head=["Run", "Model", "Samples", "Virtual time", "Bytes"],
            rows=rows,
            note="Measured at the first evaluation that met the target. A dash means that none "
            "did.",
        )
    ]


def _or_dash(value: float | None, format_value: Callable[[float], str]) -> str:
    return "–" if value is None else format_value(value)


def _mean(values: Sequence[float], unit: str) -> str:
    return f"{format_number(sum(values) / len(values), 3)}{unit}" if values else "–"


def _flatten(values: Mapping[str, object], under: str = "") -> list[tuple[str, str]]:
    found: list[tuple[str, str]] = []
    for key, value in values.items():
        if isinstance(value, Mapping):
            found += _flatten(value, f"{under}{key} · ")
        elif isinstance(value, list) and value and isinstance(value[0], Mapping):
            for place, part in enumerate(value):
                found += _flatten(part, f"{under}{key} {place + 1} · ")
        else:
            text = ", ".join(map(str, value)) if isinstance(value, list) else str(value)
            found.append((f"{under}{key}".replace("_", " "), text))
    return found


Runs = Mapping[str, SimulatedRun]

_AXES = (
    ("samples", "samples used"),
    ("bytes", "bytes on all links"),
    ("virtual_seconds", "virtual seconds"),
)
_SHADES = {"computing": "#c9d3e0", "waiting": "#a6611a", "exchanging": "#2369bd"}
_MAX_BARS = 64


def _pick_metric(runs: Runs) -> str:
    """Return the target's metric, or else the first measured one."""
    for run in runs.values():
        if run.target is not None:
            return run.target[0]
    for run in runs.values():
        for evaluation in run.evaluations:
            for scores in evaluation.scores.values():
                return next(iter(scores))
    return "error"


def _list_models(run: SimulatedRun) -> list[str]:
    """List the evaluated models in order of appearance."""
    return list(dict.fromkeys(name for e in run.evaluations for name in e.scores))


def _plot_error(runs: Runs) -> PageFigure:
    """Plot error against samples, bytes and virtual time."""
    metric = _pick_metric(runs)
    lines = _lines(runs, metric)
    target = next((run.target[1] for run in runs.values() if run.target is not None), None)

    def draw(width: float) -> Figure:
        from matplotlib.ticker import MaxNLocator

        figure, axes = create_panels(width, 3, height=3.1, share_y=not is_narrow(width))
        styles = assign_styles(list(lines))
        for (key, words), ax in zip(_AXES, axes, strict=True):
            for name, rows in lines.items():
                known = [row for row in rows if math.isfinite(to_float(row[metric]))]
                if key == "bytes":
                    known = [row for row in known if to_float(row[key]) > 0]
                ax.plot(
                    [to_float(row[key]) for row in known],
                    [to_float(row[metric]) for row in known],
                    label=escape_label(name),
                    color=styles[name].color,
                    marker=styles[name].marker,
                    markersize=4,
                    linewidth=1.4,
                )
            if target is not None:
                ax.axhline(target, color=FAINT, linewidth=1.0, linestyle=(0, (4, 2)))
            label_axes(ax, words, metric.replace("_", " ") if ax is axes[0] else "")
            if key == "bytes":
                spent = [to_float(row[key]) for found in lines.values() for row in found]
                set_log_axis(ax, "x", spent, base=10, ticks=5)
                ax.xaxis.set_major_formatter(_format_traffic)
            else:
                ax.set_xlim(left=0)
                ax.xaxis.set_major_formatter("{x:,.0f}")
                ax.xaxis.set_major_locator(MaxNLocator(4))
        add_legend(figure, axes[0])
        return figure

    rows: list[Row] = [row for found in lines.values() for row in found]
    return PageFigure(
        name="error",
        title="Error against samples, bytes and virtual time",
        caption=_error_caption(runs, target),
        draw=draw,
        rows=rows,
    )


def _error_caption(runs: Runs, target: float | None) -> str:
    caption = "Simulated. Each point is one evaluation of one model."
    if any(not sum(run.counted_bytes.values()) for run in runs.values()):
        caption += " Runs that send no data are omitted from the logarithmic bytes axis."
    if target is not None:
        caption += f" The dashed line is the target, {target:g}."
    return caption


def _lines(runs: Runs, metric: str) -> dict[str, list[Row]]:
    """Return one line per model for a single run, or else each run's first model."""
    found: dict[str, list[Row]] = {}
    for name, run in runs.items():
        models = _list_models(run)
        for model in models if len(runs) == 1 else models[:1]:
            label = model.replace("_", " ") if len(runs) == 1 else f"{name} ({model})"
            found[label] = [
                {
                    "run": name,
                    "model": model,
                    "samples": evaluation.samples,
                    "bytes": evaluation.bytes,
                    "virtual_seconds": evaluation.virtual_seconds,
                    metric: evaluation.scores[model][metric],
                }
                for evaluation in run.evaluations
                if model in evaluation.scores
            ]
    return found


def _format_traffic(value: float, _position: object = None) -> str:
    return format_bytes(value, decimal=True)


def _plot_idle_time(runs: Runs) -> PageFigure:
    rows: list[Row] = [
        {
            "run": name,
            "worker": worker.worker,
            "slowdown": worker.slowdown,
            "computing": worker.computing,
            "waiting": worker.waiting,
            "exchanging": worker.exchanging,
            "idle_share": worker.idle_share,
        }
        for name, run in runs.items()
        for worker in run.workers
    ]

    def draw(width: float) -> Figure:
        figure, axes = create_panels(width, len(runs), height=2.5, share_y=not is_narrow(width))
        for (name, run), ax in zip(runs.items(), axes, strict=True):
            shown = run.workers[:_MAX_BARS]
            bottoms = [0.0] * len(shown)
            for part, color in _SHADES.items():
                shares = [_share(worker, part) for worker in shown]
                ax.bar(
                    range(len(shown)), shares, bottom=bottoms, color=color, width=0.86, label=part
                )
                bottoms = [b + s for b, s in zip(bottoms, shares, strict=True)]
            ax.set_ylim(0, 1)
            ax.grid(False)
            set_title(ax, f"{name}: {100 * run.idle_share:.1f} % idle")
            label_axes(ax, "worker", "fraction of time" if ax is axes[0] else "")
            _set_worker_ticks(ax, [worker.worker for worker in shown])
        add_legend(figure, axes[0])
        return figure

    many = max(len(run.workers) for run in runs.values())
    caption = (
        "Simulated. Idle time is spent waiting for other workers or a link, or exchanging data."
    )
    if many > _MAX_BARS:
        caption += (
            f" The figure shows the first {_MAX_BARS} of {many} workers; the CSV has all of them."
        )
    return PageFigure(
        name="idle", title="How workers spent their time", caption=caption, draw=draw, rows=rows
    )


def _share(worker: object, part: str) -> float:
    total = sum(float(getattr(worker, name)) for name in _SHADES)
    return float(getattr(worker, part)) / total if total else 0.0


def _set_worker_ticks(axes: Axes, numbers: Sequence[int]) -> None:
    every = max(1, math.ceil(len(numbers) / 8))
    places = list(range(0, len(numbers), every))
    axes.set_xticks(places, [str(numbers[place]) for place in places])


def _plot_membership(runs: Runs) -> PageFigure:
    rows: list[Row] = [
        {
            "run": name,
            "worker": worker.worker,
            "joined": worker.joined,
            "left": run.virtual_seconds if worker.left is None else worker.left,
            "how": worker.how,
            "steps": worker.steps,
            "faults": ", ".join(worker.faults),
        }
        for name, run in runs.items()
        for worker in run.workers
    ]

    def draw(width: float) -> Figure:
        most = max(len(run.workers) for run in runs.values())
        height = 1.3 + 0.16 * min(most, _MAX_BARS)
        figure, axes = create_panels(width, len(runs), height=height)
        for (name, run), ax in zip(runs.items(), axes, strict=True):
            _draw_lifetimes(ax, run)
            set_title(ax, name)
            label_axes(ax, "virtual seconds", "worker" if ax is axes[0] else "")
        add_legend(figure, axes[0])
        return figure

    return PageFigure(
        name="membership",
        title="Membership and leaders",
        caption=(
            "Simulated. Bars show when each worker was active, in red if it has a fault. Dots "
            "mark rounds it led, triangles mark joins and leaves, and crosses mark kills."
        ),
        draw=draw,
        rows=rows,
    )


def _draw_lifetimes(axes: Axes, run: SimulatedRun) -> None:
    shown = run.workers[:_MAX_BARS]
    ends = [run.virtual_seconds if w.left is None else w.left for w in shown]
    axes.barh(
        range(len(shown)),
        [end - w.joined for w, end in zip(shown, ends, strict=True)],
        left=[w.joined for w in shown],
        color=["#e8b4b0" if w.faults else "#d7dfe9" for w in shown],
        height=0.7,
    )
    places = {worker.worker: place for place, worker in enumerate(shown)}
    leaders = [(e["virtual_seconds"], e.get("leader")) for e in run.events if e["kind"] == "round"]
    led = [(time, places[who]) for time, who in leaders if isinstance(who, int) and who in places]
    if led:
        axes.plot(
            [to_float(time) for time, _ in led],
            [place for _, place in led],
            linestyle="",
            marker="o",
            markersize=2.6,
            color=COLORS[0],
            label="led a round",
        )
    comes = [(w.joined, place, "join") for place, w in enumerate(shown) if w.joined > 0]
    goes = [
        (end, place, "kill" if w.how == "killed" else "leave")
        for place, (w, end) in enumerate(zip(shown, ends, strict=True))
        if w.how != "there"
    ]
    for time, place, kind in [*comes, *goes]:
        mark = EVENT_STYLES[kind]
        axes.plot([time], [place], marker=mark.marker, markersize=6, color=mark.color, linestyle="")
    axes.set_ylim(len(shown) - 0.4, -0.6)
    every = max(1, math.ceil(len(shown) / 12))
    ticks = list(range(0, len(shown), every))
    axes.set_yticks(ticks, [str(shown[place].worker) for place in ticks])
    axes.set_xlim(0, max(run.virtual_seconds, 1e-9) * 1.01)
    axes.grid(False)
