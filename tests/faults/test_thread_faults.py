"""Seeded faults under synchronous rounds, in one process. The weights must match the ledger."""

import json
import random
from collections import defaultdict, deque
from dataclasses import replace

import pytest
import torch

import shoal
from shoal import sync
from shoal.distributed.base import DONE, SyncPoint
from shoal.errors import ExchangeFailed
from shoal.fleet.strategies.sync_points import SyncPoints
from shoal.fleet.sync.rounds.driver import SyncDriver
from tests.faults.counting_worker import SPARSE, Counter, CountingOptimizer, LosslessSparseLoCo
from tests.support.thread_coordinator import Over
from tests.support.threads import ThreadScript, run_workers
from tests.survivors import survivors

SAMPLES, EPOCHS, WORKERS = 44, 2, 5
RULES = {
    "local-sgd": sync.LocalSGD(sync_every=3),
    "warm-up": sync.LocalSGD(sync_every=3, warmup_steps=5),
    "diloco": sync.DiLoCo(sync_every=3, outer_lr=0.7, outer_momentum=0.9),
    "downpour": sync.Downpour(sync_every=3),
    "leader": sync.Leader(sync_every=3, pull=0.1),
    "sparse": LosslessSparseLoCo(**SPARSE),
    "sparse-overlap": LosslessSparseLoCo(**SPARSE, overlap=True),
}


class SyncPointThreadWorld:
    """Adds sync points and messages to a thread's world. ``shared`` is common to all threads."""

    def __init__(self, world, shared):
        self._world, self._coordinator, self._shared = world, world._coordinator, shared

    def __getattr__(self, name):
        return getattr(self._world, name)

    def start_sync_point(self, note, *, shrink_only=False):
        coordinator, number = self._coordinator, self.number
        if not self._open:
            if (
                coordinator.script.kills.get(number, coordinator.exchange + 1)
                <= coordinator.exchange
            ):
                raise Over("killed")
            self._shared["sent"][f"t{number}"] = json.loads(json.dumps(note)), self._is_leaving
        membership = self.start_step(shrink_only=shrink_only)
        sent = self._shared["gathered"].setdefault(coordinator.exchange, dict(self._shared["sent"]))
        self._leavers = [sent[name][1] for name in membership.names]
        leaving = frozenset(name for name in membership.names if sent[name][1])
        return SyncPoint(membership, {name: sent[name][0] for name in membership.names}, leaving)

    @property
    def connections(self):
        """Any failure gives all workers new ones."""
        return self._shared.get("connections", frozenset())

    def finish_step(self, flags):
        if flags is None:
            self._shared["connections"] = self.connections | {f"new {len(self.connections)}"}
        self._world.finish_step(flags)

    def finish_sync_point(self):
        self.finish_step(torch.tensor(self._leavers))

    def send(self, tensor, rank):
        coordinator = self._coordinator
        self._shared["mail"][coordinator.exchange, self.number, coordinator.members[rank]].append(
            tensor.clone()
        )
        return DONE

    def receive(self, tensor, rank):
        return Receipt(self._coordinator, self._shared["mail"], tensor, rank, self.number)


class Receipt:
    def __init__(self, coordinator, mail, tensor, rank, number):
        self._coordinator, self._tensor, self._number = coordinator, tensor, number
        self._sender = coordinator.members[rank]
        self._queue = mail[coordinator.exchange, self._sender, number]

    def wait(self):
        coordinator = self._coordinator
        coordinator.wait(
            lambda: bool(self._queue) or coordinator._gave_up(self._sender), "a message"
        )
        if not self._queue:
            coordinator.tear(self._number)
            raise ExchangeFailed("The sender is gone.")
        self._tensor.copy_(self._queue.popleft())


def draw_script(seed):
    """Worker 0 stays to the end. Two join, two others go, and some alone see an exchange fail."""
    draw = random.Random(seed)
    gone = {number: draw.randrange(2, 9) for number in draw.sample(range(1, WORKERS), 2)}
    kills = {number: at for number, at in gone.items() if draw.random() < 0.7}
    return ThreadScript(
        joins={3: draw.randrange(2, 6), 4: draw.randrange(2, 9)},
        kills=kills,
        leaves={number: at for number, at in gone.items() if number not in kills},
        failures={draw.randrange(2, 10): [draw.randrange(WORKERS)] for _ in range(2)},
    )


def train(rule, script, **options):
    """Return the output model's counts, and the ledger."""
    shared = {"sent": {}, "gathered": {}, "mail": defaultdict(deque)}

    def worker(world):
        model = Counter(EPOCHS * SAMPLES)
        optimizer = CountingOptimizer(model.parameters(), lr=1.0)
        world = SyncPointThreadWorld(world, shared)
        with shoal.init(model, optimizer, sync=rule, world=world, **options) as fleet:
            for _ in fleet.epochs(EPOCHS):
                for batch in fleet.batches(torch.arange(SAMPLES), local_batch=2):
                    # The batch's own epoch, which is an earlier one if it is trained late.
                    epoch = (
                        fleet._session.steps.plan.micro_batches[fleet._batch_loop.micro_batch][0]
                        // SAMPLES
                    )
                    fleet.backward(model(batch + epoch * SAMPLES))
                    fleet.step()
            trained, served = model.trained.clone(), fleet._strategy.outputs.served
            if rule.center_at == "server" and served:  # no worker may have pulled the last pushes
                trained += served["center"].model.trained
            return trained, model.repeated.clone(), fleet._strategy.accounts.ledger

    results = survivors(run_workers(WORKERS, worker, script), script)
    assert all(one[2] == results[0][2] for one in results)
    return results[0]


def check(name, seed):
    lost = "discard" if seed % 4 == 3 else "again"
    trained, repeated, ledger = train(RULES[name], draw_script(seed), lost=lost)
    assert not repeated.any(), seed
    assert ledger.used + ledger.discarded == EPOCHS * SAMPLES, seed
    missing = {int(position) for position in (trained <= 0).nonzero()}
    if name != "leader":  # a leader never receives its followers' updates
        assert len(missing) == ledger.discarded, seed
        # Only what is lost after the last epoch's end cannot be trained again.
        assert lost == "discard" or min(missing, default=SAMPLES) >= (EPOCHS - 1) * SAMPLES, seed
    elif lost == "again":
        assert not ledger.discarded, seed


@pytest.mark.slow
@pytest.mark.parametrize("name", RULES)
@pytest.mark.ci_cases("warm-up", "sparse-overlap")
def test_weights_have_each_used_sample_once(name):
    for seed in range(8):
        check(name, seed)


def train_linear(rule, loop, script=None, workers=2, **options):
    """Run ``loop(fleet, model, number)`` on a linear model, and return each worker's result."""
    shared = {"sent": {}, "gathered": {}, "mail": defaultdict(deque)}

    def worker(world):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        world = SyncPointThreadWorld(world, shared)
        with shoal.init(model, optimizer, sync=rule, world=world, **options) as fleet:
            return loop(fleet, model, world.number)

    return run_workers(workers, worker, script)


@pytest.mark.parametrize(
    "rule",
    [*(RULES[name] for name in ("local-sgd", "diloco", "downpour", "leader")), sync.SGP()],
    ids=lambda rule: rule.name,
)
@pytest.mark.fast_cases(1)
def test_a_bf16_wire_keeps_small_updates_in_the_final_model(rule):
    def loop(fleet, model, _):
        start = model.weight.detach().clone()
        for x in fleet.steps(torch.arange(160.0).view(40, 4) / 160, local_batch=2, max_steps=10):
            fleet.backward(1e-3 * model(x).sum())
            fleet.step()
        return model.weight.detach() - start

    exact, rounded = (train_linear(rule, loop, wire=wire)[0] for wire in ("full", "bf16"))
    torch.testing.assert_close(rounded, exact, rtol=0.02, atol=0)


def test_an_overlapped_round_sends_its_message_a_period_early(monkeypatch):
    sends = []
    fleets = {}
    send = SyncPointThreadWorld.send

    def record(world, tensor, rank):
        if world.number == 0 and tensor.dtype == torch.uint8:
            sends.append(fleets[0].step_count)
        return send(world, tensor, rank)

    def loop(fleet, model, number):
        data = torch.arange(320.0).view(80, 4) / 320
        fleets[number] = fleet
        for _ in fleet.epochs(1):
            for x in fleet.batches(data, local_batch=2):
                fleet.backward(model(x).square().mean())
                fleet.step()

    monkeypatch.setattr(SyncPointThreadWorld, "send", record)
    train_linear(
        sync.SparseLoCo(sync_every=4, overlap=True, outer_lr=1.0, outer_momentum=0.5), loop
    )
    assert sends == [4, 4, 8, 12, 16, 20]  # The first round has nothing to apply.


@pytest.mark.parametrize("epochs", [lambda fleet: fleet.epochs(4), lambda _: range(4)])
@pytest.mark.fast_cases(1)
def test_sparse_loco_evaluates_its_center_only_while_training_goes_on(epochs):
    data = torch.arange(96.0).view(24, 4) / 96

    def loop(fleet, model, _):
        def read(which):
            return fleet.predict(data[:1], lambda m, _: m.weight[None].clone(), which=which)

        used = []
        for _ in epochs(fleet):
            for x in fleet.batches(data, local_batch=2):
                fleet.backward(model(x).square().mean())
                fleet.step()
            default = read(None)
            used += [which for which in ("center", "mean") if torch.equal(read(which), default)]
        return used, fleet._session.length.max_epochs

    rule = sync.SparseLoCo(
        sync_every=2, density=0.5, overlap=True, outer_lr=1.0, outer_momentum=0.5
    )
    for used, planned in train_linear(rule, loop):
        assert used == (["mean", "center", "center", "mean"] if planned else ["mean"] * 4)


@pytest.mark.parametrize(
    "rule",
    [
        sync.SparseLoCo(sync_every=4, outer_lr=1.0, outer_momentum=0.5),
        sync.DiLoCo(sync_every=4, outer_lr=0.7, outer_momentum=0.9),
    ],
)
def test_a_worker_that_alone_misses_a_round_before_an_evaluation_is_healed(rule, monkeypatch):
    attempt, report, failed = SyncDriver._attempt, SyncPoints._report, []

    def fail_once(driver, rule, exchange, signals):
        result = attempt(driver, rule, exchange, signals)
        exchange.confirm()
        exchange.needs_confirmation = False
        if exchange.ranks == (1,) and not failed:
            failed.append(True)
            raise ExchangeFailed("The peer is gone.")
        return result

    def evaluate_too(sync_points, kind, request):
        if (sync_points._progress.step, kind) == (4, "train"):
            request = replace(request, evaluates="mean")
        return report(sync_points, kind, request)

    def loop(fleet, model, _):
        for x in fleet.steps(torch.arange(192.0).view(48, 4) / 192, local_batch=2, max_steps=12):
            fleet.backward(model(x).square().mean())
            fleet.step()
        return fleet._strategy.rounds.local_center

    monkeypatch.setattr(SyncDriver, "_attempt", fail_once)
    monkeypatch.setattr(SyncPoints, "_report", evaluate_too)
    assert torch.equal(*train_linear(rule, loop)) and failed


@pytest.mark.parametrize("name", ["local-sgd", "diloco", "downpour", "sparse-overlap"])
@pytest.mark.fast_cases(1)
def test_resuming_a_run_that_ended_between_rounds_keeps_its_results(tmp_path, name):
    data = torch.arange(64.0).view(16, 4) / 64

    def loop(fleet, model, _):
        for _ in fleet.epochs(1):
            for x in fleet.batches(data, local_batch=2):
                fleet.backward(model(x).square().mean())
                fleet.step()
        predictions = fleet.predict(data)
        return model.weight.tolist(), predictions.tolist(), fleet._strategy.accounts.ledger.used

    finished = train_linear(RULES[name], loop, run_dir=tmp_path)
    stored = (tmp_path / "model.safetensors").read_bytes()
    assert finished[0][2] == len(data)
    for _ in range(2):
        assert train_linear(RULES[name], loop, run_dir=tmp_path, resume=True) == finished
        assert (tmp_path / "model.safetensors").read_bytes() == stored


def test_no_step_is_skipped_when_a_worker_joins_just_before_an_evaluation():
    data = torch.arange(132.0).view(33, 4) / 132

    def loop(fleet, model, _):
        average = torch.optim.swa_utils.AveragedModel(model)
        fleet.register("average", average)
        for _ in fleet.epochs(2):
            for x in fleet.batches(data, local_batch=4):
                fleet.backward(model(x).square().mean())
                if fleet.step():
                    average.update_parameters(model)
                    if fleet.step_count % 3 == 0:
                        fleet.predict(data)
        return fleet.step_count - int(average.n_averaged)

    script = ThreadScript(joins={1: 4})  # at the round of step 6
    assert train_linear(sync.Leader(sync_every=2, pull=0.1), loop, script) == [0, 0]
