"""E14 on the virtual cluster: deaths in and between rounds, a late join, a slow link; simulated."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from shoal.reproduce.claims import Claim
from shoal.reproduce.leader import criteria
from shoal.reproduce.leader.fleets import Trained, cells, train
from shoal.reproduce.leader.part import CONTROL, MODELS, MODELS_NOTE, Part, short
from shoal.reproduce.result import Table
from shoal.simulation.clock import Pace
from shoal.simulation.links import LinkClass, Network
from shoal.simulation.setup import Happening, Setup
from shoal.simulation.stack import Optimizer
from shoal.sync import Independent, Leader
from shoal.workloads.load import load_workload

Tick = Callable[[str], None]

SEED = 99_000
WORKERS, PERIOD, LOCAL_BATCH, ROUNDS = 4, 16, 4, 48
STRUCK_ROUND = 20
BEFORE_END_SECONDS = 0.05
"""A broadcast takes 0.3 s here, so this is in the middle of it."""

QUIET = "undisturbed"


def base_setup() -> Setup:
    """4 workers on links so slow that a round takes a third of a second."""
    return Setup(
        workload=load_workload("digits_mlp"),
        rule=Leader(sync_every=PERIOD, global_sync_every=PERIOD),
        samples=WORKERS * PERIOD * LOCAL_BATCH * ROUNDS,
        workers=WORKERS,
        local_batch=LOCAL_BATCH,
        optimizer=Optimizer(kind="sgd", lr=0.1),
        pace=Pace(step_seconds=0.05, seed=SEED),
        network=Network(inter=LinkClass(latency_seconds=0.1, bytes_per_second=1e6)),
        seed=SEED,
        models=(),
    )


def scenarios(quiet: Trained) -> dict[str, dict[str, Any]]:
    """What differs from the undisturbed run, by scenario.

    Args:
        quiet: that run; it tells who leads the round that is struck, and when it ends.
    """
    struck = quiet.rounds[STRUCK_ROUND]
    end, leader = float(struck["virtual_seconds"]), int(struck["leader"])
    follower = (leader + 1) % WORKERS

    def kill(worker: int, at: float) -> dict[str, Any]:
        return {"events": (Happening(kind="kill", at_seconds=at, worker=worker),)}

    during = end - BEFORE_END_SECONDS
    slow = LinkClass(latency_seconds=0.1, bytes_per_second=1e4)
    return {
        "leader killed in its broadcast": kill(leader, during),
        "follower killed in a broadcast": kill(follower, during),
        "follower killed between rounds": kill(follower, end + 0.2),
        "late join": {"events": (Happening(kind="join", at_seconds=end + 0.2),)},
        "slow link to one worker": {
            "network": Network(inter=slow, nodes={w: int(w == WORKERS - 1) for w in range(WORKERS)})
        },
    }


@dataclass(frozen=True, kw_only=True)
class Survived:
    """One scenario.

    Args:
        lost: rounds lost.
        ended: ``finished`` or how else.
        used: samples.
        wanted: samples that the run had to use.
        seconds: virtual.
    """

    lost: int
    ended: str
    used: int
    wanted: int
    seconds: float


def run_faults(tick: Tick) -> Part:
    """The undisturbed run, every scenario, and the control.

    Args:
        tick: told of every run.
    """
    base = base_setup()
    quiet = train(base)
    tick(f"E14, {QUIET}")
    found: dict[str, Survived] = {QUIET: _survived(quiet, base)}
    trained: dict[str, Trained] = {QUIET: quiet}
    for name, changes in scenarios(quiet).items():
        setup = replace(base, **changes)
        trained[name] = train(setup)
        found[name] = _survived(trained[name], setup)
        tick(f"E14, {name}")
    control = train(replace(base, rule=Independent()))
    rows = tuple(
        (
            name,
            *cells(trained[name]),
            survived.lost,
            len(trained[name].rounds),
            survived.ended,
            short(survived.seconds),
        )
        for name, survived in found.items()
    )
    alone = (CONTROL, *cells(control), None, None, control.record.ended)
    table = Table(
        title="E14: faults, 4 workers, tau 16 (simulated)",
        columns=(
            "scenario",
            *(f"{m}, %" for m in MODELS),
            "rounds lost",
            "held",
            "ended",
            "virtual s",
        ),
        rows=(*rows, (*alone, short(control.record.virtual_seconds))),
        note="Test error in percent. " + MODELS_NOTE,
    )
    return Part(claims=(judge_faults(found),), tables=(table,), raw={"E14": _raw(found)})


def _survived(trained: Trained, setup: Setup) -> Survived:
    record = trained.record
    return Survived(
        lost=record.lost_rounds,
        ended=record.ended,
        used=record.used,
        wanted=setup.samples,
        seconds=record.virtual_seconds,
    )


def _raw(found: Mapping[str, Survived]) -> dict[str, object]:
    return {
        name: {"rounds_lost": s.lost, "ended": s.ended, "virtual_seconds": s.seconds}
        for name, s in found.items()
    }


def judge_faults(found: Mapping[str, Survived]) -> Claim:
    """E14 from every scenario and the undisturbed run among them."""
    timeout = criteria.TIMEOUT_FACTOR * found[QUIET].seconds
    holds = all(
        s.lost <= criteria.LOST_ROUNDS_AT_MOST
        and s.ended == "finished"
        and s.used >= s.wanted
        and s.seconds <= timeout
        for s in found.values()
    )
    value: dict[str, float] = {f"{name}, rounds lost": s.lost for name, s in found.items()}
    value["longest / undisturbed"] = max(s.seconds for s in found.values()) / found[QUIET].seconds
    return criteria.E14.judge(holds=holds, value=value, seeds=(SEED,))
