"""Tune and train all methods on a grid of worker counts and periods. All times are simulated.

The digits (E7-E9) and Fashion-MNIST (L1-L3) share this comparison.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cache, partial
from itertools import product
from math import log
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np

from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.jobs import JobPool, JobResult, ResultCache
from shoal.papers.reproduce.leader.cluster import train_scenarios
from shoal.papers.reproduce.leader.methods import (
    CONTROL,
    LSGD,
    MODELS,
    OUTPUT_MODEL,
    PERIODIC,
    SYNC,
    MethodConfig,
    choose_trigger,
    make_case,
    make_rule,
)
from shoal.papers.reproduce.leader.training import (
    ERROR,
    LOSS,
    collect_errors,
    count_model_bytes,
    round_bytes,
    train,
)
from shoal.papers.reproduce.paper import Measurement
from shoal.papers.reproduce.runs import RunTable
from shoal.papers.reproduce.statistics import Array, estimate
from shoal.papers.simulation.clock import StepTimeModel
from shoal.papers.simulation.config import SimulationConfig
from shoal.papers.simulation.training import OptimizerConfig
from shoal.report.panels import Panel
from shoal.study.rate_search import TuningResult
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload
from shoal.sync.traffic import SCORE_BYTES

DIGITS_METHODS = ("LSGD", SYNC, "Local SGD", "EASGD", CONTROL)
FINAL_NAME = "final {method} lr {lr:g} seed {seed}"

Cell = tuple[int, int]
"""A worker count p and a period tau."""
Configure = Callable[[MethodConfig, float, int], SimulationConfig]
"""Configures a run from its case, learning rate and seed."""


@dataclass(frozen=True, kw_only=True)
class ComparisonSettings:
    """Settings of a comparison, by default that on digits. The field names are part of its cache key.

    Attributes:
        rates: the initial learning-rate grid.
        extensions: how often the grid may be extended.
        target: validation error for E8.
        evaluate_every: samples between evaluations; at least one round is used.
    """

    workers: Sequence[int] = (4, 8, 16)
    periods: Sequence[int] = (4, 16, 64)
    samples: int = 49_152
    local_batch: int = 4
    rates: Sequence[float] = (0.025, 0.05, 0.1, 0.2, 0.4, 0.8)
    extensions: int = 1
    tuning_seeds: Sequence[int] = (91_000, 91_001)
    seeds: Sequence[int] = (92_000, 92_001, 92_002, 92_003, 92_004, 92_005)
    target: float = 0.05
    evaluate_every: int = 1024

    @property
    def cells(self) -> list[Cell]:
        return list(product(self.workers, self.periods))

    def list_cases(self, methods: Sequence[str]) -> list[MethodConfig]:
        """List what is tuned: periodic methods for each (p, tau), then the others for each p."""
        ordered = sorted(methods, key=lambda method: method not in PERIODIC)
        grid = product(self.workers, ordered, self.periods)
        return list(dict.fromkeys(make_case(method, p, tau) for p, method, tau in grid))


@dataclass(frozen=True, kw_only=True)
class RunMetrics:
    """The measurements of one run. The field names are stored in the cache.

    Attributes:
        errors: test error in percent, by model.
        steps: optimizer steps per worker.
        seconds: virtual duration.
        curve: (samples, bytes, virtual seconds, {model: validation error in percent}) points.
        reached: (steps, virtual seconds) to the target by model, or None if not reached.
        shares: fraction of rounds led by each worker.
        switches: number of leader changes.
    """

    errors: Mapping[str, float]
    steps: float
    seconds: float
    bytes: int
    rounds: int
    curve: Sequence[Sequence[Any]]
    reached: Mapping[str, Sequence[float] | None] = field(default_factory=dict)
    shares: Mapping[Any, float] = field(default_factory=dict)
    switches: int = 0

    def to_values(self) -> dict[str, Any]:
        return asdict(self)


@dataclass(frozen=True)
class MethodComparison:
    """The finished runs of a comparison.

    Attributes:
        model_bytes: model size N in bytes.
        runs: results by method, (p, tau) and seed. Methods without a period appear under every tau.
    """

    settings: ComparisonSettings
    model_bytes: int
    tuned: TuningResult[MethodConfig]
    runs: Mapping[str, Mapping[Cell, Sequence[RunMetrics]]]

    def rows(self) -> Iterator[tuple[int, int, str, Sequence[RunMetrics]]]:
        """Yield p, tau, the method and its runs, in the order of the tables."""
        for (p, tau), method in product(self.settings.cells, self.runs):
            yield p, tau, method, self.runs[method][p, tau]

    def errors(self, method: str, cell: Cell, model: str = "") -> Array:
        """Return a model's test errors in percent by seed, by default the method's output model's."""
        model = model or OUTPUT_MODEL[method]
        return np.array([run.errors[model] for run in self.runs[method][cell]], dtype=float)

    def differences(self, method: str, other: str, cells: Sequence[Cell], model: str = "") -> Array:
        """Return one method's test error minus another's, of shape (cells, seeds)."""
        return np.array(
            [self.errors(method, c, model) - self.errors(other, c, model) for c in cells]
        )

    def has_exact_bytes(self, method: str) -> bool:
        """Return whether each run of a leader rule held every round and sent the predicted bytes."""
        return all(
            run.rounds == run.steps / tau
            and run.bytes == run.rounds * round_bytes(p, self.model_bytes)
            for (p, tau), runs in self.runs[method].items()
            for run in runs
        )

    def draw_curves(self, panels: Sequence[Panel], cell: Cell, model: str = "") -> None:
        """Plot a model's mean validation error against samples, bytes and virtual seconds."""
        panels[1].add("set_xscale", "symlog", linthresh=1e4)  # The control sends no bytes.
        for color, (method, by_cell) in enumerate(self.runs.items()):
            if curves := [read_curve(run, model or OUTPUT_MODEL[method]) for run in by_cell[cell]]:
                length = min(map(len, curves))
                mean = np.mean([curve[:length] for curve in curves], axis=0)
                for axis, panel in enumerate(panels):
                    panel.plot(mean[:, [axis, 3]], color=f"C{color}", label=method)


def read_curve(run: RunMetrics, model: str) -> Array:
    """Return (samples, bytes, seconds, error) rows. The mean stands in for a missing model."""
    return np.array([(*at, found.get(model, found["mean"])) for *at, found in run.curve], float)


def make_setup(
    settings: ComparisonSettings, workload: Workload, case: MethodConfig, lr: float, seed: int
) -> SimulationConfig:
    """Configure a run without periodic evaluation."""
    rule = make_rule(case.method, case.tau)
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


def run_trial(setup: Configure, case: MethodConfig, lr: float, seeds: Sequence[int]) -> JobResult:
    """Return the output model's validation error and loss, averaged over the tuning seeds."""
    found = [train(setup(case, lr, seed)).validation[OUTPUT_MODEL[case.method]] for seed in seeds]
    error, loss = (float(np.mean([scores[key] for scores in found])) for key in (ERROR, LOSS))
    return {"error": error, "loss": loss}


def tune_cases(
    pool: JobPool,
    trial: Callable[..., JobResult],
    settings: ComparisonSettings,
    methods: Sequence[str],
) -> TuningResult[MethodConfig]:
    """Tune all cases on one grid. A single job trains all tuning seeds of a rate."""
    table = RunTable(pool, trial, "tune {method} lr {lr:g}")
    cases = settings.list_cases(methods)
    score = itemgetter("error", "loss")
    seeds = [settings.tuning_seeds]
    return table.tune(cases, settings.rates, seeds, score, extensions=settings.extensions)


def measure_run(setup: SimulationConfig) -> RunMetrics:
    """Train with periodic evaluation."""
    trained = train(setup)
    record = trained.record
    rounds = trained.events("round")
    names = {model: "best worker" if model == "best" else model for model in setup.models}
    if not rounds:  # Only a leader rule has a leader during training.
        del names["leader"]
    reached: dict[str, Sequence[float] | None] = {}
    for model in (model for model in record.reached if model in names):
        at = record.reached[model]
        reached[names[model]] = None
        if at.samples is not None and at.virtual_seconds is not None:
            steps = at.samples / (setup.workers * setup.local_batch)
            reached[names[model]] = [steps, at.virtual_seconds]
    curve = []
    for at in record.evaluations:
        errors = {names[m]: 100 * scores[ERROR] for m, scores in at.scores.items() if m in names}
        curve.append([at.samples, at.bytes, at.virtual_seconds, errors])
    return RunMetrics(
        errors=trained.errors,
        steps=record.steps / setup.workers,
        seconds=record.virtual_seconds,
        bytes=sum(record.counted_bytes.values()),
        rounds=record.rounds if rounds else 0,
        curve=curve,
        reached=reached,
        shares={str(worker): share for worker, share in trained.shares.items()},
        switches=int(rounds[-1]["switches"]) if rounds else 0,
    )


@cache
def _load_digits() -> Workload:
    return load_workload("digits_mlp")


def _setup_digits(settings: ComparisonSettings, *run: Any) -> SimulationConfig:
    return make_setup(settings, _load_digits(), *run)


def _run_digits(
    settings: ComparisonSettings, case: MethodConfig, lr: float, seed: int
) -> JobResult:
    """Evaluate all methods of a period at the same interval. Synchronous SGD uses the first period."""
    round_samples = case.workers * (case.tau or settings.periods[0]) * settings.local_batch
    setup = replace(
        _setup_digits(settings, case, lr, seed),
        models=("leader", "mean", "best", "center"),
        evaluate_every_samples=max(settings.evaluate_every, round_samples),
        target=(ERROR, settings.target),
    )
    return measure_run(setup).to_values()


def open_cache(directory: Path, settings: ComparisonSettings) -> ResultCache:
    """Open the cache of the digits. Its key leaves out the grid, which only selects runs."""
    key = ("samples", "local_batch", "tuning_seeds", "target", "evaluate_every")
    return ResultCache(
        directory=directory, settings={name: getattr(settings, name) for name in key}
    )


def run_comparison(settings: ComparisonSettings, pool: JobPool) -> MethodComparison:
    """Tune each method's learning rate on digits, then train it for every (p, tau) and seed."""
    trial = partial(run_trial, partial(_setup_digits, settings))
    tuned = tune_cases(pool, trial, settings, DIGITS_METHODS)
    # The control is tuned once per p, but trained for each tau to be evaluated like the others.
    finals = {
        (method, p, tau): MethodConfig(method, p, 0 if method == SYNC else tau)
        for method, (p, tau) in product(DIGITS_METHODS, settings.cells)
    }
    rates = {case: tuned.best[make_case(*place)] for place, case in finals.items()}
    found = RunTable(pool, partial(_run_digits, settings), FINAL_NAME).compare(
        rates, settings.seeds
    )
    runs: dict[str, dict[Cell, list[RunMetrics]]] = {method: {} for method in DIGITS_METHODS}
    for (method, p, tau), case in finals.items():
        runs[method][p, tau] = [RunMetrics(**values) for values in found[case]]
    return MethodComparison(settings, count_model_bytes(_load_digits()), tuned, runs)


QUORUM_REQUEST_BYTES = 700
"""Approximate size of one worker's quorum request."""
INDISTINGUISHABLE = 2.0
"""Standard errors within which two methods are called indistinguishable."""


def run_digits(context: ExperimentContext) -> None:
    """Run the digits comparison, and the lock-in experiment on fixed shards."""
    settings = ComparisonSettings(**context.settings.get("comparison", {}))
    # Count the jobs, assuming that the learning-rate grid is not extended.
    trials = len(settings.list_cases(DIGITS_METHODS)) * len(settings.rates)
    finals = len(settings.cells) * (len(PERIODIC) + 1) + len(settings.workers)
    context.progress.total += trials + finals * len(settings.seeds)
    # Cache under --long, so that resuming the long runs does not repeat these.
    cache = open_cache(context.options.directory / "digits", settings)
    with context.jobs(cache if context.options.is_long else None) as pool:
        results = run_comparison(settings, pool)
    context.judge(results, "E7", "E7m", "E8", seeds=settings.seeds)
    report_comparison(context, results)
    shares, alarms = run_lock_in(context)
    context.judge((results, shares, alarms), "E9", seeds=(*settings.seeds, *shares))


def run_lock_in(context: ExperimentContext) -> tuple[dict[int, float], int]:
    """Compare scoring by training loss and by a probe, on fixed shards and reshuffled data.

    Returns:
        For scoring by training loss on fixed shards, which lets one worker remain the leader: the
        top leader's share of rounds by seed, and the number of seeds that raised the alarm.
    """
    rows = {}
    for (shards, method), runs in train_scenarios(context).items():
        top = [max(run.shares.values()) for run in runs if run.leaders]
        alarms = sum(bool(run.events("lock_in")) for run in runs)
        rows[shards, method] = (method, shards, *collect_errors(runs), top, alarms)
    context.table("lock-in", rows.values())
    *_, top, alarms = rows["fixed", "LSGD, own loss"]
    shares = dict(zip(context.settings["seeds"], top, strict=True))
    context.raw["E9"] = {"fixed_shards_shares": shares, "alarms": alarms}
    return shares, alarms


def measure_each_cell(results: MethodComparison) -> Measurement:
    """E7: the leader's test error minus synchronous SGD's, in each (p, tau)."""
    cells = [estimate(own) for own in results.differences(LSGD, SYNC, results.settings.cells)]
    worst = max(cells, key=lambda cell: cell.mean)
    return {
        "cells_within": sum(cell.mean <= cell.error for cell in cells),
        "of": len(cells),
        "largest_difference_points": worst.mean,
        "its_standard_error": worst.error,
        "bytes_exact": float(results.has_exact_bytes(LSGD)),
        "_cells": cells,
    }


def measure_all_cells(results: MethodComparison, flag: str) -> Measurement:
    """E7m and L1: the same difference, averaged over the cells. ``flag`` names a further condition."""
    found = estimate(results.differences(LSGD, SYNC, results.settings.cells).mean(axis=0))
    flags = {
        "bytes_exact": results.has_exact_bytes(LSGD),
        "optima_inside": not results.tuned.at_edge,
    }
    value = {"difference_points": found.mean, "standard_error": found.error}
    return value | {flag: float(flags[flag]), "_estimate": found}


def time_to_target(run: RunMetrics) -> Sequence[float]:
    """Return the mean's (steps, virtual seconds) to the target, or the totals if it was not reached."""
    return run.reached.get("mean") or (run.steps, run.seconds)


def measure_speed(results: MethodComparison, rivals: list[str], others: list[str]) -> Measurement:
    """E8: ln(LSGD's time / a rival's time), averaged over the cells. ``others`` are only context."""
    times = {
        method: np.array([[time_to_target(run) for run in runs] for runs in by_cell.values()])
        for method, by_cell in results.runs.items()
    }
    # By method, unit and seed.
    ratios = {method: np.log(times[LSGD] / own).mean(axis=0).T for method, own in times.items()}
    value: dict[str, Any] = {}
    for rival in rivals:
        for unit, by_seed in zip(("steps", "seconds"), ratios[rival], strict=True):
            mean, error = value[f"_{rival}, {unit}"] = estimate(by_seed)
            value[f"time ratio to {rival}, {unit}"] = float(np.exp(mean))
            value[f"{rival}, {unit}: ln ratio in standard errors"] = mean / error if error else 0.0
    for other in others:
        ratio = float(np.exp(ratios[other][0].mean()))
        value[f"for comparison, time ratio to {other}, steps"] = ratio
    return value


def measure_leaders(found: tuple[MethodComparison, Mapping[int, float], int]) -> Measurement:
    """E9: the top leader's share on re-drawn data, and the result of :func:`run_lock_in`."""
    results, locked, alarms = found
    own = [run for (p, _), runs in results.runs[LSGD].items() if p == 4 for run in runs]
    shares = [max(run.shares.values()) for run in own]
    return {
        "largest_share_p_4": max(shares),
        "mean_share_p_4": float(np.mean(shares)),
        "alarms": alarms,
        "of": len(locked),
        "least_share_fixed_shards": min(locked.values()),
        "_missed_alarms": len(locked) - alarms,
    }


def coordinator_bytes(workers: int) -> int:
    """Return the traffic of one quorum: each worker sends its request and receives all requests."""
    return QUORUM_REQUEST_BYTES * (workers + workers * workers)


def report_comparison(context: ExperimentContext, results: MethodComparison) -> None:
    """Report the tables, figures, caveats and measurements of E7-E9."""
    settings = results.settings
    tuned = results.tuned
    tables: dict[str, list[tuple[Any, ...]]] = {"accuracy": [], "bytes": [], "time": []}
    raw = {}
    for p, tau, method, runs in results.rows():
        row = (p, tau, method)
        tables["accuracy"].append(
            (*row, tuned.best[make_case(method, p, tau)], *collect_errors(runs))
        )
        predicted = _predict_bytes(method, p, tau, results.model_bytes)
        counted = runs[0].bytes / runs[0].steps
        tables["bytes"].append((*row, counted, *predicted, results.errors(method, (p, tau))))
        steps = [_describe_time(runs, model, 0) for model in MODELS]
        tables["time"].append((*row, *steps, _describe_time(runs, "mean", 1)))
        kept = ("errors", "bytes", "steps", "reached", "shares")
        raw[f"{method} p {p} tau {tau}"] = [{key: getattr(r, key) for key in kept} for r in runs]
    tables["leaders"] = _list_leaders(results)
    fields = {"trials": tuned.trials, "tunings": len(settings.tuning_seeds), **vars(settings)}
    for name, rows in tables.items():
        context.table(name, rows, size=results.model_bytes, request=QUORUM_REQUEST_BYTES, **fields)
    trials = {case: {f"{lr:g}": s for lr, s in own.items()} for case, own in tuned.scores.items()}
    context.raw["digits"] = {"tuned": tuned.best, "trials": trials, "runs": raw}

    (panel,) = context.figure("errors")
    places = np.arange(len(settings.cells))
    panel.add("set_xticks", places, [f"p {p}\ntau {tau}" for p, tau in settings.cells])
    for index, method in enumerate(results.runs):
        means, errors = np.transpose([estimate(results.errors(method, c)) for c in settings.cells])
        shift = (index - (len(results.runs) - 1) / 2) * 0.16
        panel.add("errorbar", places + shift, means, yerr=errors, fmt="o", ms=5, label=method)
    results.draw_curves(context.figure("curves"), settings.cells[-1], "mean")

    ties = [f"p {p} tau {tau}" for p, tau in settings.cells if _is_tie(results, (p, tau))]
    listed = f" ({', '.join(ties)})" if ties else ""
    context.caveat(
        "ties", ties=len(ties), cells=len(places), listed=listed, limit=INDISTINGUISHABLE
    )
    if tuned.at_edge:
        context.caveat("edges", where="E7", cases=", ".join(map(str, tuned.at_edge)))


def _predict_bytes(method: str, p: int, tau: int, model_bytes: int) -> Sequence[float | None]:
    """Return the bytes per step, and those of LSGD's scores by all-gather and by the coordinator."""
    if method == LSGD:
        sizes = (round_bytes(p, model_bytes), SCORE_BYTES * p * (p - 1), coordinator_bytes(p))
        return [size / tau for size in sizes]
    averaging = 2 * (p - 1) * model_bytes / (tau if method in PERIODIC else 1)
    return 0.0 if method == CONTROL else averaging, None, None


def _describe_time(runs: Sequence[RunMetrics], model: str, unit: int) -> str | None:
    """Give the mean steps (``unit`` 0) or seconds (1) to the target, and how many runs reached it."""
    known = [run.reached[model] for run in runs if model in run.reached]
    times = [at[unit] for at in known if at is not None]
    mean = f"{np.mean(times):.4g}" if times else "never"
    return f"{mean} ({len(times)})" if known else None


def _list_leaders(results: MethodComparison) -> list[tuple[Any, ...]]:
    rows: list[tuple[Any, ...]] = []
    for (p, tau), runs in results.runs[LSGD].items():
        shares = [max(run.shares.values()) for run in runs]
        switches = [run.switches / max(run.rounds - 1, 1) for run in runs]
        entropies = [sum(-s * log(s) for s in run.shares.values()) / log(p) for run in runs]
        rows.append((p, tau, *collect_errors(runs), shares, max(shares), switches, entropies))
    for p in results.settings.workers:
        runs = results.runs[CONTROL][p, results.settings.periods[-1]]
        rows.append((p, CONTROL, *collect_errors(runs), None, None, None, None))
    return rows


def _is_tie(results: MethodComparison, cell: Cell) -> bool:
    """Return whether no method is distinguishable from the best of the independent workers."""
    control = results.errors(CONTROL, cell, "best worker")
    found = [estimate(results.errors(m, cell) - control) for m in results.runs if m != CONTROL]
    return not any(abs(mean) > INDISTINGUISHABLE * error for mean, error in found)
