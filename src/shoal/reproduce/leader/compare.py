"""E7, E8 and E9: accuracy, traffic, time to a target and leaders on digits. All times are simulated."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cache, partial
from math import inf, log
from pathlib import Path
from typing import Any

import numpy as np

from shoal.reproduce.cells import Cells
from shoal.reproduce.leader.fleets import ERROR, LOSS, Trained, leader_shares, model_bytes, train
from shoal.reproduce.leader.methods import (
    DELIVERED,
    PERIODIC,
    SYNC,
    Case,
    Unheard,
    cases,
    rule_of,
    trigger_of,
)
from shoal.reproduce.leader.part import CONTROL
from shoal.reproduce.leader.tuning import Score, Tuned, tune
from shoal.reproduce.side_by_side import Job, SideBySide
from shoal.simulation.clock import Pace
from shoal.simulation.setup import Setup
from shoal.simulation.stack import Optimizer
from shoal.workloads.load import load_workload
from shoal.workloads.study_workload import Workload

Tick = Callable[[str], None]

_WATCHED = ("leader", "mean", "best", "center")
_NAMES = {"best": "best worker"}


@dataclass(frozen=True, kw_only=True)
class Settings:
    """What is compared, and on how much.

    Args:
        workers: numbers of workers, p.
        periods: tau.
        samples: of every run.
        local_batch: per worker and step.
        rates: learning rates that every method tries first.
        extensions: how often they may be extended.
        tuning_seeds: used for nothing else.
        seeds: of the paired runs.
        target: validation error that E8 waits for.
        evaluate_every: samples between evaluations, or a round's samples if these are more.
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
    """The data and the model, read once in each process."""
    return load_workload("digits_mlp")


def setup_of(case: Case, settings: Settings, workload: Workload, lr: float, seed: int) -> Setup:
    """One run, not watched while it trains."""
    rule = rule_of(case.method, case.sync_every)
    return Setup(
        workload=workload,
        rule=rule,
        trigger=trigger_of(rule),
        samples=settings.samples,
        workers=case.workers,
        local_batch=settings.local_batch,
        optimizer=Optimizer(kind="sgd", lr=lr),
        pace=Pace(seed=seed),
        seed=seed,
        models=(),
        evaluate_every_samples=settings.samples,
    )


def watched(setup: Setup, settings: Settings, sync_every: int) -> Setup:
    """The same run, its models measured as often as its cell's rounds allow, for every method alike."""
    every = max(settings.evaluate_every, setup.workers * sync_every * setup.local_batch)
    return replace(
        setup,
        models=_WATCHED,
        evaluate_every_samples=every,
        target=(ERROR, settings.target),
    )


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """One run.

    Args:
        errors: test error in percent, by model.
        steps: optimizer steps of each worker.
        seconds: virtual, of the run.
        bytes: counted on the links.
        rounds: of the leader rule.
        reached: by model, (steps, virtual seconds) at which the target was reached; None if it was not.
        shares: of rounds, by leader.
        switches: of the leader.
        curve: (samples, bytes, virtual seconds, {model: validation error in percent}).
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
        """As plain JSON values."""
        return asdict(self)

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> Outcome:
        """The inverse of :meth:`to_values`, by way of JSON."""
        held = dict(values)
        held["reached"] = {
            n: None if at is None else tuple(at) for n, at in held["reached"].items()
        }
        held["shares"] = {int(who): share for who, share in held["shares"].items()}
        held["curve"] = tuple(tuple(point) for point in held["curve"])
        return cls(**held)

    @property
    def entropy(self) -> float:
        """Of the leaders, in nats: ln p where all p workers lead equally often, 0 where one always does."""
        if len(self.shares) < 2:
            return 0.0
        return -sum(share * log(share) for share in self.shares.values())


def outcome_of(trained: Trained, setup: Setup) -> Outcome:
    """The numbers of a trained fleet that was watched."""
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
    return Outcome(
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
class Comparison:
    """All runs.

    Args:
        settings: what was run.
        message: N, bytes of a model.
        tuned: learning rates, by case.
        runs: by method and cell (p, tau), one outcome per seed in the order of the seeds. Methods without
            a period stand in every cell of their p.
    """

    settings: Settings
    message: int
    tuned: Tuned[Case]
    runs: Mapping[str, Mapping[tuple[int, int], tuple[Outcome, ...]]]

    @property
    def cells(self) -> list[tuple[int, int]]:
        """(p, tau)."""
        return [(p, tau) for p in self.settings.workers for tau in self.settings.periods]

    def lr(self, method: str, cell: tuple[int, int]) -> float:
        """As tuned."""
        tau = cell[1] if method in PERIODIC else 1
        return self.tuned.best[Case(method=method, workers=cell[0], sync_every=tau)]

    def errors(self, method: str, cell: tuple[int, int], model: str) -> list[float]:
        """Test errors in percent, one per seed; empty where the method has no such model."""
        runs = self.runs[method][cell]
        return [run.errors[model] for run in runs if model in run.errors]

    def delivered(
        self, method: str, cell: tuple[int, int]
    ) -> np.ndarray[Any, np.dtype[np.float64]]:
        """Test errors of the model that the method delivers."""
        return np.array(self.errors(method, cell, DELIVERED[method]))


def score(trained: Sequence[Trained], model: str) -> Score:
    """Mean validation error of a model, and its mean loss."""
    found = [run.validation[model] for run in trained]
    return (
        float(np.mean([scores[ERROR] for scores in found])),
        float(np.mean([scores[LOSS] for scores in found])),
    )


def cell_store(directory: Path, settings: Settings) -> Cells:
    """Files of finished runs under ``directory``, for one who stops and goes on.

    Args:
        directory: where they lie.
        settings: of the comparison.
    """
    known = asdict(settings)
    for name in ("workers", "periods", "rates", "extensions", "seeds"):
        known.pop(name)
    return Cells(directory=directory, settings=known)


def run_comparison(settings: Settings, tick: Tick, runs: SideBySide) -> Comparison:
    """Tune every case, then run every method in every cell on every seed.

    Args:
        settings: what to run.
        tick: told of every run.
        runs: makes them, and keeps them or not.
    """

    def told(job: Job, values: Mapping[str, Any], is_new: bool) -> None:
        if is_new:
            tick(f"digits, {job.name}")

    def trials(pairs: Sequence[tuple[Case, float]]) -> list[Score]:
        jobs = [
            Job(name=f"tune {case.name} lr {lr:g}", run=partial(_trial, case, settings, lr))
            for case, lr in pairs
        ]
        return [score_of(values) for values in runs.finish(jobs, told)]

    wanted = cases(settings.workers, settings.periods, (SYNC, CONTROL))
    tuned = tune(wanted, settings.rates, trials, extensions=settings.extensions)
    finals = {
        (case, tau, seed): _final_job(case, settings, tuned.best[case], seed, tau)
        for case in wanted
        for tau in _watched_as(case, settings)
        for seed in settings.seeds
    }
    values = dict(zip(finals, runs.finish(list(finals.values()), told), strict=True))
    found: dict[str, dict[tuple[int, int], tuple[Outcome, ...]]] = {}
    for case in wanted:
        watched_as = _watched_as(case, settings)
        for tau in (case.sync_every,) if case.method in PERIODIC else settings.periods:
            at = tau if tau in watched_as else watched_as[0]
            found.setdefault(case.method, {})[case.workers, tau] = tuple(
                Outcome.from_values(values[case, at, seed]) for seed in settings.seeds
            )
    message = model_bytes(setup_of(wanted[0], settings, digits(), 0.1, 0))
    return Comparison(settings=settings, message=message, tuned=tuned, runs=found)


def score_of(values: Mapping[str, Any]) -> Score:
    """Of a kept trial; a number that is not finite is kept as null."""
    error, loss = values["error"], values["loss"]
    return error if error is not None else inf, loss if loss is not None else inf


def _watched_as(case: Case, settings: Settings) -> tuple[int, ...]:
    """The periods as which a case is measured: control runs as seldom as each cell's rounds; synchronous SGD
    serves all cells."""
    if case.method in PERIODIC:
        return (case.sync_every,)
    return settings.periods if case.method == CONTROL else settings.periods[:1]


def _trial(case: Case, settings: Settings, lr: float) -> dict[str, object]:
    trained = [train(setup_of(case, settings, digits(), lr, s)) for s in settings.tuning_seeds]
    error, loss = score(trained, DELIVERED[case.method])
    return {"error": error, "loss": loss}


def _final_job(case: Case, settings: Settings, lr: float, seed: int, tau: int) -> Job:
    watch = f" watched as tau {tau}" if case.method == CONTROL else ""
    return Job(
        name=f"final {case.name}{watch} lr {lr:g} seed {seed}",
        run=partial(_final, case, settings, lr, seed, tau),
    )


def _final(case: Case, settings: Settings, lr: float, seed: int, tau: int) -> dict[str, object]:
    setup = watched(setup_of(case, settings, digits(), lr, seed), settings, tau)
    if case.method == CONTROL:
        setup = replace(setup, rule=Unheard(sync_every=tau))
    return outcome_of(train(setup), setup).to_values()


def ticks_of(settings: Settings) -> int:
    """How often a comparison tells of its progress if no rate has to be added."""
    cells = len(settings.workers) * len(settings.periods)
    tuned = cells * len(PERIODIC) + 2 * len(settings.workers)
    final = cells * (len(PERIODIC) + 1) + len(settings.workers)
    return tuned * len(settings.rates) + final * len(settings.seeds)
