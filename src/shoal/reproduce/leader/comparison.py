"""Tune and train all methods on a grid of worker counts and periods. All times are simulated.

The digits (E7-E9) and Fashion-MNIST (L1-L3) share this comparison.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cache, partial
from itertools import product
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np

from shoal.report.panels import Panel
from shoal.reproduce.jobs import JobPool, JobResult, ResultCache
from shoal.reproduce.leader.methods import (
    CONTROL,
    OUTPUT_MODEL,
    PERIODIC,
    SYNC,
    MethodConfig,
    choose_trigger,
    make_case,
    make_rule,
)
from shoal.reproduce.leader.training import ERROR, LOSS, count_model_bytes, round_bytes, train
from shoal.reproduce.runs import RunTable
from shoal.reproduce.statistics import Array
from shoal.study.rate_search import TuningResult
from shoal.study.simulation.clock import StepTimeModel
from shoal.study.simulation.config import SimulationConfig
from shoal.study.simulation.training import OptimizerConfig
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import Workload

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
