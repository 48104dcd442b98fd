"""The experiments of ``shoal reproduce dynamic``."""

from __future__ import annotations

from functools import partial

from shoal.reproduce.dynamic import criteria, digits, long, methods, quadratic, report
from shoal.reproduce.harness import (
    Experiment,
    ExperimentContext,
    ExperimentResult,
    FigureSpec,
    Paper,
    ReproductionOptions,
)
from shoal.reproduce.problems.digits_mlp import load_digits_task


def _run_quadratic(context: ExperimentContext) -> ExperimentResult:
    responses = quadratic.run_quadratic()
    caption = "Noisy quadratic: expected loss after a change, exact"
    return ExperimentResult(
        claims=criteria.judge_quadratic(quadratic.peaks(responses)),
        tables=(quadratic.build_table(responses),),
        figures=(FigureSpec("quadratic", caption, partial(report.draw_quadratic, responses)),),
    )


def choose_digits_settings(options: ReproductionOptions) -> digits.DigitsSettings:
    if options.is_quick:
        base, count = digits.QUICK_SEED_BASE, digits.QUICK_SEEDS
    else:
        base, count = digits.RECORDED_SEED_BASE, digits.RECORDED_SEEDS
    if options.seed_base is not None:
        base = options.seed_base
    return digits.DigitsSettings(seeds=digits.seeds_from(base, count))


def _pair_runs(rows: digits.DigitsResults) -> criteria.PairedRuns:
    short = rows.short[4]
    return criteria.PairedRuns(
        seeds=rows.settings.seeds,
        static=rows.main[methods.STATIC].accuracy,
        linear=rows.main[methods.LINEAR].accuracy,
        dynamic=rows.main[methods.DYNAMIC].accuracy,
        linear_spike=rows.main[methods.LINEAR].spike,
        dynamic_spike=rows.main[methods.DYNAMIC].spike,
        short_linear=short[methods.SHORT_LINEAR].accuracy,
        short_none=short[methods.SHORT_NONE].accuracy,
    )


def _run_digits(context: ExperimentContext) -> ExperimentResult:
    settings = choose_digits_settings(context.options)
    context.progress.total = digits.total_work(settings)
    rows = digits.run_digits(load_digits_task(), settings, context.progress)
    too_few = f"needs {criteria.SEEDS_NEEDED} seeds and this run had {len(settings.seeds)}"
    return ExperimentResult(
        claims=criteria.judge_digits(_pair_runs(rows)),
        tables=(report.main_table(rows), report.short_table(rows), report.seed_table(rows)),
        figures=(
            FigureSpec(
                "spikes",
                "Digits: training loss around a scale-out from 1 to 16 workers",
                partial(report.draw_spikes, rows),
            ),
            FigureSpec(
                "accuracies",
                "Digits: test accuracy by seed",
                partial(report.draw_accuracies, rows),
            ),
            FigureSpec("short", "Digits: short static runs", partial(report.draw_short, rows)),
        ),
        caveats=report.caveats(rows),
        reasons={spec.id: too_few for spec in criteria.DIGITS},
        raw={
            "digits": {name: row.to_dict() for name, row in rows.main.items()},
            "digits_short": {
                str(epochs): {name: row.to_dict() for name, row in table.items()}
                for epochs, table in rows.short.items()
            },
            "long": {},  # result.json has this key even without --long
        },
    )


def _run_long(context: ExperimentContext) -> ExperimentResult:
    settings = long.DynamicLongSettings()
    finished = long.run_long(settings, context)
    done, total = len(finished), len(long.list_runs(settings))
    return ExperimentResult(
        claims=long.judge_long(settings, finished),
        tables=(report.long_table(settings, finished),),
        raw={"long": finished},
        unfinished=f"{done} of {total} long runs are finished." if done < total else None,
    )


PAPER = Paper(
    name="dynamic",
    title="Dynamic Mini-batch SGD (Lin et al. 2019) at small scale",
    dataset="digits of scikit-learn (1,437 train, 360 test)",
    experiments=(
        Experiment("quadratic", _run_quadratic, criteria.QUADRATIC),
        Experiment("digits", _run_digits, criteria.DIGITS),
        Experiment("long", _run_long, criteria.LONG, when="long", check=lambda: long.load_images()),
    ),
    choices=report.CHOICES,
)
