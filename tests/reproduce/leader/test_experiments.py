"""The Leader SGD experiments with small settings."""

from __future__ import annotations

import pytest
import torch

from shoal.papers.reproduce.jobs import JobPool
from shoal.papers.reproduce.leader import cluster, equivalence, theorems
from shoal.papers.reproduce.leader import comparison as compare
from shoal.papers.reproduce.leader.methods import (
    CONTROL,
    LSGD,
    MODELS,
    OUTPUT_MODEL,
    SYNC,
    MethodConfig,
    PeriodicIndependent,
)
from shoal.papers.reproduce.leader.training import round_bytes, train
from shoal.papers.reproduce.paper import ClaimVerdict, resolve
from shoal.papers.reproduce.problems.gaussian_mixture import gaussian_mixture
from shoal.papers.simulation.config import SimulationConfig
from shoal.papers.simulation.faults import WorkerFault
from shoal.papers.simulation.training import OptimizerConfig
from shoal.study.workloads.load import load_workload
from shoal.sync import EASGD, Independent, Leader
from tests.reproduce.support import create_context

pytestmark = [pytest.mark.slow, pytest.mark.release_check]


def measure(name: str, **changes):
    context = create_context("leader", name, **changes)
    resolve(context.experiment.run)(context)
    return context.result


def small(rule: object, **changes: object) -> SimulationConfig:
    values: dict[str, object] = {
        "samples": 4 * 8 * 4 * 5,
        "workers": 4,
        "local_batch": 8,
        "optimizer": OptimizerConfig(kind="sgd", lr=0.1),
        "seed": 3,
        "models": (),
    }
    return SimulationConfig(workload=load_workload("digits_tiny"), rule=rule, **(values | changes))  # type: ignore[arg-type]


def test_analytic_problems_match_known_results() -> None:
    parts = [
        measure("E1"),
        measure("E2", trials=300),
        measure("E3", instances=1),
    ]
    verdicts = {claim.id: claim.verdict for part in parts for claim in part.claims}
    assert set(verdicts.values()) == {ClaimVerdict.SHOWN}
    for part in parts:
        for table in part.tables:
            place = table.head.index("center")
            assert table.head[place : place + 4] == list(MODELS)
            assert any(CONTROL in row for row in table.values)


def test_theorem_2_and_4_bounds_hold() -> None:
    ratios = [theorems.decrease_ratio(*theorems.random_case(seed)) for seed in range(20)]
    assert 0.1 < max(ratios) <= 1
    part = measure("E6", steps=1300)
    assert [row[0] for row in part.tables[0].values][-1] == CONTROL
    value = part.claims[0].value
    assert isinstance(value, dict) and 0 < value["mean_loss_sigma_f_2"] < value["bound_sigma_f_2"]


def test_theorem_5_at_a_few_points() -> None:
    part = measure("E5", points=3, candidates=500)
    shares = {(row[0], row[1], row[2]): float(str(row[4])) for row in part.tables[0].values}
    assert all(shares[key] > 0.5 for key in shares if float(str(key[2])) <= 0.1)
    assert shares[50, 10.0, 100.0] < 0.1


def test_reported_models_depend_on_the_rule() -> None:
    led, averaged = train(small(Leader(sync_every=4, pull=0.1))), train(small(Independent()))
    elastic = train(small(EASGD(sync_every=4, beta=0.43, synchronous=True)))
    assert set(led.errors) == set(averaged.errors) == set(MODELS[1:])
    assert set(elastic.errors) == set(MODELS)
    best, leader = (led.validation[model]["classification_error"] for model in MODELS[2:])
    assert best <= leader


def test_diverged_fleet_is_still_evaluated() -> None:
    broken = {worker: (WorkerFault(kind="nan"),) for worker in range(4)}
    found = train(small(Leader(sync_every=4, pull=0.1), faults=broken))
    assert found.record.ended == "diverged"
    error = found.errors["leader"]
    assert error is not None and error > 50


def test_periodic_evaluation_keeps_workers_independent() -> None:
    one = train(small(PeriodicIndependent(sync_every=8)))
    led = train(small(Leader(sync_every=8, pull=0.0)))
    assert one.validation["mean"] == led.validation["mean"]
    assert one.validation["best worker"] == led.validation["best worker"]
    assert one.record.counted_bytes["inter"] == 0
    assert one.record.rounds == led.record.rounds == 2 + 1


@pytest.fixture(scope="module")
def comparison() -> compare.MethodComparison:
    settings = compare.ComparisonSettings(
        workers=(4,),
        periods=(4, 8),
        samples=4 * 4 * 64,
        rates=(0.1, 0.2),
        extensions=0,
        tuning_seeds=(1,),
        seeds=(2, 3),
        evaluate_every=256,
        target=0.5,
    )
    return compare.run_comparison(settings, JobPool())


def test_a_comparison_has_every_method_in_every_cell(comparison: compare.MethodComparison) -> None:
    assert set(comparison.runs) == set(OUTPUT_MODEL) - {"DOWNPOUR"}
    for by_cell in comparison.runs.values():
        assert set(by_cell) == {(4, 4), (4, 8)}
        for runs in by_cell.values():
            assert len(runs) == 2 and all(run.steps == 64 for run in runs)
            assert {point[0] for point in runs[0].curve} == {256, 512, 768, 1024}
    assert comparison.runs[SYNC][4, 4] == comparison.runs[SYNC][4, 8]
    lrs = set(comparison.tuned.best.values())
    assert lrs <= {0.1, 0.2}
    assert all(len(scores) == 2 for scores in comparison.tuned.scores.values())


def test_comparison_traffic_matches_the_formula(comparison: compare.MethodComparison) -> None:
    for p, tau in comparison.settings.cells:
        for run in comparison.runs[LSGD][p, tau]:
            assert run.rounds == 64 // tau
            assert run.bytes == run.rounds * round_bytes(p, comparison.model_bytes)
        per_step = 2 * (p - 1) * comparison.model_bytes
        assert comparison.runs[SYNC][p, tau][0].bytes == 64 * per_step
    assert round_bytes(4, 1000) == 3 * 1000 + 12 * 4 * 3


def test_cached_comparison_is_not_rerun(tmp_path: object, monkeypatch: pytest.MonkeyPatch) -> None:
    from pathlib import Path

    settings = compare.ComparisonSettings(
        workers=(2,),
        periods=(4,),
        samples=128,
        rates=(0.1, 0.2),
        extensions=0,
        tuning_seeds=(1,),
        seeds=(2,),
    )
    store = compare.open_cache(Path(str(tmp_path)), settings)
    first = compare.run_comparison(settings, JobPool(cache=store))

    def never(_: SimulationConfig) -> None:
        raise AssertionError("it was run again")

    monkeypatch.setattr(compare, "train", never)
    again = compare.run_comparison(settings, JobPool(cache=store))
    assert again.runs == first.runs and again.tuned == first.tuned


def test_training_loss_on_fixed_shards_triggers_the_lock_in_alarm() -> None:
    context = create_context("leader", "E7, E7m, E8, E9", seeds=[5], recipe={"samples": 240 * 128})
    locked, alarms = compare.run_lock_in(context)
    assert alarms == 1 and locked[5] > 0.8
    shares = {(row[0], row[1]): row[-2] for row in context.result.tables[0].values}
    redrawn = shares["LSGD, own loss", "shared"]
    assert isinstance(redrawn, float) and redrawn < 0.6


def test_faulty_and_misreporting_workers() -> None:
    part = measure("E10", seeds=[5], recipe={"samples": 320 * 128})
    rows = {(row[0], row[1]): row for row in part.tables[0].values}
    assert len(rows) == 6 * 7 + 5
    assert rows["flip", "LSGD"][6] == rows["nan", "LSGD"][6] == 0
    assert rows["flip and lie", "LSGD, verify"][7] > 0  # type: ignore[operator]
    value = part.claims[0].value
    assert isinstance(value, dict)
    assert value["flip, excess"] < 1 < value["lie, own loss, excess"]
    assert value["lie, verify, excess"] < 1 < value["lie, self-evaluated probe, excess"]


def test_stragglers_wait_under_the_fixed_trigger_only() -> None:
    part = measure("E12", recipe={"samples": 16 * 64 * 3 * 2})
    idle = part.raw["E12"]
    assert isinstance(idle, dict)
    assert idle["fixed 4x"] > 0.6 > 0.05 > idle["total-count 4x"] >= idle["background 4x"] == 0


def test_inter_node_traffic_matches_the_formula() -> None:
    settings = create_context("leader", "E11", recipe={"samples": 16 * 4 * 4 * 8}).settings
    for name in settings["methods"]:
        found = cluster.train_groups(settings, [], name, 0.1, 1)
        assert found["bytes"] == found["predicted_bytes"]
        assert (found["bytes"] == 0) == (name == CONTROL)


def test_equivalence_and_fault_claims_are_shown() -> None:
    assert measure("E13").claims[0].verdict is ClaimVerdict.SHOWN
    part = measure("E14")
    assert part.claims[0].verdict is ClaimVerdict.SHOWN
    lost = {row[0]: row[5] for row in part.tables[0].values}
    assert lost["leader killed in its broadcast"] == 1
    assert lost["follower killed in a broadcast"] == 0


def test_checkpoint_differs_from_the_initial_state() -> None:
    """Otherwise the resume check could pass without restoring anything."""
    resumed, whole = equivalence.list_pairs(create_context("leader", "E13").settings)[
        "paused in mid-period and not"
    ]
    start = equivalence.PlainFleet(
        load_workload("digits_tiny"), Leader(sync_every=64, pull=0.1), 3, 98_000, lr=0.05
    )
    assert torch.equal(resumed, whole) and not torch.equal(resumed, start.x)


def test_gaussian_mixture_is_learnable_and_deterministic() -> None:
    one, other = gaussian_mixture(), gaussian_mixture()
    assert torch.equal(one.split("train")[0], other.split("train")[0])
    found = train(
        SimulationConfig(
            workload=one,
            rule=Leader(sync_every=16, pull=0.1),
            samples=16 * 4 * 32 * 6,
            workers=4,
            local_batch=32,
            optimizer=OptimizerConfig(kind="heavy_ball", lr=0.02, momentum=0.9),
            models=(),
        )
    )
    error = found.errors["leader"]
    assert error is not None and 1 < error < 10


def test_tuned_configurations() -> None:
    found = compare.ComparisonSettings(workers=(4, 16), periods=(16, 64)).list_cases(
        compare.DIGITS_METHODS
    )
    assert len(found) == len(set(found)) == 2 * (3 * 2 + 2)
    assert str(MethodConfig(LSGD, 4, 16)) == "LSGD p 4 tau 16"
    assert str(MethodConfig(SYNC, 4)) == "synchronous SGD p 4"
