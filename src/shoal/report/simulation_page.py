"""The HTML page and figures of simulated runs."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from shoal._support.format import format_duration
from shoal._support.fs import write_json
from shoal.report.html import (
    PageTable,
    write_page,
)
from shoal.report.simulation_figures import (
    Runs,
    bytes_in_words,
    error_figure,
    idle_figure,
    membership_figure,
    metric_of,
    models_of,
)
from shoal.report.wording import count, decimal
from shoal.simulation.record import SIMULATED, SimulatedRun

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
        findings=summary_lines(runs) if len(runs) > 1 else [],
        notes=[
            f"{SIMULATED[0].upper()}{SIMULATED[1:]}.",
            *(f"{key}: {note}" for key, run in runs.items() for note in run.notes),
        ],
        figures=[error_figure(runs), idle_figure(runs), membership_figure(runs)],
        tables=[cost_table(runs), score_table(runs), account_table(runs), *_reached_tables(runs)],
        limits=_LIMITS,
        settings={key: _flat(run.settings) for key, run in runs.items()},
    )


def summary_lines(runs: Runs) -> list[str]:
    """Summarize each run in one line."""
    return [f"{name}: {_sentence(run, metric_of(runs))}" for name, run in runs.items()]


def _sentence(run: SimulatedRun, metric: str) -> str:
    parts = [f"{count(run.used)} samples in {format_duration(run.virtual_seconds)} of virtual time"]
    parts.append(f"{100 * run.idle_share:.1f} % idle")
    parts.append(f"{bytes_in_words(sum(run.counted_bytes.values()))} sent")
    models = models_of(run)
    if models:
        last = run.evaluations[-1].scores.get(models[0], {})
        words = metric.replace("_", " ")
        parts.append(f"{words} {decimal(last.get(metric, math.nan), 3)} ({models[0]})")
    ended = "" if run.ended == "finished" else f"; {run.ended}"
    return ", ".join(parts) + ended + " (simulated)"


def _lead(runs: Runs) -> str:
    if len(runs) == 1:
        run = next(iter(runs.values()))
        sentence = _sentence(run, metric_of(runs))
        return sentence[0].upper() + sentence[1:] + "."
    many = max(len(run.workers) for run in runs.values())
    return f"{len(runs)} simulated runs of up to {many} virtual workers."


def cost_table(runs: Runs) -> PageTable:
    rows = [
        [
            name,
            count(run.used),
            format_duration(run.virtual_seconds),
            f"{100 * run.waiting_share:.2f} %",
            f"{100 * run.exchange_share:.2f} %",
            count(run.rounds),
            bytes_in_words(run.counted_bytes["intra"]),
            bytes_in_words(run.counted_bytes["inter"]),
            bytes_in_words(sum(run.payload_bytes.values())),
            bytes_in_words(run.formula_bytes),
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


def score_table(runs: Runs) -> PageTable:
    rows: list[list[str]] = []
    metrics: list[str] = []
    for name, run in runs.items():
        for model, scores in run.evaluations[-1].scores.items() if run.evaluations else ():
            metrics = metrics or list(scores)
            rows.append([name, model.replace("_", " "), *(decimal(scores[m], 4) for m in metrics)])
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


def account_table(runs: Runs) -> PageTable:
    rows = [
        [
            name,
            count(run.drawn),
            count(run.used),
            count(run.discarded),
            count(run.pending),
            count(run.lost_rounds),
            _mean(run.snapshot_ages, " s"),
            _mean(run.snapshot_lags, " steps"),
            count(run.late_pulls),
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


def _reached_tables(runs: Runs) -> list[PageTable]:
    targets = {run.target for run in runs.values() if run.target is not None}
    if not targets:
        return []
    rows = [
        [
            name,
            model.replace("_", " "),
            _or_dash(found.samples, count),
            _or_dash(found.virtual_seconds, format_duration),
            _or_dash(found.bytes, bytes_in_words),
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
    return f"{decimal(sum(values) / len(values), 3)}{unit}" if values else "–"


def _flat(values: Mapping[str, object], under: str = "") -> list[tuple[str, str]]:
    found: list[tuple[str, str]] = []
    for key, value in values.items():
        if isinstance(value, Mapping):
            found += _flat(value, f"{under}{key} · ")
        elif isinstance(value, list) and value and isinstance(value[0], Mapping):
            for place, part in enumerate(value):
                found += _flat(part, f"{under}{key} {place + 1} · ")
        else:
            text = ", ".join(map(str, value)) if isinstance(value, list) else str(value)
            found.append((f"{under}{key}".replace("_", " "), text))
    return found
