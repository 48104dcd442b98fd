"""Tune and train all methods on digits for E7-E9. All times are simulated."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cache, partial
from math import inf, log
from pathlib import Path
from typing import Any

import numpy as np

from shoal.reproduce.jobs import JobPool, ResultCache, TrainingJob
from shoal.reproduce.leader.methods import (
    CONTROL,
    OUTPUT_MODEL,
    PERIODIC,
    SYNC,
    MethodConfig,
    PeriodicIndependent,
    cases,
    choose_trigger,
    make_rule,
)
from shoal.reproduce.leader.training import (
    ERROR,
    LOSS,
    TrainedFleet,
    count_model_bytes,
    leader_shares,
    train,
)
from shoal.study.rate_search import Score, TuningResult, tune
from shoal.study.simulation.clock import StepTimeModel
from shoal.study.simulation.config import SimulationConfig
from shoal.study.simulation.training import OptimizerConfig
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload

_WATCHED = ("leader", "mean", "best", "center")
_NAMES = {"best": "best worker"}


@dataclass(frozen=True, kw_only=True)
class ComparisonSettings:
    """Settings of the digits comparison. The field names are part of the cache key.

    Attributes:
        rates: the initial learning-rate grid.
        extensions: how often the grid may be extended.
        target: validation error for E8.
        evaluate_every: samples between evaluations; at least one round is used.
    """

    workers: tuple[int, ...] = (4, 8, 16)
    periods: tuple[int, ...] = (4, 16, 64)
    samples: int = 49_152
    local_batch: int = 4
    rates: tuple[float, ...] = (0.025, 0.05, 0.1, 0.2, 0.4, 0.8)
    extensions: int = 1
    tuning_seeds: tuple[int, ...] = (91_000, 91_001)
    seeds: tuple[int, ...] = (92_000, 92_001, 92_002, 92_003, 92_004, 92_005)
    target: float = 0.05
    evaluate_every: int = 1024


@cache
def digits() -> Workload:
    return load_workload("digits_mlp")


def make_setup(
    case: MethodConfig, settings: ComparisonSettings, workload: Workload, lr: float, seed: int
) -> SimulationConfig:
    """Configure a run without periodic evaluation."""
    rule = make_rule(case.method, case.sync_every)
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


def with_evaluation(
    setup: SimulationConfig, settings: ComparisonSettings, sync_every: int
) -> SimulationConfig:
    """Add periodic evaluation, at the same interval for all methods with this period."""
    every = max(settings.evaluate_every, setup.workers * sync_every * setup.local_batch)
    return replace(
        setup,
        models=_WATCHED,
        evaluate_every_samples=every,
        target=(ERROR, settings.target),
    )


@dataclass(frozen=True, kw_only=True)
class RunMetrics:
    """The measurements of one run. The field names are stored in the cache.

    Attributes:
        errors: test error in percent, by model.
        steps: optimizer steps per worker.
        seconds: virtual duration.
        reached: (steps, virtual seconds) to the target by model, or None if not reached.
        shares: fraction of rounds led by each worker.
        switches: number of leader changes.
        curve: (samples, bytes, virtual seconds, {model: validation error in percent}) points.
    """

    errors: Mapping[str, float]
    steps: float
    seconds: float
    bytes: int
    rounds: int
    reached: Mapping[str, tuple[float, float] | None]
    shares: Mapping[int, float] = field(default_factory=dict[int, float])
    switches: int = 0
    curve: tuple[tuple[int, int, float, Mapping[str, float]], ...] = ()

    def to_values(self) -> dict[str, object]:
        return asdict(self)

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> RunMetrics:
        """Restore a cached result."""
        held = dict(values)
        held["reached"] = {
            n: None if at is None else tuple(at) for n, at in held["reached"].items()
        }
        held["shares"] = {int(who): share for who, share in held["shares"].items()}
        held["curve"] = tuple(tuple(point) for point in held["curve"])
        return cls(**held)

    @property
    def entropy(self) -> float:
        """Entropy of the leader distribution in nats, from 0 to ln p."""
        if len(self.shares) < 2:
            return 0.0
        return -sum(share * log(share) for share in self.shares.values())


def extract_metrics(trained: TrainedFleet, setup: SimulationConfig) -> RunMetrics:
    """Extract the measurements of a run with periodic evaluation."""
    record = trained.record
    has_leader = bool(trained.rounds)
    per_step = setup.workers * setup.local_batch

    def known(name: str) -> bool:
        return name != "leader" or has_leader

    reached: dict[str, tuple[float, float] | None] = {}
    for name, found in record.reached.items():
        if known(name):
            both = (found.samples, found.virtual_seconds)
            samples, seconds = both
            reached[_NAMES.get(name, name)] = (
                None if samples is None or seconds is None else (samples / per_step, seconds)
            )
    curve = tuple(
        (
            at.samples,
            at.bytes,
            at.virtual_seconds,
            {
                _NAMES.get(name, name): 100 * scores[ERROR]
                for name, scores in at.scores.items()
                if known(name)
            },
        )
        for at in record.evaluations
    )
    return RunMetrics(
        errors={name: 100 * scores[ERROR] for name, scores in trained.test.items()},
        steps=record.steps / setup.workers,
        seconds=record.virtual_seconds,
        bytes=sum(record.counted_bytes.values()),
        rounds=record.rounds if has_leader else 0,
        reached=reached,
        shares=leader_shares(trained) if has_leader else {},
        switches=int(trained.rounds[-1]["switches"]) if has_leader else 0,
        curve=curve,
    )


@dataclass(frozen=True, kw_only=True)
class MethodComparison:
    """All runs of the digits comparison.

    Attributes:
        model_bytes: model size N in bytes.
        runs: results by method, (p, tau) and seed. Methods without a period appear under every tau.
    """

    settings: ComparisonSettings
    model_bytes: int
    tuned: TuningResult[MethodConfig]
    runs: Mapping[str, Mapping[tuple[int, int], tuple[RunMetrics, ...]]]

    @property
    def cells(self) -> list[tuple[int, int]]:
        """All (p, tau) pairs."""
        return [(p, tau) for p in self.settings.workers for tau in self.settings.periods]

    def lr(self, method: str, cell: tuple[int, int]) -> float:
        tau = cell[1] if method in PERIODIC else 1
        return self.tuned.best[MethodConfig(method=method, workers=cell[0], sync_every=tau)]

    def errors(self, method: str, cell: tuple[int, int], model: str) -> list[float]:
        """Return test errors in percent by seed; empty if the method has no such model."""
        runs = self.runs[method][cell]
        return [run.errors[model] for run in runs if model in run.errors]

    def output_errors(
        self, method: str, cell: tuple[int, int]
    ) -> np.ndarray[Any, np.dtype[np.float64]]:
        """Return the test errors of the method's output model."""
        return np.array(self.errors(method, cell, OUTPUT_MODEL[method]))


def score(trained: Sequence[TrainedFleet], model: str) -> Score:
    """Return a model's mean validation error and loss."""
    found = [run.validation[model] for run in trained]
    return (
        float(np.mean([scores[ERROR] for scores in found])),
        float(np.mean([scores[LOSS] for scores in found])),
    )


def open_cache(directory: Path, settings: ComparisonSettings) -> ResultCache:
    known = asdict(settings)
    for name in ("workers", "periods", "rates", "extensions", "seeds"):
        known.pop(name)
    return ResultCache(directory=directory, settings=known)


def run_comparison(settings: ComparisonSettings, pool: JobPool) -> MethodComparison:
    """Tune each method's learning rate, then train it for every (p, tau) and seed."""
    trials = partial(run_tuning_jobs, pool, _trial, settings)
    wanted = cases(settings.workers, settings.periods, (SYNC, CONTROL))
    tuned = tune(wanted, settings.rates, trials, extensions=settings.extensions)
    finals = {
        (case, tau, seed): _final_job(case, settings, tuned.best[case], seed, tau)
        for case in wanted
        for tau in _evaluation_periods(case, settings)
        for seed in settings.seeds
    }
    values = dict(zip(finals, pool.run(list(finals.values())), strict=True))
    found: dict[str, dict[tuple[int, int], tuple[RunMetrics, ...]]] = {}
    for case in wanted:
        watched_as = _evaluation_periods(case, settings)
        for tau in (case.sync_every,) if case.method in PERIODIC else settings.periods:
            at = tau if tau in watched_as else watched_as[0]
            found.setdefault(case.method, {})[case.workers, tau] = tuple(
                RunMetrics.from_values(values[case, at, seed]) for seed in settings.seeds
            )
    model_bytes = count_model_bytes(digits())
    return MethodComparison(settings=settings, model_bytes=model_bytes, tuned=tuned, runs=found)


def run_tuning_jobs(
    pool: JobPool,
    trial: Callable[..., Mapping[str, object]],
    settings: object,
    pairs: Sequence[tuple[MethodConfig, float]],
) -> list[Score]:
    """Score each (case, lr) pair by running ``trial(case, settings, lr)`` in the pool."""
    jobs = [
        TrainingJob(name=f"tune {case.name} lr {lr:g}", run=partial(trial, case, settings, lr))
        for case, lr in pairs
    ]
    return [read_score(values) for values in pool.run(jobs)]


def read_score(values: Mapping[str, Any]) -> Score:
    """Read a cached tuning score, in which null means not finite."""
    error, loss = values["error"], values["loss"]
    return error if error is not None else inf, loss if loss is not None else inf


def _evaluation_periods(case: MethodConfig, settings: ComparisonSettings) -> tuple[int, ...]:
    """Return the evaluation periods. The control uses each tau; synchronous SGD uses the first."""
    if case.method in PERIODIC:
        return (case.sync_every,)
    return settings.periods if case.method == CONTROL else settings.periods[:1]


def _trial(case: MethodConfig, settings: ComparisonSettings, lr: float) -> dict[str, object]:
    trained = [train(make_setup(case, settings, digits(), lr, s)) for s in settings.tuning_seeds]
    error, loss = score(trained, OUTPUT_MODEL[case.method])
    return {"error": error, "loss": loss}


def _final_job(
    case: MethodConfig, settings: ComparisonSettings, lr: float, seed: int, tau: int
) -> TrainingJob:
    watch = f" watched as tau {tau}" if case.method == CONTROL else ""
    return TrainingJob(
        name=f"final {case.name}{watch} lr {lr:g} seed {seed}",
        run=partial(_final, case, settings, lr, seed, tau),
    )


def _final(
    case: MethodConfig, settings: ComparisonSettings, lr: float, seed: int, tau: int
) -> dict[str, object]:
    setup = with_evaluation(make_setup(case, settings, digits(), lr, seed), settings, tau)
    if case.method == CONTROL:
        setup = replace(setup, rule=PeriodicIndependent(sync_every=tau))
    return extract_metrics(train(setup), setup).to_values()


def count_jobs(settings: ComparisonSettings) -> int:
    """Count the jobs, assuming that the learning-rate grid is not extended."""
    cells = len(settings.workers) * len(settings.periods)
    tuned = cells * len(PERIODIC) + 2 * len(settings.workers)
    final = cells * (len(PERIODIC) + 1) + len(settings.workers)
    return tuned * len(settings.rates) + final * len(settings.seeds)
