"""L1-L3: resumable runs of all methods with a small CNN on Fashion-MNIST. Times are simulated."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np

from shoal.reproduce.harness import (
    ExperimentContext,
    ExperimentResult,
    FigureSpec,
)
from shoal.reproduce.jobs import (
    JobResult,
    ResultCache,
    TrainingJob,
)
from shoal.reproduce.leader import criteria, figures
from shoal.reproduce.leader.comparison import extract_metrics, run_tuning_jobs
from shoal.reproduce.leader.methods import (
    CONTROL,
    DOWNPOUR,
    ELASTIC,
    LOCAL,
    LSGD,
    MODELS,
    MODELS_NOTE,
    OUTPUT_MODEL,
    PERIODIC,
    SYNC,
    MethodConfig,
    PeriodicIndependent,
    cases,
    choose_trigger,
    format_number,
    make_rule,
)
from shoal.reproduce.leader.training import ERROR, LOSS, count_model_bytes, round_bytes, train
from shoal.reproduce.result import ClaimResult, ResultTable, TableCell
from shoal.reproduce.statistics import Array, format_mean_error, standard_error
from shoal.study.rate_search import TuningResult, tune
from shoal.study.simulation.clock import StepTimeModel
from shoal.study.simulation.config import SimulationConfig
from shoal.study.simulation.training import OptimizerConfig
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload
from shoal.sync.traffic import SCORE_BYTES


@dataclass(frozen=True, kw_only=True)
class LeaderLongSettings:
    """Settings shared by all runs. The field names are part of the cache key.

    Attributes:
        rounds: rounds of the largest fleet at the longest period; sets every run's sample count.
        rates: the initial learning-rate grid.
        extensions: how often the grid may be extended.
    """

    workers: tuple[int, ...] = (4, 16)
    periods: tuple[int, ...] = (16, 64)
    rounds: int = 20
    local_batch: int = 8
    rates: tuple[float, ...] = (0.0125, 0.025, 0.05, 0.1, 0.2, 0.4)
    extensions: int = 3
    tuning_seed: int = 86_000
    seeds: tuple[int, ...] = (87_000, 87_001, 87_002)
    validation_samples: int = 2000

    @property
    def samples(self) -> int:
        """Training samples per run."""
        return self.rounds * self.evaluate_every

    @property
    def evaluate_every(self) -> int:
        """Samples in the longest round, so that all curves share their evaluation points."""
        return max(self.workers) * max(self.periods) * self.local_batch

    @property
    def cases(self) -> list[MethodConfig]:
        """The configurations to tune and compare."""
        return cases(self.workers, self.periods, (SYNC, DOWNPOUR, CONTROL))


@cache
def load_images(settings: LeaderLongSettings) -> Workload:
    """Load the workload. Raises DataMissing if Fashion-MNIST is unavailable."""
    return load_workload("fashion_cnn", {"val_samples": settings.validation_samples})


def open_cache(directory: Path, settings: LeaderLongSettings, workload: Workload) -> ResultCache:
    known = asdict(settings) | {
        "train": workload.samples("train"),
        "message": count_model_bytes(workload),
    }
    for name in ("seeds", "rates", "extensions"):
        known.pop(name)
    return ResultCache(directory=directory, settings=known)


@dataclass(kw_only=True)
class LeaderLongResults:
    """The finished part of the experiment.

    Attributes:
        model_bytes: model size N in bytes.
        tuned: the learning rates, or None until tuning ends.
        finished: results of the final runs, by configuration and seed.
        trials: number of finished tuning runs.
    """

    settings: LeaderLongSettings
    model_bytes: int
    tuned: TuningResult[MethodConfig] | None = None
    finished: dict[tuple[MethodConfig, int], JobResult] = field(
        default_factory=dict[tuple[MethodConfig, int], JobResult]
    )
    trials: int = 0
    is_complete: bool = False

    @property
    def min_runs(self) -> int:
        """Total number of runs, unless the learning-rate grid is extended further."""
        count = len(self.settings.cases)
        rates = len(self.settings.rates) if self.tuned is None else self.tuned.trials
        return count * (rates + len(self.settings.seeds))


def make_setup(
    case: MethodConfig, settings: LeaderLongSettings, workload: Workload, lr: float, seed: int
) -> SimulationConfig:
    """Configure a run without periodic evaluation."""
    rule = make_rule(case.method, case.sync_every)
    if case.method == CONTROL:
        rule = PeriodicIndependent(sync_every=max(settings.periods))
    return SimulationConfig(
        workload=workload,
        rule=rule,
        trigger=choose_trigger(rule),
        samples=settings.samples,
        workers=case.workers,
        local_batch=settings.local_batch,
        optimizer=OptimizerConfig(kind="sgd", lr=lr),
        pace=StepTimeModel(seed=seed),
        seed=seed,
        models=(),
        evaluate_every_samples=settings.samples,
    )


def run_trial(case: MethodConfig, settings: LeaderLongSettings, lr: float) -> dict[str, object]:
    """Run one tuning trial and return the output model's validation error and loss."""
    started = time.perf_counter()
    trained = train(make_setup(case, settings, load_images(settings), lr, settings.tuning_seed))
    results = trained.validation[OUTPUT_MODEL[case.method]]
    return {
        "error": results[ERROR],
        "loss": results[LOSS],
        "seconds": round(time.perf_counter() - started, 1),
    }


def run_final(
    case: MethodConfig, settings: LeaderLongSettings, lr: float, seed: int
) -> dict[str, object]:
    """Train at the tuned rate and return the test errors, validation curve and traffic."""
    started = time.perf_counter()
    workload = load_images(settings)
    setup = replace(
        make_setup(case, settings, workload, lr, seed),
        models=("leader", "mean", "center"),
        evaluate_every_samples=settings.evaluate_every,
    )
    outcome = extract_metrics(train(setup), setup)
    return {
        "lr": lr,
        "errors": dict(outcome.errors),
        "steps": outcome.steps,
        "rounds": outcome.rounds,
        "bytes": outcome.bytes,
        "virtual_seconds": outcome.seconds,
        "curve": [
            [samples, size, seconds, dict(errors)]
            for samples, size, seconds, errors in outcome.curve
        ],
        "seconds": round(time.perf_counter() - started, 1),
    }


def run_long(context: ExperimentContext) -> ExperimentResult:
    """Tune and train every method, and summarize the finished runs even if interrupted."""
    settings = LeaderLongSettings()
    workload = load_images(settings)
    cache = open_cache(context.options.directory / "long", settings, workload)
    results = LeaderLongResults(settings=settings, model_bytes=count_model_bytes(workload))
    finals: dict[tuple[MethodConfig, int], TrainingJob] = {}
    with context.resumable_jobs(cache, results.min_runs) as pool:
        trials = partial(run_tuning_jobs, pool, run_trial, settings)
        results.tuned = tune(settings.cases, settings.rates, trials, extensions=settings.extensions)
        for seed in settings.seeds:
            for case, lr in results.tuned.best.items():
                finals[case, seed] = TrainingJob(
                    name=f"final {case.name} lr {lr:g} seed {seed}",
                    run=partial(run_final, case, settings, lr, seed),
                )
        pool.run(list(finals.values()))
        results.is_complete = True
    results.finished = {
        key: pool.finished[job.name] for key, job in finals.items() if job.name in pool.finished
    }
    results.trials = len(pool.finished) - len(results.finished)
    return summarize(results)


METHODS = (LSGD, SYNC, LOCAL, ELASTIC, DOWNPOUR, CONTROL)
TARGET_PERCENT = 20.0


def summarize(results: LeaderLongResults) -> ExperimentResult:
    """Summarize the finished runs."""
    done = results.trials + len(results.finished)
    status = f"{done} of at least {results.min_runs} long runs are finished."
    return ExperimentResult(
        claims=judge_long(results) if results.is_complete else (),
        tables=(build_table(results), trial_table(results)) if results.tuned is not None else (),
        raw={"long": {f"{c.name} seed {s}": dict(v) for (c, s), v in results.finished.items()}},
        figures=_figures(results),
        unfinished=None if results.is_complete else status,
        caveats=_edges(results),
    )


def make_case(method: str, workers: int, tau: int) -> MethodConfig:
    """Return a method's configuration at (p, tau)."""
    every = tau if method in PERIODIC else 1
    return MethodConfig(method=method, workers=workers, sync_every=every)


def get_runs(results: LeaderLongResults, case: MethodConfig) -> list[Mapping[str, Any]]:
    """Return a configuration's finished runs in seed order."""
    keys = [(case, seed) for seed in results.settings.seeds]
    return [results.finished[key] for key in keys if key in results.finished]


def get_errors(results: LeaderLongResults, case: MethodConfig, model: str) -> Array:
    """Return test errors in percent by seed; empty if the method has no such model."""
    runs = get_runs(results, case)
    return np.array([run["errors"][model] for run in runs if model in run["errors"]], dtype=float)


def _cells(results: LeaderLongResults) -> list[tuple[int, int]]:
    return [(p, tau) for p in results.settings.workers for tau in results.settings.periods]


def judge_long(results: LeaderLongResults) -> tuple[ClaimResult, ...]:
    """Judge L1-L3. L1 and L2 fail if a tuned learning rate is at the edge of the grid."""
    seeds = results.settings.seeds
    assert results.tuned is not None
    inside = not results.tuned.at_edge
    accuracy = np.mean(
        [
            get_errors(results, make_case(LSGD, p, tau), "leader")
            - get_errors(results, make_case(SYNC, p, tau), "mean")
            for p, tau in _cells(results)
        ],
        axis=0,
    )
    mean, error = float(accuracy.mean()), standard_error(accuracy)
    first = criteria.L1.judge(
        holds=inside and mean <= criteria.STANDARD_ERRORS_EQUAL * error,
        value={"difference_points": mean, "standard_error": error, "optima_inside": float(inside)},
        seeds=seeds,
    )
    return (first, _judge_elastic(results, inside), _judge_bytes(results))


def _judge_elastic(results: LeaderLongResults, inside: bool) -> ClaimResult:
    most = max(results.settings.workers)
    holds, value = inside, {"optima_inside": float(inside)}
    for other in (ELASTIC, CONTROL):
        difference = np.mean(
            [
                get_errors(results, make_case(LSGD, most, tau), "mean")
                - get_errors(results, make_case(other, most, tau), "mean")
                for tau in results.settings.periods
            ],
            axis=0,
        )
        mean, error = float(difference.mean()), standard_error(difference)
        holds = holds and mean < -criteria.STANDARD_ERRORS_FASTER * error
        value |= {f"less {other}, points": mean, f"less {other}, standard error": error}
    return criteria.L2.judge(holds=holds, value=value, seeds=results.settings.seeds)


def _judge_bytes(results: LeaderLongResults) -> ClaimResult:
    holds, worst = True, 0.0
    for p, tau in _cells(results):
        lsgd_run, baseline = (
            get_runs(results, make_case(method, p, tau)) for method in (LSGD, LOCAL)
        )
        for run, other in zip(lsgd_run, baseline, strict=True):
            scores = run["rounds"] * SCORE_BYTES * p * (p - 1)
            holds = holds and run["rounds"] == run["steps"] / tau
            holds = holds and run["bytes"] == run["rounds"] * round_bytes(p, results.model_bytes)
            holds = holds and run["bytes"] <= 0.5 * other["bytes"] + scores
            worst = max(worst, run["bytes"] / other["bytes"])
    value = {"largest_share_of_local_sgd": worst, "as_the_formula_says": float(holds)}
    return criteria.L3.judge(holds=holds, value=value, seeds=results.settings.seeds)


def build_table(results: LeaderLongResults) -> ResultTable:
    """Tabulate the finished runs."""
    rows: list[tuple[TableCell, ...]] = []
    assert results.tuned is not None
    for p, tau in _cells(results):
        for method in METHODS:
            case = make_case(method, p, tau)
            runs = get_runs(results, case)
            models = (format_mean_error(get_errors(results, case, model)) for model in MODELS)
            reached = [_reached(runs, which, OUTPUT_MODEL[method]) for which in range(3)]
            rows.append(
                (p, tau, method, format_number(results.tuned.best[case]), *models, *reached)
            )
    count = len(results.settings.seeds)
    return ResultTable(
        title=f"Fashion-MNIST, CNN, test error in percent, up to {count} seeds (simulated clock)",
        columns=("p", "tau", "method", "lr", *MODELS, "samples", "bytes", "virtual s"),
        rows=tuple(rows),
        note=(
            "The last three columns give the cost for the output model to reach "
            f"{TARGET_PERCENT:g} % validation error, averaged over the seeds that did. "
            f"Independent workers use their mean. Each method tried {results.tuned.trials} "
            f"learning rates. {MODELS_NOTE}"
        ),
    )


def _reached(runs: Sequence[Mapping[str, Any]], which: int, model: str) -> TableCell:
    there: list[float] = []
    for run in runs:
        for point in run["curve"]:
            errors = point[3]
            error = errors.get(model, errors["mean"])
            if error is not None and error <= TARGET_PERCENT:
                there.append(float(point[which]))
                break
    return format_number(float(np.mean(there))) if there else None


def trial_table(results: LeaderLongResults) -> ResultTable:
    """Tabulate the tuning results."""
    assert results.tuned is not None
    rates = sorted(next(iter(results.tuned.scores.values())))
    rows = tuple(
        (case.name, *(f"{100 * scores[rate][0]:.1f}" for rate in rates))
        for case, scores in results.tuned.scores.items()
    )
    return ResultTable(
        title="Fashion-MNIST, tuning: validation error in percent by learning rate, one seed",
        columns=("method", *(f"{rate:g}" for rate in rates)),
        rows=rows,
        note="Errors are those of each method's output model.",
    )


def _edges(results: LeaderLongResults) -> tuple[str, ...]:
    if results.tuned is None or not results.tuned.at_edge:
        return ()
    named = ", ".join(case.name for case in results.tuned.at_edge)
    return (f"Fashion-MNIST: the best learning rate is at an edge of those tried for {named}.",)


def _figures(results: LeaderLongResults) -> tuple[FigureSpec, ...]:
    drawn: list[FigureSpec] = []
    for p, tau in _cells(results):
        curves = _curves(results, p, tau)
        if curves is not None:
            drawn.append(
                FigureSpec(
                    name=f"fashion-p{p}-tau{tau}",
                    caption=(
                        f"Fashion-MNIST, p = {p}, tau = {tau}: validation error of the output model "
                        "(seconds are simulated)"
                    ),
                    draw=lambda path, c=curves: figures.draw_curves(c, path),
                )
            )
    return tuple(drawn)


def _curves(
    results: LeaderLongResults, workers: int, tau: int
) -> dict[str, Mapping[str, tuple[Array, Array]]] | None:
    """Return validation curves by x-axis quantity and method, or None if no run is finished."""
    quantities = ("samples", "bytes", "virtual seconds (simulated)")
    curves: dict[str, dict[str, tuple[Array, Array]]] = {name: {} for name in quantities}
    for method in METHODS:
        runs = get_runs(results, make_case(method, workers, tau))
        if not runs:
            continue
        length = min(len(run["curve"]) for run in runs)
        errors = np.mean(
            [
                [
                    point[3].get(OUTPUT_MODEL[method], point[3]["mean"])
                    for point in run["curve"][:length]
                ]
                for run in runs
            ],
            axis=0,
        )
        for which, name in enumerate(quantities):
            at = np.mean(
                [[point[which] for point in run["curve"][:length]] for run in runs], axis=0
            )
            curves[name][method] = (at, errors)
    return dict(curves) if any(curves["samples"]) else None
