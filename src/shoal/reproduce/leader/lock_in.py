"""E9 on fixed shards, where scoring by training loss lets one worker remain the leader."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from shoal.reproduce.leader.methods import BETA, CONTROL, MODELS, MODELS_NOTE
from shoal.reproduce.leader.training import TrainedFleet, leader_shares, train
from shoal.reproduce.problems.gaussian_mixture import gaussian_mixture
from shoal.reproduce.result import ResultTable, TableCell
from shoal.reproduce.statistics import format_mean_error
from shoal.study.simulation.config import SimulationConfig
from shoal.study.simulation.leases import ShardName
from shoal.study.simulation.training import OptimizerConfig
from shoal.sync import EASGD, Independent, Leader, LocalSGD
from shoal.sync.base import ScoreName

SEEDS = (96_000, 96_001, 96_002)
PERIOD, STEPS, LOCAL_BATCH, WORKERS = 4, 1500, 32, 4
PROBE = 512
LOCK_IN_METHODS = 7
"""Number of compared methods."""
OPTIMIZER = OptimizerConfig(kind="heavy_ball", lr=0.02, momentum=0.9)


@dataclass(frozen=True, kw_only=True)
class LockInResult:
    """The top leader's share of rounds by seed, and the number of seeds that raised the alarm."""

    shares: dict[int, float]
    alarms: int
    table: ResultTable


def run_lock_in(
    tick: Callable[[str], None], *, seeds: Sequence[int] = SEEDS, steps: int = STEPS
) -> LockInResult:
    """Compare scoring by training loss and by a probe, on fixed shards and reshuffled data."""
    own, probe = (_leader(score) for score in ("own", "probe"))
    elastic = EASGD(sync_every=PERIOD, beta=BETA, synchronous=True)
    methods: tuple[tuple[str, Leader | LocalSGD | EASGD | Independent, ShardName], ...] = (
        ("LSGD, own loss", own, "fixed"),
        ("LSGD, probe", probe, "fixed"),
        ("Local SGD", LocalSGD(sync_every=PERIOD), "fixed"),
        ("EASGD", elastic, "fixed"),
        (CONTROL, Independent(), "fixed"),
        ("LSGD, own loss", own, "shared"),
        (CONTROL, Independent(), "shared"),
    )
    rows: list[tuple[TableCell, ...]] = []
    shares: dict[int, float] = {}
    alarms = 0
    for index, (name, rule, shards) in enumerate(methods):
        runs = [train(_setup(rule, shards, seed, steps)) for seed in seeds]
        if index == 0:
            shares = {s: max(leader_shares(r).values()) for s, r in zip(seeds, runs, strict=True)}
            alarms = sum(_has_lock_in_event(run) for run in runs)
        rows.append(
            (name, shards, *_models(runs), _largest(runs), sum(map(_has_lock_in_event, runs)))
        )
        tick(f"E9, {name}, {shards}")
    table = ResultTable(
        title=f"E9: Gaussian mixture, 4 workers, tau 4, {len(seeds)} seeds",
        columns=("method", "data", *MODELS, "share of the most frequent", "alarms"),
        rows=tuple(rows),
        note="Test error in percent, mean (standard error). " + MODELS_NOTE,
    )
    return LockInResult(shares=shares, alarms=alarms, table=table)


def _leader(score: ScoreName) -> Leader:
    return Leader(sync_every=PERIOD, global_sync_every=PERIOD, pull=0.1, score=score)


def _setup(
    rule: Leader | LocalSGD | EASGD | Independent, shards: ShardName, seed: int, steps: int
) -> SimulationConfig:
    return SimulationConfig(
        workload=gaussian_mixture(),
        rule=rule,
        samples=steps * WORKERS * LOCAL_BATCH,
        workers=WORKERS,
        local_batch=LOCAL_BATCH,
        optimizer=OPTIMIZER,
        shards=shards,
        seed=seed,
        probe_samples=PROBE,
        models=(),
    )


def _models(runs: Sequence[TrainedFleet]) -> tuple[TableCell, ...]:
    found: list[TableCell] = []
    for model in MODELS:
        errors = [error for error in (run.error(model) for run in runs) if error is not None]
        found.append(format_mean_error(errors))
    return tuple(found)


def _largest(runs: Sequence[TrainedFleet]) -> TableCell:
    if not runs[0].rounds:
        return None
    return round(float(np.mean([max(leader_shares(run).values()) for run in runs])), 3)


def _has_lock_in_event(run: TrainedFleet) -> bool:
    return any(event["kind"] == "lock_in" for event in run.record.events)
