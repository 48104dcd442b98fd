"""A resumable table of runs, and the tuned, paired comparison that is built on it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from typing import Any

import numpy as np

from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.jobs import JobPool, JobResult, TrainingJob
from shoal.papers.reproduce.paper import Measurement, Settings, resolve
from shoal.papers.reproduce.statistics import Array, estimate
from shoal.study.rate_search import Score, TuningResult, tune

type Runs = Mapping[str, Sequence[JobResult]]
"""The runs of each method, one per seed. All methods have the same seeds, so runs are paired."""


@dataclass(frozen=True)
class RunTable:
    """Runs by method, learning rate and seed, taken from a pool's cache where possible.

    Attributes:
        train: A picklable function of (method, lr, seed).
        name: The template of a run's name. It names the cache file, so it must never change.
    """

    pool: JobPool
    train: Callable[[Any, Any, Any], JobResult]
    name: str = "{method} lr {lr:g} seed {seed}"

    def run(self, trials: Sequence[tuple[Any, Any]], seeds: Sequence[Any]) -> list[list[JobResult]]:
        """Return the runs of each (method, lr) pair by seed.

        One seed is trained after another, so that an interrupted experiment has complete seeds.
        """
        results = self.pool.run([self._job(*trial, seed) for seed in seeds for trial in trials])
        return [results[index :: len(trials)] for index in range(len(trials))]

    def compare(self, rates: Mapping[Any, Any], seeds: Sequence[int]) -> dict[Any, list[JobResult]]:
        """Train each method at its learning rate on all seeds."""
        return dict(zip(rates, self.run(list(rates.items()), seeds), strict=True))

    def finished(self, method: Any, lr: Any, seeds: Sequence[int]) -> dict[int, JobResult]:
        """Return those of a method's runs that finished before an interruption, by seed."""
        found = {seed: self.pool.finished.get(self._job(method, lr, seed).name) for seed in seeds}
        return {seed: result for seed, result in found.items() if result is not None}

    def tune(
        self,
        methods: Sequence[Any],
        rates: Sequence[float],
        seeds: Sequence[Any],
        score: Callable[[JobResult], Any] = itemgetter("score"),
        **options: Any,
    ) -> TuningResult[Any]:
        """Find each method's rate on a shared grid, with the ``options`` of ``rate_search.tune``.

        ``score`` reads a run's validation (error, loss), which is averaged over the seeds. The
        cache stores a score that is not finite as None, which ranks last.
        """

        def score_trials(trials: Sequence[tuple[Any, float]]) -> list[Score]:
            scores = [[score(run) for run in runs] for runs in self.run(trials, seeds)]
            return [tuple(np.array(own, dtype=float).mean(axis=0).tolist()) for own in scores]

        return tune(methods, rates, score_trials, **options)

    def _job(self, method: Any, lr: Any, seed: Any) -> TrainingJob:
        name = self.name.format(method=method, lr=lr, seed=seed)
        return TrainingJob(name=name, run=partial(self.train, method, lr, seed))


def time_run(train: Callable[..., JobResult], *arguments: Any) -> JobResult:
    """Call ``train`` and add its duration to the result as ``seconds``."""
    started = time.perf_counter()
    return {**train(*arguments), "seconds": round(time.perf_counter() - started, 1)}


def collect(runs: Iterable[JobResult], metric: str) -> Array:
    """Return a metric of each run. NaN marks a run that diverged or missed its goal."""
    return np.array([run[metric] for run in runs], dtype=float)


def run_comparison(context: ExperimentContext) -> None:
    """Tune each method's learning rate, then compare the methods on fresh, paired seeds.

    The claims are judged on :data:`Runs` once all are finished. The settings are:

    - ``train``: a function of (``training``, the method's table, lr, seed). It returns ``metrics``
      and, if there are ``tuning_seeds``, a ``score`` on validation data.
    - ``training``: everything else that affects its result. This is the cache key.
    - ``methods``: a table for each. Its ``lr`` is a number, or the name of an earlier method whose
      rate it shares. By default it is ``training.lr`` times the method's ``lr_factor``.
    - ``tuning_seeds``: if there are any, half and twice each rate are tried too, and the grid grows
      up to three times while the best rate is at its edge.
    """
    settings = context.settings
    name = context.experiment.name
    methods = settings["methods"]
    tuned = sum(not isinstance(method.get("lr"), str) for method in methods.values())
    total = 3 * tuned * len(settings["tuning_seeds"]) + len(methods) * len(settings["seeds"])
    with context.resumable_jobs(name, settings["training"], total) as pool:
        table = RunTable(pool, partial(train_method, settings))
        rates, at_edge = _tune_separately(table, settings)
        runs = table.compare(rates, settings["seeds"])
        context.judge(runs, is_valid=not at_edge)
        rows = [
            (method, lr, *(collect(runs[method], metric) for metric in settings["metrics"]))
            for method, lr in rates.items()
        ]
        context.table(settings["table"], rows, settings["metrics"])
        for method in at_edge:
            context.caveat("untuned", name=name, method=method)
        context.raw[name] = pool.finished
        return
    context.unfinished = f"{name}: {len(pool.finished)} of at least {total} runs are finished."


def train_method(settings: Settings, method: str, lr: float, seed: int) -> JobResult:
    """Make one run of :func:`run_comparison`."""
    return resolve(settings["train"])(settings["training"], settings["methods"][method], lr, seed)


def _tune_separately(table: RunTable, settings: Settings) -> tuple[dict[str, float], list[str]]:
    """Return each method's rate, and the methods whose rate is at the edge of their grid."""
    rates: dict[str, float] = {}
    at_edge: list[str] = []
    for name, method in settings["methods"].items():
        lr = method.get("lr") or settings["training"]["lr"] * method.get("lr_factor", 1)
        if isinstance(lr, str):
            lr = rates[lr]
        elif seeds := settings["tuning_seeds"]:
            tuned = table.tune([name], [lr / 2, lr, 2 * lr], seeds, extensions=3)
            lr = tuned.best[name]
            at_edge += tuned.at_edge
        rates[name] = lr
    return rates, at_edge


def describe_difference(differences: Array) -> dict[str, Any]:
    """Measure paired differences. ``_estimate`` serves bounds in standard errors."""
    found = estimate(differences)
    return {"difference": found.mean, "standard_error": found.error, "_estimate": found}


def measure_difference(runs: Runs, metric: str, method: str, baseline: str) -> Measurement:
    """Measure a method's metric minus the baseline's."""
    return describe_difference(collect(runs[method], metric) - collect(runs[baseline], metric))


def measure_slopes(batches: Sequence[int], log_steps: Array) -> Measurement:
    """Measure the slope of log steps against log B between the first two and the last two batches."""
    first, *_, last = (np.diff(log_steps) / np.diff(np.log(batches))).tolist()
    return {"first_slope": first, "last_slope": last, "_all_reached": np.isfinite(log_steps).all()}
