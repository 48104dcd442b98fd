"""E9 on fixed shards: the setting in which one worker's own training loss locks it in as the leader."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from shoal.reproduce.leader.fleets import Trained, leader_shares, train
from shoal.reproduce.leader.methods import BETA
from shoal.reproduce.leader.part import CONTROL, MODELS, MODELS_NOTE, with_error
from shoal.reproduce.problems.gaussian_mixture import gaussian_mixture
from shoal.reproduce.result import Cell, Table
from shoal.simulation.leases import ShardName
from shoal.simulation.setup import Setup
from shoal.simulation.stack import Optimizer
from shoal.sync import EASGD, Independent, Leader, LocalSGD
from shoal.sync.choice import ScoreName

Tick = Callable[[str], None]

SEEDS = (96_000, 96_001, 96_002)
PERIOD, STEPS, LOCAL_BATCH, WORKERS = 4, 1500, 32, 4
PROBE = 512
LOCK_IN_METHODS = 7
"""Rows of its table."""
OPTIMIZER = Optimizer(kind="heavy_ball", lr=0.02, momentum=0.9)


@dataclass(frozen=True, kw_only=True)
class LockIn:
    """What fixed shards did to the leader rule that goes by training losses.

    Args:
        shares: by seed, the most frequent leader's share of the rounds.
        alarms: on how many seeds the alarm fired.
        table: every method beside it.
    """

    shares: dict[int, float]
    alarms: int
    table: Table


def run_lock_in(tick: Tick, *, seeds: Sequence[int] = SEEDS, steps: int = STEPS) -> LockIn:
    """The leader rule by own losses and by a probe, on fixed and on re-drawn data, and its peers.

    Args:
        tick: told of every method.
        seeds: of the runs.
        steps: of every worker.
    """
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
    rows: list[tuple[Cell, ...]] = []
    shares: dict[int, float] = {}
    alarms = 0
    for place, (name, rule, shards) in enumerate(methods):
        runs = [train(_setup(rule, shards, seed, steps)) for seed in seeds]
        if place == 0:
            shares = {s: max(leader_shares(r).values()) for s, r in zip(seeds, runs, strict=True)}
            alarms = sum(_alarmed(run) for run in runs)
        rows.append((name, shards, *_models(runs), _largest(runs), sum(map(_alarmed, runs))))
        tick(f"E9, {name}, {shards}")
    table = Table(
        title=f"E9: Gaussian mixture, 4 workers, tau 4, {len(seeds)} seeds (6.2 L1)",
        columns=("method", "data", *MODELS, "share of the most frequent", "alarms"),
        rows=tuple(rows),
        note="Test error in percent, mean (standard error). " + MODELS_NOTE,
    )
    return LockIn(shares=shares, alarms=alarms, table=table)


def _leader(score: ScoreName) -> Leader:
    return Leader(sync_every=PERIOD, global_sync_every=PERIOD, pull=0.1, score=score)


def _setup(
    rule: Leader | LocalSGD | EASGD | Independent, shards: ShardName, seed: int, steps: int
) -> Setup:
    return Setup(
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


def _models(runs: Sequence[Trained]) -> tuple[Cell, ...]:
    found: list[Cell] = []
    for model in MODELS:
        errors = [error for error in (run.error(model) for run in runs) if error is not None]
        found.append(with_error(errors))
    return tuple(found)


def _largest(runs: Sequence[Trained]) -> Cell:
    if not runs[0].rounds:
        return None
    return round(float(np.mean([max(leader_shares(run).values()) for run in runs])), 3)


def _alarmed(run: Trained) -> bool:
    return any(event["kind"] == "lock_in" for event in run.record.events)
