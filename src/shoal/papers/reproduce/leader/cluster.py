"""E10-E12 and E14: a faulty worker, several leaders, stragglers and failures on a simulated cluster.

An experiment's ``recipe`` has the keys of ``shoal simulate``. Each of its ``scenarios`` and
``methods`` replaces some of them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from shoal.papers.reproduce.context import ExperimentContext
from shoal.papers.reproduce.jobs import JobResult
from shoal.papers.reproduce.leader.methods import CONTROL, LSGD, MODELS
from shoal.papers.reproduce.leader.training import (
    ERROR,
    LOSS,
    TrainedFleet,
    collect_errors,
    configure,
    count_model_bytes,
    reseed,
    train,
)
from shoal.papers.reproduce.paper import Measurement, Settings
from shoal.papers.reproduce.runs import Runs, RunTable, collect
from shoal.papers.reproduce.statistics import estimate
from shoal.papers.simulation.config import SimulationConfig
from shoal.sync import Leader
from shoal.sync.traffic import SCORE_BYTES, TransferRecord, link_bytes

BASELINE = "undisturbed"


def train_scenarios(context: ExperimentContext) -> dict[tuple[str, str], list[TrainedFleet]]:
    """Train on every seed, by scenario and method. A scenario may have its own ``methods``."""
    settings = context.settings
    trained: dict[tuple[str, str], list[TrainedFleet]] = {}
    for scenario, table in settings["scenarios"].items():
        changes = dict(table)
        for name, method in (changes.pop("methods", None) or settings["methods"]).items():
            setup = configure(settings["recipe"], changes, method)
            trained[scenario, name] = [train(reseed(setup, seed)) for seed in settings["seeds"]]
            context.tick(f"{context.experiment.name}, {scenario}, {name}")
    return trained


def run_faulty_worker(context: ExperimentContext) -> None:
    """E10: run every method with every fault, then the leader rules with a misreported loss."""
    rows = []
    impacts = context.raw["E10"] = {}
    for (scenario, method), runs in train_scenarios(context).items():
        led = [run.leaders.count(context.settings["faulty_worker"]) for run in runs]
        refused = sum(len(run.events("refused")) for run in runs)
        counts = (sum(led), refused) if runs[0].leaders else (None, None)
        *_, best, leader = errors = collect_errors(runs)
        rows.append((scenario, method, *errors, *counts))
        if method.startswith(LSGD):
            name = scenario if method == LSGD else method.replace(LSGD, "lie")
            impacts[name] = {"leader": leader, "best_worker": best, "led": led}
    context.table("E10", rows)
    context.judge(impacts)


def measure_impacts(impacts: Mapping[str, Mapping[str, Sequence[float]]]) -> Measurement:
    """Measure LSGD's test error above that of the clean run. Under a lie, the best worker's counts."""
    clean = {key: float(np.mean(values)) for key, values in impacts["clean"].items()}
    value: dict[str, Any] = {"clean, %": clean["leader"], "_excess": []}
    for name, found in impacts.items():
        model = "best_worker" if name.startswith("lie") else "leader"
        excess = float(np.mean(found[model])) - clean[model]
        if model == "best_worker":
            value[f"{name}, excess"] = excess
        elif name != "clean":
            value |= {f"{name}, excess": excess, f"{name}, rounds led": sum(found["led"])}
            value["_excess"].append(excess)
    return value


def run_stragglers(context: ExperimentContext) -> None:
    """E12: run every trigger with a 2x and a 4x straggler, twice each to check determinism."""
    idle: dict[str, float] = {}
    is_same = True
    rows = []
    for (slower, method), (run,) in train_scenarios(context).items():
        *others, slow = (worker.steps for worker in run.record.workers)
        share = slow / (sum(others) / len(others))
        rows.append((method, slower, *collect_errors([run]), run.record.idle_share, share))
        if isinstance(run.setup.rule, Leader):
            again = train(run.setup)
            is_same &= run.record.to_dict() == again.record.to_dict()
            is_same &= (run.errors, run.validation) == (again.errors, again.validation)
            idle[f"{run.setup.trigger} {slower}"] = run.record.idle_share
    context.table("E12", rows)
    context.raw["E12"] = idle
    value = {name.replace(" ", "_"): share for name, share in idle.items()}
    context.judge(value | {"same_seed_same_run": float(is_same)})


def run_groups(context: ExperimentContext) -> None:
    """E11: compare one leader with one leader per node, each at its own learning rate."""
    settings = context.settings
    with context.jobs() as pool:
        trials = RunTable(
            pool, partial(train_groups, settings, []), "E11, tuning {method} lr {lr:g} seed {seed}"
        )
        methods = list(settings["methods"])
        rates = trials.tune(methods, settings["rates"], settings["tuning_seeds"], extensions=0).best
        finals = RunTable(pool, partial(train_groups, settings, ["leader", "best"]))
        runs = finals.compare(rates, settings["seeds"])
    rows = []
    raw = context.raw["E11"] = {}
    for name, own in runs.items():
        models = {model: collect(own, model) for model in MODELS if model in own[0]}
        seconds = collect(own, "seconds")
        rows.append((name, rates[name], *map(models.get, MODELS), own[-1]["per_sample"], seconds))
        raw[name] = {"lr": rates[name], "models": models, "seconds": seconds}
    context.table("E11", rows)
    context.judge(runs)


def train_groups(
    settings: Settings, watched: list[str], name: str, lr: float, seed: int
) -> JobResult:
    """Return the test error of each model, the inter-node traffic and the time to the target.

    A run that does not reach the target counts with its duration.
    """
    changes = {"optimizer": {"name": "sgd", "lr": lr}, "models": watched}
    run = train(reseed(configure(settings["recipe"], settings["methods"][name], changes), seed))
    record = run.record
    at = record.reached.get("best" if name == CONTROL else "leader")
    seconds = None if at is None else at.virtual_seconds
    return {
        **run.errors,
        "score": (run.validation["leader"][ERROR], run.validation["leader"][LOSS]),
        "seconds": record.virtual_seconds if seconds is None else seconds,
        "bytes": record.counted_bytes["inter"],
        "predicted_bytes": predict_inter_bytes(run.setup, record.rounds),
        "per_sample": record.counted_bytes["inter"] / record.used,
    }


def predict_inter_bytes(setup: SimulationConfig, rounds: int) -> int:
    """Predict inter-node bytes: (nodes - 1) N per global broadcast, plus the scores."""
    rule = setup.rule
    if not isinstance(rule, Leader):
        return 0
    nodes = {worker: setup.resolved_network.node(worker) for worker in range(setup.workers)}
    scores = TransferRecord(kind="scores", workers=tuple(nodes), size=SCORE_BYTES)
    broadcasts = rounds // ((rule.global_sync_every or rule.sync_every) // rule.sync_every)
    broadcast_bytes = (len(set(nodes.values())) - 1) * count_model_bytes(setup.workload)
    return rounds * link_bytes(scores, nodes)["inter"] + broadcasts * broadcast_bytes


def measure_groups(runs: Runs, single: str) -> Measurement:
    """Compare the time, error and traffic of several leaders with those of the method ``single``."""
    is_exact = all(run["bytes"] == run["predicted_bytes"] for own in runs.values() for run in own)
    value: dict[str, Any] = {"bytes_exact": float(is_exact)}
    base = runs[single]
    for name, own in runs.items():
        if name not in (single, CONTROL):
            found = value[f"_{name}"] = estimate(collect(own, "leader") - collect(base, "leader"))
            ratio = collect(own, "seconds").mean() / collect(base, "seconds").mean()
            value[f"{name}, time ratio"] = float(ratio)
            value[f"{name}, error less that of 1 leader"] = found.mean
            value[f"{name}, its standard error"] = found.error
            value[f"{name}, inter-node bytes ratio"] = (
                own[-1]["per_sample"] / base[-1]["per_sample"]
            )
    return value


def run_faults(context: ExperimentContext) -> None:
    """E14: inject failures, using the fault-free run to pick the victim and the time."""
    settings = context.settings
    base = reseed(configure(settings["recipe"]), settings["seeds"][0])
    trained = {BASELINE: train(base)}
    context.tick(f"E14, {BASELINE}")
    hit = trained[BASELINE].events("round")[settings["fault_round"]]
    for name, changes in settings["faults"].items():
        events = []
        for event in map(dict, changes.get("events", ())):
            event["at_seconds"] += hit["virtual_seconds"]
            if "worker" in event:
                event["worker"] = (hit["leader"] + event["worker"]) % base.workers
            events.append(event)
        setup = configure(settings["recipe"], changes, {"events": events})
        trained[name] = train(reseed(setup, base.seed))
        context.tick(f"E14, {name}")
    rows = []
    raw = context.raw["E14"] = {}
    for name, run in trained.items():
        record = run.record
        counts = (None, None) if name == CONTROL else (record.lost_rounds, len(run.leaders))
        rows.append((name, *collect_errors([run]), *counts, record.ended, record.virtual_seconds))
        if name != CONTROL:
            raw[name] = {"rounds_lost": record.lost_rounds, "ended": record.ended}
            raw[name]["virtual_seconds"] = record.virtual_seconds
    context.table("E14", rows)
    longest = max(found["virtual_seconds"] for found in raw.values())
    value = {f"{name}, rounds lost": found["rounds_lost"] for name, found in raw.items()}
    value["longest / undisturbed"] = longest / raw[BASELINE]["virtual_seconds"]
    value["_ended"] = [found["ended"] for found in raw.values()]
    value["_samples_left"] = [base.samples - trained[name].record.used for name in raw]
    context.judge(value)
