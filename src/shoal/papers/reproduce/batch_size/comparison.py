"""Compare the critical batch size of workloads that differ in model, optimizer or data set.

A workload is one curve of one study, and is named "STUDY CURVE".
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from shoal.data import image_task
from shoal.data.fashion_mnist import DataMissing
from shoal.errors import UsageError
from shoal.papers.reproduce.batch_size import studies
from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.paper import ClaimVerdict, Settings
from shoal.report.panels import FAINT, Panel
from shoal.study import StudySpec
from shoal.study.analysis.fit import TradeoffFit
from shoal.study.analysis.intervals import RepeatedSteps
from shoal.study.analysis.search_summary import SearchSummary
from shoal.study.execution.runner_pool import RunnersStopped
from shoal.study.spec_file import spec_from

RANGES_CLAIM = "C2-ranges"
PANEL_CLAIMS = ("C2", "C2-model", "C2-optimizer", "C2-data")
"""Each panel of the figure shows the workloads of one claim."""

BASE_BATCH = 4
_OPTIMIZER_STYLES = {"sgd": ("o", "--"), "nesterov": ("s", "-"), "adam": ("^", ":")}


class MeasuredWorkload(NamedTuple):
    """The finished searches of a workload. ``cells`` summarizes them by batch size."""

    goal: float
    searches: list[SearchSummary]
    cells: Mapping[int, RepeatedSteps]
    fit: TradeoffFit | None


def check_data(context: ExperimentContext) -> None:
    """Raise UsageError if Fashion-MNIST is unavailable."""
    try:
        image_task("fashion-mnist")
    except DataMissing as error:
        raise UsageError(f"--long needs Fashion-MNIST. {error}") from error


def define_studies(settings: Settings) -> list[StudySpec]:
    specs = []
    for name, own in settings["studies"].items():
        table = {
            "name": name,
            "workload_parameters": {"dataset": own["dataset"], **own["model"]},
            "curves": {curve: settings["curves"][curve] for curve in own["curves"]},
        }
        specs.append(spec_from(table | settings["study"] | settings["datasets"][own["dataset"]]))
    return specs


def run_comparison(context: ExperimentContext) -> None:
    """Run or resume the studies. Report the finished searches, and judge once all have finished."""
    paths = {
        context.options.directory / "long" / spec.name: spec
        for spec in define_studies(context.settings)
    }
    for other in sorted(set(context.options.directory.glob("long/*")) - set(paths)):
        print(f"{other} is no study of this comparison, and is left as it is.", file=context.stream)
    with suppress(RunnersStopped):
        _run_studies(context, paths)
    finished = {path: studies.count_finished(spec, path) for path, spec in paths.items()}
    workloads: dict[str, MeasuredWorkload] = {}
    for path, spec in paths.items():
        if finished[path]:
            workloads |= _split_curves(studies.analyze(spec, path))
    _report(context, workloads)
    total = sum(len(spec.searches()) for spec in paths.values())
    if (count := sum(finished.values())) < total:
        context.unfinished = f"{count} of {total} long searches are finished."
    else:
        _judge(context, workloads)


def _run_studies(context: ExperimentContext, paths: Mapping[Path, StudySpec]) -> None:
    for path, spec in paths.items():
        before = studies.count_finished(spec, path)
        if context.remaining == 0 and before < len(spec.searches()):
            return
        limit = None if context.remaining is None else before + context.remaining
        studies.run_searches(spec, path, context, limit)
        if limit is not None:
            context.remaining = max(limit - studies.count_finished(spec, path), 0)


def _split_curves(study: studies.AnalyzedStudy) -> dict[str, MeasuredWorkload]:
    goal = study.analysis.main
    return {
        f"{study.spec.name} {curve}": MeasuredWorkload(
            goal=goal.goal.value,
            searches=goal.of(curve),
            cells={cell.global_batch: cell for cell in goal.cells_of(curve)},
            fit=goal.fits.get(curve),
        )
        for curve in study.spec.curves
        if curve in goal.curves
    }


def _judge(context: ExperimentContext, workloads: Mapping[str, MeasuredWorkload]) -> None:
    seeds = [context.settings["study"]["seed"]]
    positions: dict[str, list[float]] = {}
    for name, workload in workloads.items():
        for search in workload.searches:
            own = positions.setdefault(f"{name} at {search.key.global_batch}", [])
            if search.winner is not None:
                own.append(search.winner.trial.unit[0])
    context.judge(positions, RANGES_CLAIM, seeds=seeds)
    is_tuned = context.result.judged[RANGES_CLAIM].verdict is ClaimVerdict.SHOWN
    fits = {name: workload.fit for name, workload in workloads.items()}
    others = [id for id in context.experiment.claims if id != RANGES_CLAIM]
    context.judge(fits, *others, seeds=seeds, is_valid=is_tuned)
    context.explain_not_run("too few usable fits")
    if "fits" in context.shared:  # C1 covers every study that was run.
        context.judge(context.shared["fits"] | fits, "C1", seeds=[context.shared["main"].spec.seed])


def _report(context: ExperimentContext, workloads: Mapping[str, MeasuredWorkload]) -> None:
    batches = sorted({batch for workload in workloads.values() for batch in workload.cells})
    rows = [
        (name, own.goal, *(_format_steps(own.cells.get(batch)) for batch in batches))
        for name, own in workloads.items()
    ]
    context.table("long", rows, map(str, batches))
    context.table("critical-batches", [(n, *_describe_fit(w.fit)) for n, w in workloads.items()])
    context.raw["long"] = {name: _record(workload) for name, workload in workloads.items()}
    context.caveat("pilots")
    context.caveat("workloads")
    if not workloads:
        return
    panels = context.figure("workloads")
    groups = [context.paper.claims[id].arguments.get("among", workloads) for id in PANEL_CLAIMS]
    for panel, names in zip(panels, groups, strict=True):
        _draw(
            panel, {name: workloads[name] for name in names if name in workloads}, context.settings
        )


def _format_steps(cell: RepeatedSteps | None) -> str:
    if cell is not None and cell.censored_at:
        return f">{max(cell.censored_at)}"
    return "-" if cell is None or cell.centre is None else f"{cell.centre:.0f}"


def _describe_fit(fit: TradeoffFit | None) -> tuple[float | None, str, float | None, str]:
    if fit is None:
        return None, "", None, "too few batches reached the goal"
    low, high = fit.b_crit.profile
    remark = fit.refusal or "usable"
    if fit.lack_of_fit is not None and fit.lack_of_fit.is_evident:
        remark += f"; form refuted, p = {fit.lack_of_fit.p_value:.1g}"
    return fit.b_crit.value, f"{low:.1f}-{high:.1f}", fit.s_min.value, remark


def _record(workload: MeasuredWorkload) -> dict[str, Any]:
    """Keep S and the winning rate of every search, by batch size, and the data's size for a fit."""
    steps: dict[int, list[int | None]] = {}
    rates: dict[int, list[float | None]] = {}
    for search in workload.searches:
        batch, winner = search.key.global_batch, search.winner
        steps.setdefault(batch, []).append(search.steps)
        rate = None if winner is None else float(f"{winner.trial.parameters['lr']:.3g}")
        rates.setdefault(batch, []).append(rate)
    samples = None if workload.fit is None else workload.fit.train_samples
    return {"train_samples": samples, "steps": steps, "lr": rates}


def _draw(panel: Panel, workloads: Mapping[str, MeasuredWorkload], settings: Settings) -> None:
    """Plot S relative to that at ``BASE_BATCH``. A study has one color, and an optimizer one marker."""
    lowest = 1.0
    for name, workload in workloads.items():
        steps = {b: c.centre for b, c in sorted(workload.cells.items()) if c.centre is not None}
        if BASE_BATCH not in steps:
            continue
        study, curve = name.split()
        marker, line = _OPTIMIZER_STYLES[curve]
        color = f"C{list(settings['studies']).index(study)}"
        fit = workload.fit
        label = f"{name}: {fit.b_crit.value:.0f}" if fit is not None and fit.is_usable else name
        points = [(batch, value / steps[BASE_BATCH]) for batch, value in steps.items()]
        panel.plot(points, marker=marker, ms=4, ls=line, lw=1.2, color=color, label=label)
        lowest = min(lowest, *(value for _, value in points))
    ideal = [(BASE_BATCH, 1.0), (BASE_BATCH / lowest, lowest)]
    panel.plot(ideal, color=FAINT, lw=1, zorder=1, label="perfect scaling")
