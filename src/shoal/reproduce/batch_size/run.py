"""Run the studies on digits and the resumable ones on Fashion-MNIST, and report them.

Digits has a smoke test, the main study, and one with full step budgets.

Fashion-MNIST has a small CNN and fully connected networks.
Each goal is 1.1 times the best validation error of a pilot (12 trials, B = 32, 16,384 samples),
rounded to two digits. The fully connected networks share one goal so that they are comparable.
Searches stop at the goal (kappa = 1), run twice, and skip the boundary check.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Any

import numpy as np

from shoal.data import image_task
from shoal.data.fashion_mnist import DataMissing
from shoal.errors import UsageError
from shoal.report.panels import Panel
from shoal.reproduce.batch_size import studies, verdicts
from shoal.reproduce.batch_size.crosscheck import CrossCheck
from shoal.reproduce.batch_size.studies import HEAVY, NESTEROV, SGD, AnalyzedStudy
from shoal.reproduce.batch_size.verdicts import BudgetTable
from shoal.reproduce.context import ExperimentContext
from shoal.reproduce.paper import Settings
from shoal.study import StudySpec
from shoal.study.analysis.fit import TradeoffFit
from shoal.study.execution.runner_pool import RunnersStopped
from shoal.study.spec_file import spec_from


def _run_study(context: ExperimentContext, spec: StudySpec | None = None) -> AnalyzedStudy:
    spec = spec or spec_from(context.settings["study"])
    directory = context.options.directory / "studies" / spec.name
    studies.run_searches(spec, directory, context.stream)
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


def run_main(context: ExperimentContext) -> None:
    """Run the main study, and once more the points whose optimum is at a boundary of their range."""
    study = _run_study(context)
    if (spec := studies.recenter_spec(study)) is not None:
        points = sorted((name, b) for name, curve in spec.curves.items() for b in curve.spaces)
        study = studies.merge_recentered(study, dict.fromkeys(points, _run_study(context, spec)))
        context.raw["recentred"] = [f"{curve} at {batch}" for curve, batch in points]
    _record(context, study)
    context.judge(study, seeds=[study.spec.seed])
    report_steps(context, study)
    context.shared["main"] = study


def run_budgets(context: ExperimentContext) -> None:
    settings = context.settings
    main: AnalyzedStudy = context.shared["main"]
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


FASHION_METRIC = "val/classification_error"
PILOT_SLACK = 1.1


def check_data(context: ExperimentContext) -> None:
    """Raise UsageError if Fashion-MNIST is unavailable."""
    try:
        image_task("fashion-mnist")
    except DataMissing as error:
        raise UsageError(f"--long needs Fashion-MNIST. {error}") from error


def define_study(settings: Settings, name: str, goal: float | None) -> StudySpec:
    """Define one of the ``studies``, or its pilot if there is no ``goal`` yet."""
    own = settings["studies"][name]
    table = {key: value for key, value in own.items() if key.startswith("workload")}
    if goal is None:
        return spec_from(table | settings["pilot"] | {"name": f"{name}-pilot"})
    table["curves"] = {curve: settings["curves"][curve] for curve in own["curves"]}
    table["goals"] = [{"metric": FASHION_METRIC, "value": goal}]
    return spec_from(table | settings["study"] | {"name": name})


def derive_goal(pilot: AnalyzedStudy) -> float:
    """Derive the goal from a pilot."""
    column = pilot.tables.metric(pilot.spec.searches()[0], FASHION_METRIC)
    goal = PILOT_SLACK * min(float(v) for v in column.value[column.exact] if math.isfinite(v))
    return round(goal, 1 - math.floor(math.log10(goal)))


def run_studies(context: ExperimentContext) -> dict[str, StudySpec]:
    """Run or resume the studies until they finish, are interrupted or reach the search limit.

    Returns:
        The studies whose goal is known.
    """
    directory = context.options.directory / "long"
    specs: dict[str, StudySpec] = {}
    with suppress(RunnersStopped):
        for name, own in context.settings["studies"].items():
            if own["pilot"] == name:
                pilot = define_study(context.settings, name, None)
                studies.run_searches(pilot, directory / pilot.name, context.stream)
                goal = derive_goal(studies.analyze(pilot, directory / pilot.name))
            else:
                goal = specs[own["pilot"]].goals[0].value
            spec = specs[name] = define_study(context.settings, name, goal)
            before = studies.count_finished(spec, directory / name)
            if context.remaining == 0 and before < len(spec.searches()):
                break
            limit = None if context.remaining is None else before + context.remaining
            studies.run_searches(spec, directory / name, context.stream, limit)
            if limit is not None:
                context.remaining = max(limit - studies.count_finished(spec, directory / name), 0)
    return specs


def run_long(context: ExperimentContext) -> None:
    """Run the studies and report their finished searches. C2 and C8 use only whole studies."""
    settings = context.settings
    batches = settings["study"]["global_batches"]
    specs = run_studies(context)
    main: AnalyzedStudy = context.shared["main"]
    all_fits = dict(context.shared["fits"])  # C1 covers every study that was run.
    sgd_fits = {"digits": main.analysis.main.fits.get(SGD)}
    finished = 0
    rows = []
    for name, own in settings["studies"].items():
        path = context.options.directory / "long" / name
        spec = specs.get(name)
        cells = {}
        if spec is not None and (count := studies.count_finished(spec, path)):
            finished += count
            study = studies.analyze(spec, path)
            goal = study.analysis.main
            cells = {(cell.curve, cell.global_batch): cell for cell in goal.cells}
            all_fits |= verdicts.list_fits(name, study)
            if count == len(spec.searches()):
                sgd_fits[name] = goal.fits.get(SGD)
            draw_steps(context.figure("fashion", name=name, goal=goal.goal)[0], study)
        for curve in own["curves"]:
            steps = [_format_searches(cells.get((curve, batch))) for batch in batches]
            rows.append((name, curve, spec and spec.goals[0].value, *steps))
    context.table("long", rows, map(str, batches))
    context.judge(all_fits, "C1", seeds=[main.spec.seed])
    context.judge(sgd_fits, seeds=[settings["study"]["seed"]])
    context.explain_not_run("too few usable fits")
    total = len(rows) * len(batches) * settings["study"]["repeats"]
    if finished < total:
        context.unfinished = f"{finished} of {total} long searches are finished."


def _format_searches(cell: Any) -> str:
    found = [*map(str, cell.steps), *(f">{end}" for end in cell.censored_at)] if cell else []
    return " ".join(found) or "-"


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
