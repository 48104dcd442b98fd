"""The studies on digits: a smoke test, the main study, and one with full step budgets."""

from __future__ import annotations

import math

from shoal.reproduce.batch_size import budgets, report, studies, verdicts
from shoal.reproduce.batch_size.crosscheck import CrossCheck
from shoal.reproduce.batch_size.studies import HEAVY, AnalyzedStudy
from shoal.reproduce.context import ExperimentContext
from shoal.study import StudySpec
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
    report.report_steps(context, study)


def run_main(context: ExperimentContext) -> None:
    """Run the main study, and once more the points whose optimum is at a boundary of their range."""
    study = _run_study(context)
    if (spec := studies.recenter_spec(study)) is not None:
        points = sorted((name, b) for name, curve in spec.curves.items() for b in curve.spaces)
        study = studies.merge_recentered(study, dict.fromkeys(points, _run_study(context, spec)))
        context.raw["recentred"] = [f"{curve} at {batch}" for curve, batch in points]
    _record(context, study)
    context.judge(study, seeds=[study.spec.seed])
    report.report_steps(context, study)
    context.shared["main"] = study


def run_budgets(context: ExperimentContext) -> None:
    settings = context.settings
    main: AnalyzedStudy = context.shared["main"]
    study = _run_study(context)
    seeds = [study.spec.seed]
    table = budgets.budget_table(study)
    perfect_to = main.analysis.main.regimes[HEAVY].perfect_to
    end = math.nan if perfect_to is None else perfect_to.value
    fits = context.shared["fits"] = verdicts.list_fits("digits", main)
    fits["digits training cross entropy"] = budgets.fit_training(study, settings["training_goal"])
    context.judge((table, end), "P9", "C6", seeds=seeds)
    context.judge(_record(context, study), "P11", seeds=[main.spec.seed, *seeds])
    context.judge(fits, "C1", seeds=[main.spec.seed])
    context.judge(budgets.summarize_test_errors(study), "C5", seeds=seeds)
    context.judge(budgets.good_shares(study, settings["easiest_goal"]), "C7", seeds=seeds)
    report.report_budgets(context, table)
