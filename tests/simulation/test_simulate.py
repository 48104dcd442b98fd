"""End-to-end simulations of every rule, with membership changes and faults."""

import math
import time
from dataclasses import replace

import pytest
from torch import nn

from shoal.errors import UsageError
from shoal.papers.simulation.cluster import SimulatedCluster
from shoal.papers.simulation.config import ClusterEvent
from shoal.papers.simulation.faults import WorkerFault
from shoal.papers.simulation.synchronous import SynchronousScheduler
from shoal.papers.simulation.training import OptimizerConfig
from shoal.study.network import LinkClass, NetworkTopology
from shoal.sync import (
    EAMSGD,
    EASGD,
    SGP,
    AllReduce,
    DiLoCo,
    Downpour,
    Independent,
    Leader,
    LocalSGD,
    PowerSGD,
)
from tests.simulation.tiny_simulation import BYTES, kinds, plain_without_engine, run, setup

pytestmark = [pytest.mark.slow, pytest.mark.release_check]

SGD = OptimizerConfig(kind="sgd", lr=0.02)

RUNS = {
    "all-reduce": (AllReduce(), {}),
    "leader": (Leader(sync_every=16), {}),
    "leader total": (Leader(sync_every=16), {"trigger": "total-count", "slowdowns": {1: 2.0}}),
    "leader background": (Leader(sync_every=16), {"trigger": "background", "slowdowns": {1: 2.0}}),
    "leader anchor": (Leader(sync_every=8, anchor=0.2), {}),
    "leader anchor total": (Leader(sync_every=8, anchor=0.2), {"trigger": "total-count"}),
    "leader groups": (Leader(sync_every=8, global_sync_every=16, groups=2), {}),
    "leader interpolate": (Leader(sync_every=8, momentum_policy="interpolate"), {}),
    "local": (LocalSGD(sync_every=16), {}),
    "post-local": (LocalSGD(sync_every=16, warmup_steps=8), {}),
    "easgd": (EASGD(sync_every=8), {"trigger": "background", "slowdowns": {1: 2.0}}),
    "easgd fixed": (EASGD(sync_every=8), {"slowdowns": {1: 2.0}}),
    "easgd sync": (EASGD(sync_every=8, synchronous=True), {}),
    "eamsgd": (
        EAMSGD(sync_every=8, momentum=0.9),
        {"trigger": "background", "optimizer": SGD},
    ),
    "downpour": (Downpour(sync_every=4), {"trigger": "background", "optimizer": SGD}),
    "diloco": (DiLoCo(sync_every=16, fragments=2, delay=3), {}),
    "sgp": (SGP(), {}),
    "powersgd": (PowerSGD(), {}),
    "independent": (Independent(), {}),
}


@pytest.mark.parametrize("name", RUNS)
def test_vectorized_run_matches_eager_run(name):
    rule, changes = RUNS[name]
    ours = run(rule, **changes)
    plain = run(rule, **changes, mode="loop")
    assert (ours.engine, plain.engine) == ("layers", "loop")
    assert ours.virtual_seconds == plain.virtual_seconds
    assert ours.counted_bytes == plain.counted_bytes
    assert [w.steps for w in ours.workers] == [w.steps for w in plain.workers]
    for mine, theirs in zip(ours.evaluations, plain.evaluations, strict=True):
        assert mine.samples == theirs.samples
        for model, scores in theirs.scores.items():
            expected = scores["cross_entropy_error"]
            assert mine.scores[model]["cross_entropy_error"] == pytest.approx(expected, rel=1e-3)


@pytest.mark.parametrize(
    ("activation", "local_batch", "engine"),
    [(nn.ReLU, 64, "layers"), (nn.Tanh, 4, "vmap"), (nn.Tanh, 64, "loop")],
)
def test_auto_mode_picks_the_faster_trainer(activation, local_batch, engine):
    plain = setup(Leader(), local_batch=local_batch)
    model = nn.Sequential(nn.Linear(8, 6), activation(), nn.Linear(6, 3))
    chosen = replace(plain, workload=replace(plain.workload, model=lambda: model))
    assert SimulatedCluster(chosen).training.name == engine
    asked = replace(chosen, mode="vectorised")
    assert SimulatedCluster(asked).training.name == ("layers" if activation is nn.ReLU else "vmap")


@pytest.mark.parametrize("name", RUNS)
def test_runs_are_deterministic(name, monkeypatch):
    rule, changes = RUNS[name]
    first = run(rule, **changes).to_dict()

    def never(*_):
        raise AssertionError("the wall clock was read")

    for reading in ("time", "monotonic", "perf_counter", "process_time", "time_ns"):
        monkeypatch.setattr(time, reading, never)
    second = run(rule, **changes).to_dict()
    monkeypatch.undo()
    assert first == second


@pytest.mark.parametrize("name", RUNS)
def test_rule_link_and_formula_byte_counts_agree(name):
    rule, changes = RUNS[name]
    found = run(rule, **changes, evaluate_every_samples=768)
    assert found.counted_bytes == found.payload_bytes
    assert sum(found.counted_bytes.values()) == found.formula_bytes
    assert found.drawn == found.used + found.discarded + found.pending
    assert (found.formula_bytes == 0) == (name == "independent")


def test_leader_round_bytes():
    found = run(Leader(sync_every=16))
    assert found.rounds == 6
    assert found.counted_bytes["inter"] == found.rounds * (3 * BYTES + 12 * 4 * 3)


def test_bytes_of_averaging_and_of_all_reduce():
    assert run(LocalSGD(sync_every=16)).counted_bytes["inter"] == 6 * 2 * 3 * BYTES
    assert run(AllReduce()).counted_bytes["inter"] == 96 * 2 * 3 * BYTES


def test_half_precision_on_the_wire_counts_half():
    found = run(Leader(sync_every=16), wire="bf16")
    assert found.counted_bytes["inter"] == found.rounds * (3 * BYTES // 2 + 12 * 4 * 3)


def test_all_reduce_workers_stay_equal():
    cluster = SimulatedCluster(setup(AllReduce(), samples=4 * 4 * 8))
    SynchronousScheduler(cluster).run()
    assert all(bool((row == cluster.x[0]).all()) for row in cluster.x)


def test_target_is_reached_and_recorded():
    found = run(LocalSGD(sync_every=16), samples=9600, target=("classification_error", 0.2))
    assert found.evaluations[-1].scores["mean"]["classification_error"] <= 0.2
    reached = found.reached["mean"]
    assert 0 < reached.samples <= 9600
    assert 0 < reached.virtual_seconds <= found.virtual_seconds
    never = run(LocalSGD(sync_every=16), target=("classification_error", 0.0))
    assert never.reached["mean"].samples is None


IDLE = {
    ("fixed", 2.0): 0.465,
    ("fixed", 4.0): 0.70,
    ("total-count", 2.0): 0.011,
    ("total-count", 4.0): 0.021,
    ("background", 2.0): 0.0,
    ("background", 4.0): 0.0,
}


@pytest.mark.parametrize(("trigger", "slowdown"), IDLE)
def test_idle_fraction_with_one_straggler(trigger, slowdown):
    """16 workers, period 64, 50 ms steps, 10 % jitter."""
    found = run(
        Leader(),
        workers=16,
        local_batch=1,
        samples=16 * 64 * 6,
        trigger=trigger,
        slowdowns={15: slowdown},
        models=("leader",),
    )
    assert found.waiting_share == pytest.approx(IDLE[trigger, slowdown], abs=0.015)
    assert found.exchange_share < 0.001
    if trigger != "fixed":
        assert found.idle_share <= 0.03
    if trigger == "total-count":
        others = [w.steps for w in found.workers[:15]]
        share = found.workers[15].steps / (sum(others) / len(others))
        assert share == pytest.approx(1 / slowdown, abs=0.05)


def test_multi_leader_reduces_inter_node_traffic_and_time():
    """4 groups of 4 on 4 nodes, with 10 GB/s within nodes and 117 MB/s between them."""
    common = {
        "workers": 16,
        "local_batch": 1,
        "samples": 16 * 16 * 8,
        "models": ("mean",),
        "network": NetworkTopology(workers_per_node=4),
    }
    single = run(Leader(sync_every=4), **common)
    multi = run(Leader(sync_every=4, global_sync_every=16, groups=4), **common)
    rounds = 32
    scores = {"intra": 4 * 4 * 3 * 12, "inter": 16 * 12 * 12}
    assert single.rounds == multi.rounds == rounds
    assert single.counted_bytes["inter"] == rounds * (3 * BYTES + scores["inter"])
    assert single.counted_bytes["intra"] == rounds * (12 * BYTES + scores["intra"])
    # n (l - 1) N inside nodes at every round; the global leader's (n - 1) N at every fourth.
    whole = rounds // 4
    assert multi.counted_bytes["inter"] == whole * 3 * BYTES + rounds * scores["inter"]
    assert multi.counted_bytes["intra"] == (rounds + whole) * 12 * BYTES + rounds * scores["intra"]
    assert multi.virtual_seconds < single.virtual_seconds


def test_background_workers_never_wait_and_snapshots_have_an_age():
    found = run(Leader(sync_every=16), trigger="background", slowdowns={2: 4.0})
    assert found.idle_share == 0
    assert len(found.snapshot_ages) == len(found.snapshot_lags) > 0
    assert all(0 < age < 20 * 0.05 * 4 for age in found.snapshot_ages)
    assert max(found.snapshot_lags) >= 1
    assert found.late_pulls == 0


def test_slow_snapshot_is_late_without_blocking():
    slow = NetworkTopology(inter=LinkClass(latency_seconds=2.0, bytes_per_second=1e6))
    found = run(Leader(sync_every=4), trigger="background", network=slow)
    assert found.late_pulls > 0
    assert found.idle_share == 0
    assert min(found.snapshot_ages) >= 2.0


def test_zero_pull_matches_independent_training():
    pulled = run(Leader(sync_every=16, pull=0.0), trigger="background", samples=1024)
    assert pulled.snapshot_ages == []
    assert pulled.counted_bytes["inter"] == pulled.rounds * 3 * 12


CHANGES = (
    ClusterEvent(kind="join", at_samples=300, workers=2, slowdown=2.0),
    ClusterEvent(kind="kill", at_seconds=2.03, worker=1),
    ClusterEvent(kind="leave", at_samples=900, worker=0),
    ClusterEvent(kind="kill", at_samples=1100),
)


@pytest.mark.parametrize("name", [n for n in RUNS if n not in ("powersgd", "leader groups")])
def test_membership_changes_under_every_rule(name):
    rule, changes = RUNS[name]
    found = run(rule, **changes, events=CHANGES, samples=2600)
    membership = [kind for kind in kinds(found) if kind in ("join", "leave", "kill")]
    assert sorted(membership) == ["join", "kill", "kill", "leave"]
    assert found.ended == "finished"
    assert found.used >= 2600
    assert found.drawn == found.used + found.discarded + found.pending
    assert found.counted_bytes == found.payload_bytes
    assert sum(found.counted_bytes.values()) == found.formula_bytes
    lives = {w.worker: w.how for w in found.workers}
    assert lives == {0: "left", 1: "killed", 2: "there", 3: "there", 4: "there", 5: "killed"}
    assert found.workers[1].left == 2.03
    assert all(math.isfinite(e.scores["mean"]["cross_entropy_error"]) for e in found.evaluations)


def test_kill_discards_pending_samples_and_leave_commits_them():
    killed = run(
        LocalSGD(sync_every=16), events=(ClusterEvent(kind="kill", at_seconds=1.0, worker=2),)
    )
    steps = killed.workers[2].steps
    assert killed.discarded == 4 * (steps - steps // 16 * 16) > 0
    left = run(
        LocalSGD(sync_every=16), events=(ClusterEvent(kind="leave", at_seconds=1.0, worker=2),)
    )
    assert left.discarded == 0


def test_run_ends_when_no_workers_remain():
    events = tuple(ClusterEvent(kind="kill", at_seconds=1.0, worker=w) for w in range(4))
    for trigger in ("fixed", "background"):
        found = run(Leader(sync_every=16), events=events, trigger=trigger)
        assert found.ended == "nobody left"


def test_only_killing_the_leader_aborts_a_leader_round():
    slow = NetworkTopology(inter=LinkClass(latency_seconds=0.1, bytes_per_second=1e6))
    quiet = run(Leader(sync_every=16), network=slow, samples=4 * 4 * 16 * 3)
    rounds = [event for event in quiet.events if event["kind"] == "round"]
    leader, end = rounds[1]["leader"], rounds[1]["virtual_seconds"]
    for victim in range(4):
        kill = ClusterEvent(kind="kill", at_seconds=end - 0.05, worker=victim)
        found = run(Leader(sync_every=16), network=slow, samples=4 * 4 * 16 * 3, events=(kill,))
        assert found.lost_rounds == (victim == leader)
        assert found.ended == "finished"


def test_groups_are_rebalanced_when_one_is_empty():
    events = tuple(ClusterEvent(kind="kill", at_seconds=0.5, worker=w) for w in (0, 1))
    rule = Leader(sync_every=8, global_sync_every=16, groups=2)
    found = run(rule, events=events)
    assert "rebalanced" in kinds(found)
    assert {w.group for w in found.workers if w.how == "there"} == {0, 1}


@pytest.fixture(scope="module")
def clean():
    return run(Leader(sync_every=16), samples=6400, models=("leader",))


@pytest.mark.parametrize(
    "fault",
    [
        WorkerFault(kind="flip"),
        WorkerFault(kind="noise", scale=1.0),
        WorkerFault(kind="nan", from_step=20),
        WorkerFault(kind="frozen"),
        WorkerFault(kind="lr", scale=100.0),
    ],
    ids=lambda fault: fault.kind,
)
def test_faulty_worker_never_leads(fault, clean):
    found = run(Leader(sync_every=16), samples=6400, models=("leader",), faults={1: (fault,)})
    leaders = [event["leader"] for event in found.events if event["kind"] == "round"]
    assert leaders.count(1) <= (2 if fault.kind in ("frozen", "nan") else 0)
    error = "classification_error"
    assert found.evaluations[-1].scores["leader"][error] <= (
        clean.evaluations[-1].scores["leader"][error] + 0.05
    )


def test_false_loss_is_harmful_unless_followers_verify():
    bad = {1: (WorkerFault(kind="flip"), WorkerFault(kind="lie", scale=0.0))}
    loss = "cross_entropy_error"
    ends = {}
    for verify in (False, True):
        rule = Leader(sync_every=16, pull=0.5, verify=verify)
        found = run(rule, samples=6400, faults=bad, models=("best",))
        ends[verify] = found.evaluations[-1].scores["best"][loss]
        if verify:
            assert "refused" in kinds(found)
    assert ends[True] < 0.6 < ends[False]


def test_a_worker_that_is_not_finite_is_replaced():
    rule = Leader(sync_every=16)
    for trigger in ("fixed", "total-count", "background"):
        found = run(
            rule,
            faults={1: (WorkerFault(kind="nan", from_step=20),)},
            trigger=trigger,
            samples=1024,
        )
        assert "replaced" in kinds(found), trigger


def test_all_workers_diverged_is_an_outcome():
    bad = {w: (WorkerFault(kind="nan"),) for w in range(4)}
    found = run(Leader(sync_every=16), faults=bad)
    assert found.ended == "diverged"
    assert "No worker has a finite score" in found.notes[0]


def test_only_synchronous_rounds_wait_for_stragglers():
    steps = {}
    for trigger in ("fixed", "background"):
        found = run(EASGD(sync_every=8), trigger=trigger, slowdowns={1: 4.0}, samples=3200)
        steps[trigger] = [worker.steps for worker in found.workers]
        assert not found.notes
    assert len(set(steps["fixed"])) == 1
    assert min(steps["background"]) == steps["background"][1] < max(steps["background"]) / 3


@pytest.mark.parametrize(
    "rule", [EASGD(sync_every=8), EAMSGD(sync_every=8), Downpour(sync_every=8)]
)
def test_weights_that_are_not_finite_never_reach_the_server(rule):
    bad = {1: (WorkerFault(kind="nan", from_step=20),)}
    found = run(
        rule, trigger="background", faults=bad, samples=1024, models=("center",), optimizer=SGD
    )
    assert {event["worker"] for event in found.events if event["kind"] == "replaced"} == {1}
    assert math.isfinite(found.evaluations[-1].scores["center"]["cross_entropy_error"])


@pytest.mark.parametrize(
    ("rule", "changes", "message"),
    [
        (AllReduce(), {"trigger": "total-count"}, "same number of steps"),
        (EASGD(synchronous=True), {"trigger": "background"}, "round alone"),
        (SGP(), {"trigger": "background"}, "round alone"),
        (LocalSGD(), {"trigger": "background"}, "Leader, EAMSGD"),
    ],
)
def test_unsupported_trigger_is_rejected(rule, changes, message):
    with pytest.raises(UsageError, match=message):
        run(rule, **changes)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"workers": 0}, "workers.*0"),
        ({"trigger": "random"}, "'random'"),
        ({"groups": 3}, "3 groups"),
        ({"models": ("teacher",)}, "'teacher'"),
        ({"target": ("accuracy", 0.1)}, "'accuracy'"),
        ({"split": "test"}, "no test split"),
        ({"slowdowns": {9: 2.0}}, "slowdowns refers to worker 9"),
        (
            {"events": (ClusterEvent(kind="leave", at_samples=1, worker=9),)},
            "events refers to worker 9",
        ),
        ({"seed": -1}, "seed.*-1"),
    ],
)
def test_invalid_settings_are_rejected(changes, message):
    with pytest.raises(UsageError, match=message):
        setup(Leader(), **changes)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"kind": "pause", "at_seconds": 1.0}, "'pause'"),
        ({"kind": "join"}, "exactly one of"),
        ({"kind": "kill", "at_seconds": 1.0, "workers": 2}, "workers.*2"),
        ({"kind": "join", "at_seconds": 1.0, "worker": 1}, "worker.*1"),
    ],
)
def test_invalid_event_is_rejected(values, message):
    with pytest.raises(UsageError, match=message):
        ClusterEvent(**values)


def test_result_is_json_and_labeled_as_simulated():
    import json

    found = plain_without_engine(run(Leader(sync_every=16)))
    assert "simulated" in found["simulated"]
    assert json.loads(json.dumps(found, allow_nan=False)) == found


def test_hundreds_of_workers_with_membership_changes():
    events = tuple(ClusterEvent(kind="kill", at_seconds=0.1 * w, worker=w) for w in range(1, 40, 2))
    found = run(
        Leader(sync_every=8),
        workers=300,
        local_batch=1,
        samples=300 * 8 * 4,
        trigger="total-count",
        slowdowns={w: 1 + w % 4 for w in range(300)},
        events=(*events, ClusterEvent(kind="join", at_samples=3000, workers=50)),
        models=("leader",),
    )
    assert found.ended == "finished"
    assert len(found.workers) == 350
    assert kinds(found).count("join") == 1
    assert found.drawn == found.used + found.discarded + found.pending
    assert found.idle_share < 0.5
