"""A resumable experiment that tunes each method's learning rate, then compares on fresh, paired seeds."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from shoal.reproduce.harness import ExperimentContext, ExperimentResult
from shoal.reproduce.jobs import JobPool, JobResult, ResultCache, TrainingJob
from shoal.reproduce.result import ClaimSpec, ResultTable
from shoal.reproduce.statistics import Array, format_mean_error, standard_error
from shoal.study.rate_search import Score, tune

Measurements = Mapping[str, Mapping[str, Array]]
"""One value per seed, by metric and method. NaN marks a run that diverged or missed its goal."""

Judgement = tuple[bool, dict[str, float]]
"""Whether a criterion holds, and the values that decide it."""


@dataclass(frozen=True, kw_only=True)
class PairedComparison:
    """Methods to compare and the claims about them.

    Attributes:
        name: Names the cache directory and the entry in ``result.json``.
        train: A picklable function of (method, lr, seed). It returns ``metrics`` and, if there are
            ``tuning_seeds``, a ``score`` on validation data for :func:`tune`.
        settings: Everything else that affects the result of ``train``.
        rates: Each method's learning rate, or the name of an earlier method whose rate it shares.
        tuning_seeds: If there are any, half and twice each rate are tried too, and the grid grows
            up to three times while the best rate is at its edge.
    """

    name: str
    title: str
    train: Callable[[str, float, int], JobResult]
    settings: Mapping[str, object]
    rates: Mapping[str, float | str]
    metrics: tuple[str, ...]
    claims: Mapping[ClaimSpec, Callable[[Measurements], Judgement]]
    seeds: tuple[int, ...]
    tuning_seeds: tuple[int, ...] = ()

    def run(self, context: ExperimentContext) -> ExperimentResult:
        """Run the jobs that are not cached, and judge the claims once all are finished."""
        cache = ResultCache(directory=context.options.directory / self.name, settings=self.settings)
        tuned = sum(not isinstance(rate, str) for rate in self.rates.values())
        total = 3 * tuned * len(self.tuning_seeds) + len(self.rates) * len(self.seeds)
        with context.resumable_jobs(cache, total) as pool:
            rates, at_edge = self._tune(pool)
            runs = self._train(pool, list(rates.items()), self.seeds)
            values = {
                metric: {
                    method: np.array([run[metric] for run in by_seed], dtype=float)
                    for method, by_seed in zip(rates, runs, strict=True)
                }
                for metric in self.metrics
            }
            judged = {spec: judge(values) for spec, judge in self.claims.items()}
            return ExperimentResult(
                claims=tuple(
                    spec.judge(holds=holds and not at_edge, value=value, seeds=self.seeds)
                    for spec, (holds, value) in judged.items()
                ),
                tables=(self._tabulate(rates, values),),
                caveats=tuple(
                    f"{self.name}: no claim is shown, because the best learning rate of {method} is "
                    "at the edge of the grid."
                    for method in at_edge
                ),
                raw={self.name: pool.finished},
                data=values,
            )
        return ExperimentResult(
            unfinished=f"{self.name}: {len(pool.finished)} of at least {total} runs are finished."
        )

    def _train(
        self, pool: JobPool, trials: Sequence[tuple[str, float]], seeds: Sequence[int]
    ) -> list[list[JobResult]]:
        jobs = [
            TrainingJob(
                name=f"{method} lr {lr:g} seed {seed}", run=partial(self.train, method, lr, seed)
            )
            for method, lr in trials
            for seed in seeds
        ]
        runs = pool.run(jobs)
        return [runs[start : start + len(seeds)] for start in range(0, len(runs), len(seeds))]

    def _tune(self, pool: JobPool) -> tuple[dict[str, float], list[str]]:
        def score(trials: Sequence[tuple[str, float]]) -> list[Score]:
            runs = self._train(pool, trials, self.tuning_seeds)
            scores = np.array([[run["score"] for run in by_seed] for by_seed in runs], dtype=float)
            return [(first, second) for first, second in scores.mean(axis=1)]

        rates: dict[str, float] = {}
        at_edge: list[str] = []
        for method, rate in self.rates.items():
            if isinstance(rate, str):
                rates[method] = rates[rate]
            elif self.tuning_seeds:
                result = tune([method], [rate / 2, rate, 2 * rate], score, extensions=3)
                rates.update(result.best)
                at_edge += result.at_edge
            else:
                rates[method] = rate
        return rates, at_edge

    def _tabulate(self, rates: Mapping[str, float], values: Measurements) -> ResultTable:
        return ResultTable(
            title=self.title,
            columns=("method", "lr", *values),
            rows=tuple(
                (method, lr, *(format_mean_error(column[method]) for column in values.values()))
                for method, lr in rates.items()
            ),
            note=f"Mean (standard error) of {len(self.seeds)} seeds.",
        )


def judge_difference(differences: Array, at_most: float | None = None) -> Judgement:
    """Test that the mean is ``at_most`` a bound, or by default two standard errors below zero."""
    mean, error = float(differences.mean()), standard_error(differences)
    holds = mean < -2 * error if at_most is None else mean <= at_most
    return holds, {"difference": mean, "standard_error": error}


def compare(
    metric: str, method: str, baseline: str, at_most: float | None = None
) -> Callable[[Measurements], Judgement]:
    """Apply :func:`judge_difference` to a method's metric minus the baseline's."""
    return lambda found: judge_difference(found[metric][method] - found[metric][baseline], at_most)
