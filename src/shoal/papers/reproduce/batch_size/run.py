"""Run and report the studies on digits: a smoke test, the main study, and one with full budgets."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from shoal.papers.reproduce.batch_size import studies, verdicts
from shoal.papers.reproduce.batch_size.crosscheck import CrossCheck
from shoal.papers.reproduce.batch_size.studies import HEAVY, NESTEROV, SGD, AnalyzedStudy
from shoal.papers.reproduce.batch_size.verdicts import BudgetTable
from shoal.papers.reproduce.context import ExperimentContext
from shoal.report.panels import Panel
from shoal.study import StudySpec
from shoal.study.analysis.fit import TradeoffFit
from shoal.study.spec_file import spec_from


def _run_study(context: ExperimentContext, spec: StudySpec | None = None) -> AnalyzedStudy:
    spec = spec or spec_from(context.settings["study"])
    directory = context.options.directory / "studies" / spec.name
    studies.run_searches(spec, directory, context)
    return studies.analyze(spec, directory)


def _record(context: ExperimentContext, study: AnalyzedStudy) -> CrossCheck:
    """Keep S of every search, and add the study to the cross-check of all studies so far."""
    rows = [row for goal in study.analysis.goals for row in goal.rows]
    steps = {f"{r.curve}-b{r.global_batch}-r{r.repeat}-{r.goal:g}": r.steps for r in rows}
    context.raw[study.spec.name] = steps
    check = context.shared.setdefault("check", CrossCheck(context.settings["fit_within"]))
    check.check(study)
    return check


def run_smoke_test(context: ExperimentContext) -> None:
    study = _run_study(context)
    context.judge(_record(context, study), "P11", seeds=[study.spec.seed])
    context.judge(study, "Q3", "Q5", seeds=[study.spec.seed])
    report_steps(context, study)


def _run_main_study(context: ExperimentContext) -> AnalyzedStudy:
    """Run the main study, and once more the points whose optimum is at a boundary of their range."""
    (main,) = (
        experiment for experiment in context.paper.experiments if experiment.name == "digits"
    )
    study = _run_study(context, spec_from(main.settings["study"]))
    if (spec := studies.recenter_spec(study)) is not None:
        points = sorted((name, b) for name, curve in spec.curves.items() for b in curve.spaces)
        study = studies.merge_recentered(study, dict.fromkeys(points, _run_study(context, spec)))
        context.raw["recentred"] = [f"{curve} at {batch}" for curve, batch in points]
    _record(context, study)
    context.shared["main"] = study
    return study


def run_main(context: ExperimentContext) -> None:
    study = _run_main_study(context)
    context.judge(study, seeds=[study.spec.seed])
    report_steps(context, study)


def run_budgets(context: ExperimentContext) -> None:
    settings = context.settings
    # `--only` may have skipped the experiment that runs the main study.
    main: AnalyzedStudy = context.shared.get("main") or _run_main_study(context)
    study = _run_study(context)
    seeds = [study.spec.seed]
    table = verdicts.budget_table(study)
    perfect_to = main.analysis.main.regimes[HEAVY].perfect_to
    end = math.nan if perfect_to is None else perfect_to.value
    fits = context.shared["fits"] = verdicts.list_fits("digits", main)
    fits["digits training cross entropy"] = verdicts.fit_training(study, settings["training_goal"])
    context.judge((table, end), "P9", "C6", seeds=seeds)
    context.judge(_record(context, study), "P11", seeds=[main.spec.seed, *seeds])
    context.judge(fits, "C1", seeds=[main.spec.seed])
    context.judge(verdicts.summarize_test_errors(study), "C5", seeds=seeds)
    context.judge(verdicts.good_shares(study, settings["easiest_goal"]), "C7", seeds=seeds)
    report_budgets(context, table)


_STYLES = {SGD: ("C0", "o"), HEAVY: ("C1", "^"), NESTEROV: ("C2", "s")}


def report_steps(context: ExperimentContext, study: AnalyzedStudy) -> None:
    """Tabulate and plot S and the best effective learning rate for the hardest goal."""
    goal = study.analysis.main
    rates = {(o.curve, o.global_batch): o.effective_lr for o in goal.optima}
    rows: dict[int, list[Any]] = {b: [str(b)] for b in sorted(c.global_batch for c in goal.cells)}
    columns: list[Any] = []
    for curve in goal.curves:
        columns += [(curve.replace("_", " "), 1), "range", "effective lr"]
        cells = {cell.global_batch: cell for cell in goal.cells_of(curve)}
        for batch, row in rows.items():
            if (cell := cells.get(batch)) is None:
                row += [None, None, None]
                continue
            spread = f"{min(cell.steps)}-{max(cell.steps)}" if cell.steps else ""
            spread += f" >{max(cell.censored_at)}" if cell.censored_at else ""
            row += [cell.centre, spread.strip(), rates.get((curve, batch))]
    fits = [f"{c.replace('_', ' ')}: {_describe_fit(goal.fits.get(c))}" for c in goal.curves]
    fields = {"goal": goal.goal, "fits": "; ".join(fits), "repeats": study.spec.repeats}
    context.table(context.experiment.name, rows.values(), columns, **fields)
    draw_steps(context.figure("steps", goal=goal.goal)[0], study)
    (panel,) = context.figure("rates")
    for curve in goal.curves:
        color, marker = _STYLES[curve]
        points = [(batch, rate) for (name, batch), rate in rates.items() if name == curve]
        panel.plot(points, marker=marker, color=color, lw=1, label=curve.replace("_", " "))
        if curve == goal.curves[0] and points:
            first, rate = points[0]
            for label, power, line in (("linear", 1, "--"), ("root", 0.5, "-.")):
                rule = [(batch, rate * (batch / first) ** power) for batch, _ in points]
                panel.plot(rule, ls=line, color="C4", lw=1, label=label)


def _describe_fit(fit: TradeoffFit | None) -> str:
    if fit is None or not fit.is_usable:
        return "no fit" if fit is None else str(fit.refusal)
    low, high = fit.b_crit.profile
    sizes = f"S_min {fit.s_min.value:.0f}, E_min {fit.e_min.value:.3g}"
    return f"{sizes}, B_crit {fit.b_crit.value:.1f} ({low:.1f}-{high:.1f})"


def draw_steps(panel: Panel, study: AnalyzedStudy) -> None:
    """Plot S with its range over repeats and its fit. Open markers are censored searches."""
    goal = study.analysis.main
    for curve in goal.curves:
        color, marker = _STYLES[curve]
        for cell in goal.cells_of(curve):
            batch = cell.global_batch
            if cell.centre is not None and cell.steps:
                panel.mark(
                    [(batch, cell.centre)], marker, color=color, label=curve.replace("_", " ")
                )
                panel.plot([(batch, min(cell.steps)), (batch, max(cell.steps))], color=color)
            if cell.censored_at:
                panel.mark([(batch, max(cell.censored_at))], marker, color=color, fillstyle="none")
        if (fit := goal.fits.get(curve)) is not None:
            batches = np.geomspace(fit.batches[0], fit.batches[-1], 100)
            panel.plot([(batch, fit.steps(batch)) for batch in batches], color=color, lw=1)


def report_budgets(context: ExperimentContext, table: BudgetTable) -> None:
    """Tabulate and plot the best error by budget and batch size."""
    batches = sorted({batch for spread in table.values() for batch in spread.means})
    panels = dict(zip(("steps", "samples"), context.figure("budgets"), strict=True))
    rows = []
    for (unit, budget), spread in table.items():
        rows.append((f"{budget:,} {unit}", *map(spread.means.get, batches), spread.sd))
        panels[unit].plot(spread.means.items(), marker="o", label=f"{budget:,} {unit}")
    context.table("budgets", rows, [(str(name), 4) for name in (*batches, "sd")])
