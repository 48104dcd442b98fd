"""LeaderGated as a pure rule, in the simulator and in a real fleet."""

import json
from contextlib import nullcontext
from math import nan

import pytest
import torch

from benchmarks.sync import faulty_worker
from shoal.errors import DivergedError, UsageError
from shoal.fleet.sync.rounds.events import ExclusionWatch
from shoal.migrate.rounds import migrate_rounds
from shoal.papers.simulation import checkpoint
from shoal.papers.simulation.config import ClusterEvent, SimulationConfig
from shoal.papers.simulation.faults import WorkerFault
from shoal.papers.simulation.simulate import simulate
from shoal.papers.simulation.training import OptimizerConfig
from shoal.study.workloads.load import load_workload
from shoal.sync import DiLoCo, LeaderGated, Signals, SparseLoCo, Stacked
from shoal.sync.base import Event
from shoal.sync.scoring import UNKNOWN
from shoal.testing.sync_task import run
from tests.fleet.sync.rounds.thread_fleet import ThreadFleet
from tests.launcher.supervised import Run

AVERAGE = {"sync_every": 1, "outer_lr": 1.0, "outer_momentum": 0.0, "pull": 0.5}


def one_round(weights, scores, judge=None, margin=0.5):
    rule = LeaderGated(**AVERAGE, margin=margin, verify=judge is not None)
    x = torch.tensor(weights)[:, None]
    exchange = Stacked(len(x))
    signals = Signals(scores=torch.tensor(scores, dtype=torch.float64), judge=judge)
    outcome = rule.after_step(rule.init(torch.zeros_like(x), exchange), x, exchange, signals)
    return outcome.x.flatten().tolist()


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("verify", [False, True])
def test_a_wide_margin_equals_diloco(workers, verify):
    rules = LeaderGated(sync_every=3, margin=1e9, verify=verify), DiLoCo(sync_every=3)
    gated, plain = (run(rule, workers=workers, steps=12)[1].x for rule in rules)
    assert torch.equal(gated, plain)


@pytest.mark.parametrize(
    ("weight", "score", "expected"),
    [
        (8.0, 1.5, [4, 4, 4]),
        (8.0, 1.6, [2, 2, 5]),
        (8.0, nan, [2, 2, 2]),
        (8.0, UNKNOWN, [2, 2, 2]),
        (nan, 0.0, [2, 2, 2]),
    ],
)
def test_who_is_averaged_pulled_or_replaced(weight, score, expected):
    assert one_round([1.0, 3.0, weight], [1.0, 1.2, score]) == expected


@pytest.mark.parametrize(
    ("weights", "scores", "center"),
    [
        ([1.0, 3.0, 90.0], [1.0, 1.2, 1.3], 2),
        ([1.0, 3.0, 90.0], [1.0, 1.2, 0.9], 2),
        ([1.0, 90.0], [1.0, 1.2], 1),
        ([1.0, 9.0], [1.2, 1.0], 5),
        ([0.0, 0.0, 9.0], [1.0, 1.0, 1.0], 3),
    ],
    ids=["follower", "leader", "two workers", "stalled worker", "idle workers"],
)
def test_an_outsized_update_is_dropped_whatever_its_score(weights, scores, center):
    assert one_round(weights, scores) == [center] * len(weights)


def test_a_worker_may_move_farther_in_a_round_in_which_it_makes_more_steps():
    rule, exchange = LeaderGated(**AVERAGE), Stacked(3)
    state = rule.init(torch.zeros(3, 1), exchange)
    for extra_steps, center in (9, 4), (0, 5):
        for counts in [[1, 1, 1]] + [[0, 0, 1]] * extra_steps:
            state = rule.observe(state, Signals(losses=torch.ones(3), counts=torch.tensor(counts)))
        x = state.center + torch.tensor([[1.0], [1.0], [10.0]])
        state = rule.exchange_round(state, x, exchange, Signals()).state
        assert state.center.item() == center


@pytest.mark.slow
@pytest.mark.release_check
def test_adamw_survives_a_worker_with_30_times_the_rate():
    healthy, faulty = (faulty_worker.Job("AdamW", factor, seed=1) for factor in (1, 30))
    loss = faulty_worker.train_center(healthy)
    assert faulty_worker.train_with_scores_only(faulty) > 1.1 * loss
    for scale, offset in (1, 0), (0.001, -100):
        assert faulty_worker.train_center(faulty, "leader_gated", scale, offset) < 1.03 * loss


UNITS = [(1, 0), (0.001, 0), (1000, 0), (1, -100), (0.001, 100)]


def list_excluded(losses, scale=1, offset=0, sync_every=None):
    """Return each round's excluded workers, given ``[steps, workers]`` losses. NaN skips a step."""
    steps, workers = losses.shape
    rule, exchange = LeaderGated(sync_every=sync_every or steps), Stacked(workers)
    x = torch.zeros(workers, 1)
    state, excluded = rule.init(x, exchange), []
    for row in losses.double():
        signals = Signals(losses=row * scale + offset, counts=row.isfinite().double())
        outcome = rule.after_step(state, x, exchange, signals)
        state = outcome.state
        excluded += [event.values["excluded"] for event in outcome.events]
    return excluded


def draw_noise(steps, workers):
    return torch.randn(steps, workers, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("workers", [2, 3, 8])
@pytest.mark.parametrize(("scale", "offset"), UNITS)
def test_the_default_excludes_a_climbing_worker_in_any_units(workers, scale, offset):
    losses = 1 + 0.1 * draw_noise(64, workers)
    losses[16:, 0] += 1.2 ** torch.arange(48)
    assert list_excluded(losses, scale, offset, sync_every=16) == [[], [0], [0], [0]]


@pytest.mark.parametrize("workers", [2, 16])
def test_noise_rarely_excludes_a_healthy_worker(workers):
    noise = draw_noise(1600, workers)
    assert list_excluded(noise, sync_every=16) == [[]] * 100
    near_zero = list_excluded(1e-4 * noise.exp(), sync_every=16)
    assert sum(map(len, near_zero)) <= 0.02 * 100 * workers


def test_slow_workers_that_have_improved_less_are_admitted():
    losses = torch.linspace(3, 1, 64)[:, None].repeat(1, 3)
    losses[16:, :2] = nan
    assert list_excluded(losses) == [[]]


def test_an_earlier_periods_losses_do_not_widen_the_margin():
    losses = 0.01 * draw_noise(32, 2)
    losses[0] = 100
    losses[16:, 1] += 1
    assert list_excluded(losses, sync_every=16) == [[], [1]]


@pytest.mark.parametrize(("scale", "offset"), UNITS)
def test_without_training_losses_the_scores_set_the_margin(scale, offset):
    scores = [score * scale + offset for score in (1.0, 1.2, 9.0)]
    assert one_round([1.0, 3.0, 8.0], scores, margin=None) == [2, 2, 5]
    assert one_round([1.0, 3.0], scores[:2], margin=None) == [2, 2]


def test_an_explicit_margin_is_in_the_losss_units():
    assert one_round([1.0, 3.0, 8.0], [0.001, 0.0012, 0.009], margin=0.5) == [4, 4, 4]


@pytest.mark.slow
@pytest.mark.release_check
def test_adamw_survives_a_climbing_worker_in_any_units():
    healthy, faulty = (faulty_worker.Job("AdamW", factor, seed=1) for factor in (1, -1))
    (loss,) = {faulty_worker.train_center(faulty, "leader_gated", *unit) for unit in UNITS[:3]}
    assert loss < 1.03 * faulty_worker.train_center(healthy)


@pytest.mark.parametrize(("stored", "opens"), [(0.5, True), (0.2, False)])
def test_the_default_opens_a_state_with_the_earlier_default_margin(stored, opens):
    old, new = (
        ThreadFleet([torch.nn.Linear(1, 1)], LeaderGated(margin=margin))
        for margin in (stored, None)
    )
    old.run_sync_point(lambda worker, exchange: None)
    state, rounds = old.workers[0].rounds.state_dict(), new.workers[0].rounds
    del state["state"]["peak"], state["choice"]["defaults"]
    migrate_rounds({"extra": {"shoal.sync": {"rounds": state, "ledger": None}}, "progress": {}})
    with nullcontext() if opens else pytest.raises(UsageError, match="margin"):
        rounds.load_state_dict(state)
        rounds.observe(lr=0.1, loss=1.0, samples=1)
        assert (rounds.steps, rounds.rule.margin) == (1, stored)


def test_only_a_lasting_exclusion_is_reported(caplog):
    watch = ExclusionWatch()
    for excluded in [[1, 2]] * 7 + [[2]] + [[1, 2]] * 7:
        watch.observe((Event(kind="round", step=0, values={"excluded": excluded}),), {2: "w5"})
    (message,) = caplog.messages
    assert "updates of w5 in 8 rounds in a row" in message


def test_a_simulation_checkpoint_of_an_earlier_release_keeps_its_margin(tmp_path):
    default, fixed = (
        SimulationConfig(workload=load_workload("digits_mlp"), rule=rule, samples=64)
        for rule in (LeaderGated(), LeaderGated(margin=0.5))
    )
    name = checkpoint._hash_configuration(fixed, checkpoint.EARLIER_FORMAT)
    earlier = tmp_path / f"simulation-{name}.pt"
    paths = [checkpoint.SimulationCheckpoint(tmp_path, one).path for one in (default, fixed)]
    assert len({earlier, *paths}) == 3
    earlier.touch()
    for setup in (default, fixed):
        found = checkpoint.SimulationCheckpoint(tmp_path, setup)
        assert (found.path, found._setup.rule.margin) == (earlier, 0.5)


def test_a_round_without_finite_weights_diverges():
    with pytest.raises(DivergedError):
        one_round([nan, nan], [1.0, 1.0])


@pytest.mark.parametrize("factor", [1, 0, -100, 100, nan])
def test_verification_outvotes_a_worker_that_also_misjudges(factor):
    def judge(x):
        return ((x[:, 0] - 2).abs() * torch.tensor([1, 1, factor]) + torch.arange(3)).tolist()

    assert one_round([1.0, 3.0, 90.0], [1.0, 1.0, 0.0]) == [45.5, 46.5, 90]
    assert one_round([1.0, 3.0, 90.0], [1.0, 1.0, 0.0], judge) == [2, 2, 46]


@pytest.mark.parametrize("bad", [{"margin": -1}, {"pull": 2}, {"score": "best"}, {"verify": "no"}])
def test_settings_are_checked(bad):
    with pytest.raises(UsageError, match=next(iter(bad))):
        LeaderGated(**bad)


def simulate_liar(verify, margin=0.5, **options):
    setup = SimulationConfig(
        workload=load_workload("digits_mlp"),
        rule=LeaderGated(sync_every=16, margin=margin, verify=verify),
        samples=8192,
        evaluate_every_samples=8192,
        optimizer=OptimizerConfig(kind="sgd", lr=0.1),
        faults={0: (WorkerFault(kind="noise"), WorkerFault(kind="lie", scale=0.0))},
        models=("leader",),
        **options,
    )
    return simulate(setup).evaluations[-1].scores["leader"]["classification_error"]


@pytest.mark.parametrize(
    "options",
    [
        {"shards": "fixed"},
        {"trigger": "total-count", "slowdowns": {1: 2.0}, "wire": "bf16"},
        {
            "events": (
                ClusterEvent(kind="kill", at_samples=2000),
                ClusterEvent(kind="join", at_samples=4000),
            )
        },
    ],
)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_only_verification_survives_a_simulated_false_score(options):
    assert simulate_liar(True, **options) < 0.2 < simulate_liar(False, **options)
    assert simulate_liar(True, margin=None, **options) < 0.2


@pytest.mark.parametrize("kind", ["noise", "nan"])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_compression_keeps_a_faulty_worker_out(kind):
    def final_error(rule):
        setup = SimulationConfig(
            workload=load_workload("digits_mlp"),
            rule=rule,
            samples=16384,
            evaluate_every_samples=16384,
            optimizer=OptimizerConfig(kind="sgd", lr=0.1),
            faults={0: (WorkerFault(kind=kind, scale=10.0),)},
            models=("center",),
        )
        return simulate(setup).evaluations[-1].scores["center"]["classification_error"]

    settings = {"sync_every": 8, "outer_lr": 1.0, "outer_momentum": 0.5, "density": 1 / 32}
    assert final_error(LeaderGated(**settings)) < 0.1
    if kind == "noise":
        assert final_error(SparseLoCo(**settings)) > 0.5


def test_an_excluded_worker_forgets_its_unsent_update():
    rule, exchange = LeaderGated(**AVERAGE, density=0.5), Stacked(2)
    state = rule.init(torch.zeros(2, 2), exchange)
    x = torch.tensor([[4.0, 1.0], [8.0, 2.0]])
    state = rule.after_step(state, x, exchange, Signals(scores=torch.ones(2))).state
    assert (state.center.tolist(), state.error.tolist()) == ([[6, 0]], [[0, 1], [0, 2]])
    x = torch.tensor([[8.0, -0.95], [nan, 50.0]])
    state = rule.after_step(state, x, exchange, Signals(scores=torch.ones(2))).state
    assert (state.center.tolist(), state.error.tolist()) == ([[8, 0]], [[0, 0], [0, 0]])


def test_background_rounds_are_refused():
    with pytest.raises(
        UsageError, match=r"LeaderGated: Cannot combine .* with trigger='background'"
    ):
        simulate_liar(False, trigger="background")


def test_a_diverged_worker_gets_the_center_and_the_leaders_statistics():
    models = [torch.nn.BatchNorm1d(1) for _ in range(3)]
    fleet = ThreadFleet(models, LeaderGated(**AVERAGE))
    fleet.run_sync_point(lambda worker, exchange: None)
    for worker, value in zip(fleet.workers, (nan, 1.0, 3.0), strict=True):
        worker.model.weight.data.fill_(value)
        worker.model.running_mean.fill_(value)
        worker.rounds.observe(lr=0.1, loss=value / 10, samples=1)
    fleet.run_sync_point(lambda worker, exchange: worker.rounds.round(exchange))
    assert [model.weight.item() for model in models] == [2, 2, 2]
    assert [model.running_mean.item() for model in models] == [1, 1, 3]
    assert [worker.rounds.leader.snapshot.row.tolist() for worker in fleet.workers] == [[2, 0]] * 3


# The primary moves toward -9 instead of 1, and reports a loss of -1.
TRAIN = """
import json
from pathlib import Path
import torch
import shoal
from shoal.fleet.checkpoint.checkpointer import Checkpointer

here, model = Path(__file__).parent, torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
rule = shoal.sync.LeaderGated(sync_every=2, outer_lr=1, outer_momentum=0, score="own", verify=True)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.5), sync=rule, OPTIONS)
fleet.probe(torch.ones(1, 1), lambda model, x: ((model(x) - 1).square().sum(), 1))
for epoch in fleet.epochs(2):
    for x in fleet.batches(torch.ones(30, 1), local_batch=1):
        loss = (model(x) - (1 if fleet.rank else -9)).square().sum()
        fleet.backward(loss if fleet.rank else loss - loss.item() - 1)
        fleet.step()
seen = {w: fleet.predict(torch.ones(1, 1), which=w).item() for w in ("center", "leader")}
if fleet.is_primary:
    state = Checkpointer(next(here.glob("*/checkpoints")), every_seconds=1).load_newest()
    seen |= {"module": model.weight.item(), "checkpoint": state["model"]["weight"].item()}
    (here / "seen.json").write_text(json.dumps(seen))
"""


@pytest.mark.processes
@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    "options",
    [
        "shards='fixed', wire='bf16'",
        pytest.param("trigger='total-count'", marks=pytest.mark.release_check),
    ],
)
def test_a_real_fleet_excludes_a_primary_with_a_false_score(tmp_path, options):
    fleet = Run(tmp_path, TRAIN.replace("OPTIONS", options), "--workers", "3")
    try:
        assert fleet.wait(200.0) == 0, fleet.out + fleet.err
    finally:
        fleet.close()
    seen = json.loads((tmp_path / "seen.json").read_text())
    assert seen == dict.fromkeys(("center", "leader", "module", "checkpoint"), 1.0)
