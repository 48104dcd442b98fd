"""The experiments of ``shoal reproduce batch-size``."""

from __future__ import annotations

from functools import partial

from shoal.reproduce.batch_size import (
    budgets,
    criteria,
    crosscheck,
    long,
    quadratic,
    report,
    studies,
    verdicts,
)
from shoal.reproduce.batch_size.studies import SGD, AnalyzedStudy
from shoal.reproduce.harness import (
    Experiment,
    ExperimentContext,
    ExperimentResult,
    FigureSpec,
    Paper,
)
from shoal.study import StudySpec


def _run_quadratic(context: ExperimentContext) -> ExperimentResult:
    study = quadratic.run_quadratic()
    caption = "Noisy quadratic: steps against batch, exact"
    return ExperimentResult(
        claims=quadratic.judge(study),
        tables=(quadratic.build_table(study),),
        figures=(FigureSpec("quadratic", caption, partial(report.draw_quadratic, study)),),
        caveats=quadratic.caveats(study),
        raw={"quadratic": study.to_dict()},
    )


def _run_study(context: ExperimentContext, spec: StudySpec) -> AnalyzedStudy:
    directory = context.options.directory / "studies" / spec.name
    return studies.run_and_analyze(spec, directory, context.stream)


def _raw_steps(study: AnalyzedStudy) -> dict[str, object]:
    rows = [row for goal in study.analysis.goals for row in goal.rows]
    steps = {f"{r.curve}-b{r.global_batch}-r{r.repeat}-{r.goal:g}": r.steps for r in rows}
    return {study.spec.name: steps}


def _digits_figures(study: AnalyzedStudy) -> tuple[FigureSpec, ...]:
    return (
        FigureSpec(
            "steps",
            "Digits: steps against batch, range of searches",
            partial(report.draw_steps, study.analysis),
        ),
        FigureSpec(
            "rates",
            "Digits: best effective learning rate",
            partial(report.draw_rates, study.analysis),
        ),
    )


def _run_smoke_test(context: ExperimentContext) -> ExperimentResult:
    study = _run_study(context, studies.quick_spec())
    seeds, check = (study.spec.seed,), crosscheck.CrossCheck()
    crosscheck.check_study(study, check, {})
    title = "Digits, one small search per point (smoke test)"
    return ExperimentResult(
        claims=(
            crosscheck.judge_rederived(check, seeds),
            *verdicts.judge_quick(study.analysis, seeds),
        ),
        tables=(report.steps_table(study.analysis, title),),
        figures=_digits_figures(study),
        raw=_raw_steps(study),
    )


def _run_digits(context: ExperimentContext) -> ExperimentResult:
    study = _run_study(context, studies.digits_spec())
    recentered: dict[tuple[str, int], AnalyzedStudy] = {}
    if (spec := studies.recenter_spec(study)) is not None:
        points = sorted((name, b) for name, curve in spec.curves.items() for b in curve.spaces)
        follow_up = _run_study(context, spec)
        study = studies.merge_recentered(study, follow_up, points)
        recentered = dict.fromkeys(points, follow_up)
    check = crosscheck.CrossCheck()
    crosscheck.check_study(study, check, recentered)
    analysis, seeds, raw = study.analysis, (study.spec.seed,), _raw_steps(study)
    if recentered:
        raw["recentred"] = [f"{curve} at {batch}" for curve, batch in recentered]
    return ExperimentResult(
        claims=(
            *verdicts.judge_digits(analysis, seeds, list(recentered)),
            verdicts.judge_momentum(analysis, seeds),
            verdicts.judge_rules(analysis, seeds),
        ),
        tables=(report.steps_table(analysis, f"Digits, {study.spec.repeats} searches per point"),),
        figures=_digits_figures(study),
        raw=raw,
        data=(study, check),
    )


def _run_budgets(context: ExperimentContext) -> ExperimentResult:
    main, check = context.results["digits"].data
    study = _run_study(context, studies.full_spec())
    crosscheck.check_study(study, check, {})
    seeds, table = (study.spec.seed,), budgets.budget_table(study)
    p9 = budgets.judge_budgets(table, budgets.perfect_to(main), seeds)
    fits = [
        *verdicts.list_fits("digits", main.analysis),
        verdicts.NamedFit(name="digits training cross entropy", fit=budgets.training_fit(study)),
    ]
    caption = "Digits: best error under budgets"
    return ExperimentResult(
        claims=(
            p9,
            crosscheck.judge_rederived(check, (main.spec.seed, *seeds)),
            verdicts.judge_form(fits, (main.spec.seed,)),
            budgets.judge_test(budgets.test_errors(study), seeds),
            verdicts.judge_same_as(p9),
            budgets.judge_shares(budgets.good_shares(study), seeds),
        ),
        tables=(report.budgets_table(table),),
        figures=(FigureSpec("budgets", caption, partial(report.draw_budgets, table)),),
        raw=_raw_steps(study),
        data=fits,
    )


def _run_long(context: ExperimentContext) -> ExperimentResult:
    main, _ = context.results["digits"].data
    fits = list(context.results["digits-full"].data)
    results = long.run_long(context)
    plots: list[FigureSpec] = []
    for name, study in results.studies.items():
        fits += verdicts.list_fits(name, study.analysis)
        caption = f"Fashion-MNIST, {name}: steps against batch"
        plots.append(FigureSpec(name, caption, partial(report.draw_steps, study.analysis)))
    status = f"{sum(results.finished.values())} of {long.SEARCHES} long searches are finished."
    return ExperimentResult(
        claims=(
            verdicts.judge_form(fits, (main.spec.seed,)),  # C1 covers every study that was run
            *long.judge_long(results, main.analysis.main.fits.get(SGD)),
        ),
        tables=(long.build_table(results),),
        figures=tuple(plots),
        reasons=dict.fromkeys(("C2", "C8"), "too few usable fits") if results.is_complete else {},
        unfinished=None if results.is_complete else status,
    )


PAPER = Paper(
    name="batch-size",
    title="Effects of data parallelism (Shallue et al. 2019) at small scale",
    dataset="digits of scikit-learn (1,024 / 386 / 387)",
    experiments=(
        Experiment("quadratic", _run_quadratic, criteria.QUADRATIC),
        Experiment("digits-quick", _run_smoke_test, when="quick"),
        Experiment("digits", _run_digits, criteria.MAIN_STUDY, when="full"),
        Experiment("digits-full", _run_budgets, criteria.BUDGET_STUDY, when="full"),
        Experiment("long", _run_long, criteria.LONG, when="long", check=long.check_data),
    ),
    claim_order=(*criteria.QUADRATIC, *criteria.DIGITS, *criteria.PAPER),
    caveats=report.CAVEATS,
    choices=report.CHOICES,
    extras={"scipy": "study", "duckdb": "study"},
    limit_flag="--long-searches",
    single_threaded=False,  # studies manage their own processes
)
