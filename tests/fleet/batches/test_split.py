"""``split:N`` through failures and resizes. The oracle is one plain process with the global batch."""

import random

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import BatchSampler, DataLoader, Dataset, DistributedSampler, RandomSampler

import shoal
from tests.printed import list_warnings
from tests.support.threads import Ended, ThreadScript, ThreadWorld, run_workers

pytestmark = pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")

X = torch.randn(46, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
# Each has four workers, of which the joiners start later.
SCRIPTS = {
    "kill, leave and join": ThreadScript(kills={0: 2}, leaves={1: 4}, joins={3: 6}),
    "steady": None,
    "down to one": ThreadScript(kills={3: 1}, leaves={1: 3, 2: 3}),
    "growth": ThreadScript(joins={1: 1, 2: 3, 3: 3}),
}
resizes = pytest.mark.parametrize("script", SCRIPTS)


@pytest.fixture(autouse=True)
def default_group():
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


def make_model(seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 1)).double()
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def train_plain(batches, loss=lambda model, x: model(x).square().mean()):
    model, optimizer = make_model()
    for x in batches:
        loss(model, x).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


def check(worker, script, expected):
    results = [r for r in run_workers(4, worker, SCRIPTS[script]) if not isinstance(r, Ended)]
    assert results
    for result in results:
        torch.testing.assert_close(result, expected)


def load_as_rank(data, batch, **options):
    sampler = DistributedSampler(data, num_replicas=4, rank=0, shuffle=False)
    return DataLoader(data, batch, sampler=sampler, **options)


@resizes
@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.fast_cases(2)
def test_a_plain_loop_runs_once_per_step_and_keeps_its_length(script, drop_last, caplog):
    """Three workers get 3, 3 and 2 samples."""
    batches = X.split(8)[: 5 if drop_last else 6]

    def worker(world):
        model, optimizer = make_model()
        loader = load_as_rank(X, 2, drop_last=drop_last)
        with shoal.init(model, optimizer, world=world, batch_policy="split:8") as fleet:
            bodies = fleet.register("bodies", 0)
            assert bodies.value >= 0  # A joiner that comes too late ends before its loop.
            for _ in fleet.epochs(2):
                own = fleet.batches(loader)
                for x in own:
                    assert len(own) == len(batches)
                    assert own.index == bodies.value % len(batches)
                    model(x).square().mean().backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    bodies.value += 1
        return model.state_dict(), bodies.value

    check(worker, script, (train_plain(batches * 2), 2 * len(batches)))
    assert list_warnings(caplog) == []


@resizes
@pytest.mark.fast_cases(1)
def test_fleet_backward_keeps_its_passes_per_step(script):
    def worker(world):
        model, optimizer = make_model()
        with shoal.init(model, optimizer, world=world, batch_policy="split:16") as fleet:
            for x in fleet.steps(X, local_batch=4, micro_batch=2, shuffle=False, max_steps=9):
                assert len(fleet._loop.step) == 2
                fleet.backward(model(x).square().mean())
                fleet.step()
        return model.state_dict()

    check(worker, script, train_plain(X.split(16) * 3))


def test_at_the_scripts_size_each_worker_has_its_ddp_batches():
    data = torch.arange(28)

    def worker(world):
        model, optimizer = make_model()
        seen = []
        with shoal.init(model, optimizer, world=world, batch_policy="split:16") as fleet:
            for _ in fleet.epochs(1):
                for numbers in fleet.batches(load_as_rank(data, 2), local_batch=4):
                    seen.append(numbers.tolist())
                    fleet.backward(model(X[numbers]).mean())
                    fleet.step()
        return seen

    samplers = [DistributedSampler(data, 4, rank, shuffle=False) for rank in range(4)]
    assert run_workers(4, worker) == [list(BatchSampler(each, 2, False)) for each in samplers]


@resizes
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_a_loop_with_two_models_weights_uneven_batches(script):
    def train(batches, model, critic, optimizers):
        for x in batches:
            (critic(model(x).detach().expand(-1, 4)) - 1).square().mean().backward()
            optimizers[1].step()
            optimizers[1].zero_grad()
            critic(model(x).expand(-1, 4)).square().mean().backward()
            model(x).square().mean().backward()
            optimizers[0].step()
            for optimizer in optimizers:
                optimizer.zero_grad()

    def worker(world):
        (model, optimizer), (critic, second) = make_model(), make_model(1)
        wrapper = DistributedDataParallel(critic)
        with shoal.init(model, optimizer, world=world, batch_policy="split:8") as fleet:
            fleet.register("critic", wrapper)
            fleet.register("second", second)
            for _ in fleet.epochs(2):
                train(fleet.batches(load_as_rank(X, 2)), model, wrapper, [optimizer, second])
        return model.state_dict(), critic.state_dict()

    (model, optimizer), (critic, second) = make_model(), make_model(1)
    train(X.split(8) * 2, model, critic, [optimizer, second])
    check(worker, script, (model.state_dict(), critic.state_dict()))


class Noisy(Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index] + random.random()


@pytest.mark.parametrize("script", [name for name in SCRIPTS if name != "steady"])
@pytest.mark.parametrize("is_divided", [True, False])
@pytest.mark.fast_cases(2)
@pytest.mark.ci_cases()
def test_a_second_loader_and_augmentation_follow(script, is_divided, caplog):
    """The second loader has three samples for each of the first's, and runs out within an epoch."""

    def worker(world):
        model, optimizer = make_model()
        data = Noisy()
        sampler = DistributedSampler(data, 4, world.number) if is_divided else RandomSampler(data)
        second = DataLoader(data, 6, sampler=sampler, drop_last=True)
        with shoal.init(model, optimizer, world=world, batch_policy="split:8", seed=0) as fleet:
            fleet.register("second", second)
            others = iter(second)
            for _ in fleet.epochs(2):
                for x in fleet.batches(load_as_rank(data, 2, drop_last=True)):
                    if (y := next(others, None)) is None:
                        others = iter(second)
                        y = next(others)
                    assert len(y) == 3 * len(x)
                    (model(x).square().mean() + model(y).sin().mean()).backward()
                    optimizer.step()
                    optimizer.zero_grad()
        return model.state_dict()

    check(worker, script, run_workers(4, worker)[0])
    assert list_warnings(caplog) == []


def test_a_second_batch_that_cannot_follow_exactly_gets_a_warning(caplog):
    def worker(world):
        model, optimizer = make_model()
        second = DataLoader(X, 3, drop_last=True)
        with shoal.init(model, optimizer, world=world, batch_policy="split:8") as fleet:
            fleet.register("second", second)
            for x, y in zip(fleet.steps(X, local_batch=2, max_steps=1), second, strict=False):
                fleet.backward(model(x).mean() + model(y).mean())
                fleet.step()

    run_workers(3, worker)
    (warning,) = set(list_warnings(caplog))
    assert "cannot split 12 samples of a registered loader" in warning


def test_a_second_loader_has_ddps_samples():
    data = torch.arange(24)

    def worker(world):
        model, optimizer = make_model()
        second = DataLoader(data, 3, sampler=DistributedSampler(data, 4, world.number, seed=5))
        seen = []
        with shoal.init(model, optimizer, world=world, batch_policy="split:8") as fleet:
            fleet.register("second", second)
            for _ in fleet.epochs(1):
                for x, y in zip(fleet.batches(load_as_rank(X[:16], 2)), second, strict=False):
                    seen.append(y.tolist())
                    fleet.backward(model(x).mean())
                    fleet.step()
        return seen

    samplers = [DistributedSampler(data, 4, rank, seed=5) for rank in range(4)]
    assert run_workers(4, worker) == [list(BatchSampler(each, 3, False)) for each in samplers]


@pytest.mark.parametrize("exchange", [1, 2, 3, 4])
@pytest.mark.fast_cases(2)
def test_a_leave_waits_for_the_update_of_an_accumulation(exchange, caplog):
    """Each token's gradient is -1, so each update adds exactly 1."""
    lengths = torch.tensor([15.0, 1.0, 4.0], dtype=torch.float64).repeat(18)[:, None]

    def worker(world):
        model = nn.Linear(1, 1, bias=False).double()
        nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        sizes = set()
        with shoal.init(model, optimizer, world=world, batch_policy="split:6") as fleet:
            fleet.ignore_state("sizes")
            tokens = fleet.register("tokens", 0.0, per_rank=True)
            for _ in fleet.epochs(1):
                batches = fleet.batches(DataLoader(lengths, 2))
                for x in batches:
                    sizes.add(fleet.workers)
                    tokens.value += x.sum().item()
                    (-model(x).sum()).backward()
                    if batches.index % 3 == 2:
                        total = torch.tensor(tokens.value)
                        dist.all_reduce(total)
                        model.weight.grad *= dist.get_world_size() / total
                        optimizer.step()
                        optimizer.zero_grad()
                        tokens.value = 0.0
        return model.weight.item(), sizes

    results = run_workers(3, worker, ThreadScript(leaves={2: exchange}))
    assert results[0] == (pytest.approx(3.0), {2, 3})
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("is_stop", [False, True])
def test_a_stop_and_an_overdue_leave_do_not_wait(is_stop, monkeypatch):
    if not is_stop:
        monkeypatch.setattr("shoal.fleet.step.exchange._MAX_LEAVE_DELAY_SECONDS", 0.0)
    monkeypatch.setattr(ThreadWorld, "is_run_stopping", is_stop, raising=False)
    wants_to_leave = property(lambda world: world._is_leaving)
    monkeypatch.setattr(ThreadWorld, "wants_to_leave", wants_to_leave, raising=False)

    def worker(world):
        model, optimizer = make_model()
        sizes = []
        with shoal.init(model, optimizer, world=world, batch_policy="split:4") as fleet:
            for x in fleet.steps(X, local_batch=2, max_steps=8):
                sizes.append(fleet.workers)
                model(x).mean().backward()
        return sizes

    assert run_workers(2, worker, ThreadScript(leaves={1: 2}))[0].count(2) <= 3


@pytest.mark.parametrize(("batch", "warnings"), [(6, 0), (8, 1)])
def test_a_world_size_in_the_loss_warns_only_if_the_shares_are_uneven(batch, warnings, caplog):
    def worker(world):
        model, optimizer = make_model()
        with shoal.init(model, optimizer, world=world, batch_policy=f"split:{batch}") as fleet:
            for x in fleet.steps(X, local_batch=batch // 2, max_steps=2):
                (model(x).sum() * dist.get_world_size()).backward()
                optimizer.step()

    run_workers(3, worker)
    found = set(list_warnings(caplog))
    assert len(found) == warnings
    assert all(
        "3 workers cannot split 8 samples evenly" in text and __file__ in text for text in found
    )


def test_the_start_says_how_large_a_batch_can_become():
    def worker(world):
        world.min_workers = 2
        model, optimizer = make_model()
        with shoal.init(model, optimizer, world=world, batch_policy="split:12") as fleet:
            for x in fleet.steps(X, local_batch=4, max_steps=2):
                fleet.backward(model(x).mean())
                fleet.step()
        return [event["text"] for event in world.events if event["kind"] == "note"]

    note = (
        "The global batch stays 12. A worker's batch has 4 samples, and 6 at the minimum of 2 worker(s), "
        "so the loss must be a mean over the batch."
    )
    assert run_workers(3, worker) == [[note], [], []]


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        (DataLoader(X, batch_sampler=[[0, 1], [2]]), {}, "a batch sampler. Pass --global-batch 8"),
        (DataLoader(X, batch_size=None), {}, "batch_size=None"),
        (X, {"local_batch": 6, "micro_batch": 2}, "3 passes, which do not divide split:8"),
        (X, {"local_batch": 2, "worker_data": "shard"}, "proportional"),
    ],
)
def test_what_cannot_be_split_is_refused_before_the_first_step(data, options, message):
    with shoal.init(*make_model(), batch_policy="split:8") as fleet:
        with pytest.raises(shoal.UsageError, match=message):
            fleet.batches(data, **options)
        with pytest.raises(shoal.UsageError, match="'second', because it makes its own batches"):
            fleet.register("second", DataLoader(X, batch_sampler=[[0, 1]]))


def test_a_sync_rule_is_refused():
    with pytest.raises(shoal.UsageError, match="split:N with a sync rule"):
        shoal.init(*make_model(), batch_policy="split:8", sync=shoal.sync.LocalSGD())


@pytest.mark.parametrize("event", ["leaves", "kills"])
def test_a_validation_keeps_its_workers_or_says_that_it_lost_one(event, caplog):
    """Exchanges 0 and 1 are steps, and the validation's barriers follow."""

    def worker(world):
        model, optimizer = make_model()
        counts = []
        with shoal.init(model, optimizer, world=world, batch_policy="split:4") as fleet:
            fleet.ignore_state("counts")
            for _ in fleet.epochs(2):
                for x in fleet.batches(X[:8], local_batch=2):
                    fleet.backward(model(x).mean())
                    fleet.step()
                count = torch.zeros(())
                for _ in DistributedSampler(range(8)):
                    dist.barrier()
                    count += 1
                dist.all_reduce(count)
                counts.append((count.item(), fleet.workers))
        return counts

    counts = run_workers(2, worker, ThreadScript(**{event: {1: 3}}))[0]
    if event == "leaves":
        assert counts == [(8, 2), (8, 1)] and list_warnings(caplog) == []
    else:
        (warning,) = list_warnings(caplog)
        assert (
            counts == [(4, 1), (8, 1)] and "Only 1 of 2 workers took part in all_reduce" in warning
        )
