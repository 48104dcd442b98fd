"""The script's collectives through scripted failures. The oracle is one process with the global batch."""

import copy
import logging

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.nn.functional import all_gather
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

import shoal
from shoal.sync import AllReduce
from tests.printed import list_warnings
from tests.support.threads import Ended, ThreadScript, run_workers

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:.*torch.distributed.nn.functional:FutureWarning"),
    # run_workers ends a thread with an exception, which can reach a loop that is being discarded.
    pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet"),
]

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


@pytest.fixture(autouse=True)
def default_group():
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


def make_model(norm=nn.Identity):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), norm(8), nn.Tanh(), nn.Linear(8, 40)).double()


def start(world, model=None, **options):
    model = model or make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return model, shoal.init(model, optimizer, world=world, **options)


def contrastive(z, gathered):
    return (z @ gathered.T).logsumexp(1).mean()


def train_plain(model, batches, loss):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for x in batches:
        optimizer.zero_grad()
        loss(model, x).backward()
        optimizer.step()
    return model.state_dict()


def survivors(results):
    found = [result for result in results if not isinstance(result, Ended)]
    assert found
    return found


SCRIPTS = {
    "steady": None,
    "kill of the primary": ThreadScript(kills={0: 2}),
    "leave": ThreadScript(leaves={1: 1}),
    "join": ThreadScript(joins={2: 2}),
    "one worker sees a failure": ThreadScript(failures={1: [1]}),
}


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.parametrize("norm", [nn.Identity, nn.SyncBatchNorm])
def test_a_differentiable_gather_gives_the_global_batchs_gradient(script, norm):
    """Two micro-batches per step, so one of three workers is idle."""

    def worker(world):
        model, fleet = start(
            world, make_model(norm), batch_policy="constant:8", sync=AllReduce(bucket_bytes=1024)
        )
        sizes = []
        with fleet:
            for x in fleet.steps(X, local_batch=4, shuffle=False, max_steps=5):
                z = model(x)
                sizes.append(dist.get_world_size())
                fleet.backward(contrastive(z, torch.cat(all_gather(z))))
                fleet.step()
        assert set(sizes) <= {2}
        return model.state_dict()

    reference = make_model(nn.BatchNorm1d if norm is nn.SyncBatchNorm else norm)
    expected = train_plain(reference, (X.split(8) * 2)[:5], lambda m, x: contrastive(z := m(x), z))
    for result in survivors(run_workers(3, worker, SCRIPTS[script])):
        torch.testing.assert_close(result, expected)


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.parametrize("global_batch", [2, 4, 6, 8])
@pytest.mark.ci_cases(
    "4-kill of the primary",
    "4-leave",
    "4-join",
    "6-steady",
    "6-kill of the primary",
    "6-leave",
    "6-join",
    "6-one worker sees a failure",
    "8-steady",
    "8-kill of the primary",
    "8-leave",
    "8-join",
    "8-one worker sees a failure",
)
def test_a_mean_counts_only_the_workers_that_have_the_micro_batch(script, global_batch):
    def worker(world):
        model, fleet = start(world, batch_policy=f"constant:{global_batch}")

        def check_mean(elements):
            ones = torch.ones(elements)
            dist.all_reduce(ones)
            assert (ones / dist.get_world_size()).tolist() == [1.0] * elements
            assert dist.get_rank() < dist.get_world_size()

        with fleet:
            for _ in fleet.epochs(2):
                check_mean(1)
                for x in fleet.batches(X[:16], local_batch=2, shuffle=False):
                    check_mean(1000)
                    fleet.backward(model(x).square().mean())
                    check_mean(2)
                    fleet.step()
                    check_mean(3)
                check_mean(4)
        return model.state_dict()

    batches = X[:16].split(global_batch) * 2
    expected = train_plain(make_model(), batches, lambda m, x: m(x).square().mean())
    for result in survivors(run_workers(3, worker, SCRIPTS[script])):
        torch.testing.assert_close(result, expected)


@pytest.mark.parametrize("first_step", [0, 2])
def test_a_collective_in_the_middle_of_backward(first_step):
    """From step 2 on, the call comes after buckets have left, and that step is retried."""

    def forward(model, x, gather):
        hidden = model[0](x)
        return model[1:](hidden - gather(hidden).mean(0)).square().mean()

    def worker(world):
        model, fleet = start(world, sync=AllReduce(bucket_bytes=1024))
        with fleet:
            for x in fleet.steps(X, local_batch=3, shuffle=False, max_steps=4):
                if fleet.step_count < first_step:
                    fleet.backward(forward(model, x, torch.zeros_like))
                else:
                    fleet.backward(forward(model, x, lambda h: torch.cat(all_gather(h))))
                fleet.step()
        return model.state_dict()

    gathers = iter([torch.zeros_like] * first_step + [lambda h: h] * 4)
    expected = train_plain(make_model(), X.split(6), lambda m, x: forward(m, x, next(gathers)))
    for result in run_workers(2, worker):
        torch.testing.assert_close(result, expected)


def test_one_worker_stops_the_run_while_its_peer_is_in_a_collective():
    def worker(world):
        model, fleet = start(world)
        with fleet:
            for x in fleet.steps(X, local_batch=2, max_steps=5):
                z = model(x)
                fleet.backward(contrastive(z, torch.cat(all_gather(z))))
                if fleet.step() and fleet.step_count == 2 and dist.get_rank() == 1:
                    fleet.stop()
        return fleet.step_count

    assert run_workers(2, worker) == [2, 2]


def test_a_nonfinite_loss_on_one_worker_is_reported_as_divergence():
    def worker(world):
        model, fleet = start(world)
        with fleet:
            for x in fleet.steps(X, local_batch=2, max_steps=1):
                z = model(x)
                fleet.backward(contrastive(z, torch.cat(all_gather(z))) / dist.get_rank())
                fleet.step()

    with pytest.raises(shoal.DivergedError):
        run_workers(2, worker)


def test_the_rank_zero_guard_and_object_collectives_follow_a_kill():
    def worker(world):
        model, fleet = start(world)
        seen = []
        with fleet:
            for _ in fleet.epochs(2):
                for x in fleet.batches(X[:6], local_batch=2):
                    numbers = [None] * dist.get_world_size()
                    dist.all_gather_object(numbers, "w" * 200 * world.number)
                    fleet.backward(model(x).mean())
                    fleet.step()
                numbers, first = [None] * dist.get_world_size(), [world.number]
                dist.all_gather_object(numbers, world.number)
                dist.broadcast_object_list(first, src=0)
                seen.append((numbers, first, dist.get_rank()))
        return seen

    _, second, third = run_workers(3, worker, ThreadScript(kills={0: 2}))
    assert second == [([0, 1, 2], [1], 0), ([1, 2], [1], 0)]
    assert third == [([0, 1, 2], [1], 1), ([1, 2], [1], 1)]


@pytest.mark.parametrize("local_batch", [2, 8])
@pytest.mark.parametrize("place", ["forward", "update"])
def test_a_collective_on_one_rank_is_named(place, local_batch):
    def worker(world):
        model, fleet = start(world)
        with fleet:
            for x in fleet.steps(X[:16], local_batch=local_batch, max_steps=2):
                if place == "forward" and dist.get_rank() == 0:
                    dist.all_reduce(torch.ones(3))
                fleet.backward(model(x).mean())
                if place == "update" and dist.get_rank() == 0:
                    dist.all_reduce(torch.ones(3))
                fleet.step()

    message = r"test_threads.py:\d+: .* t0 called all_reduce\(float32\[3\], SUM\), but t1 called no"
    with pytest.raises(shoal.UsageError, match=message):
        run_workers(3, worker)


@pytest.mark.parametrize("in_step", [True, False])
def test_collectives_of_different_sizes_are_named(in_step):
    def worker(world):
        model, fleet = start(world)
        with fleet:
            for x in fleet.steps(X, local_batch=2, max_steps=1):
                fleet.backward(model(x).mean())
                if not in_step:
                    fleet.step()
                dist.all_reduce(torch.ones(100 + dist.get_rank()))

    with pytest.raises(shoal.UsageError, match=r"\[100\], SUM\), but t1 called .*\[101\]"):
        run_workers(2, worker)


def test_a_size_that_was_stored_at_start_up_is_reported(caplog):
    size = dist.get_world_size()

    def worker(world):
        _, fleet = start(world)
        with fleet:
            for x in fleet.steps(X, local_batch=2, max_steps=1):
                dist.all_gather([torch.empty_like(x) for _ in range(size)], x)

    with caplog.at_level(logging.WARNING), pytest.raises(shoal.UsageError, match="room for 1 work"):
        run_workers(2, worker)
    assert "size is now 2, but the script read 1 before training, at " + __file__ in caplog.text
    assert {text.count(__file__) for text in caplog.messages if "size is now" in text} == {1}


def test_ddp_becomes_a_plain_wrapper_until_the_group_is_destroyed():
    model = make_model()
    wrapped = DistributedDataParallel(model, device_ids=None, find_unused_parameters=True)
    with wrapped.no_sync():
        assert torch.equal(copy.deepcopy(wrapped).eval()(X), model(X))
    assert isinstance(wrapped, DistributedDataParallel) and wrapped.module is model
    dist.destroy_process_group()
    with pytest.raises(ValueError, match="has not been initialized"):
        DistributedDataParallel(model)
    shoal.init_process_group()


def test_point_to_point_messages_are_refused():
    with pytest.raises(shoal.UsageError, match="Cannot send or receive"):
        dist.isend(X, 1)


def test_fleet_gather_works_inside_a_step():
    def worker(world):
        model, fleet = start(world)
        with fleet:
            for x in fleet.steps(X, local_batch=2, max_steps=1, shuffle=False):
                seen = torch.cat(fleet.gather(x)), fleet.all_reduce(len(x))
                fleet.backward(model(x).mean())
                fleet.step()
        return seen

    for gathered, count in run_workers(2, worker):
        assert torch.equal(gathered, X[:4]) and count == 4


def test_a_sharded_model_is_refused():
    model = make_model()
    fully_shard(model, mesh=init_device_mesh("cpu", (1,)))
    with pytest.raises(shoal.UsageError, match="sharded with FSDP"):
        start(None, model)


def test_the_group_can_be_created_while_a_sharded_model_exists():
    model = make_model()
    fully_shard(model, mesh=init_device_mesh("cpu", (1,)))
    dist.destroy_process_group()
    shoal.init_process_group()
    assert dist.get_world_size() == 1 and dist.group.WORLD._device_types == [torch.device("cpu")]


def list_ddp_batches(samples, ranks):
    """Return each step's batches of two indices, by rank."""
    samplers = [DistributedSampler(range(samples), ranks, rank) for rank in range(ranks)]
    return [*map(list, zip(*(BatchSampler(s, 2, drop_last=False) for s in samplers), strict=True))]


def record_batches(world, samples, num_workers=0, batch_sampler=BatchSampler, seen=None, **options):
    model, fleet = start(world, **options)
    data = range(samples)
    sampler = DistributedSampler(data, 3, world.number % 3)
    batches = batch_sampler(sampler, 2, drop_last=False)
    loader = DataLoader(data, batch_sampler=batches, num_workers=num_workers)
    seen = [] if seen is None else seen
    with fleet:
        for _ in fleet.epochs(1):
            for batch in fleet.batches(loader):
                seen.append(batch.tolist())
                fleet.backward(model(X[batch]).mean())
                fleet.step()
    return seen


def test_each_rank_gets_the_batches_that_its_distributed_sampler_gives_it():
    """The last step is short."""
    results = run_workers(3, lambda world: record_batches(world, 21))
    assert [*map(list, zip(*results, strict=True))] == list_ddp_batches(21, 3)


def test_a_constant_global_batch_keeps_those_batches_on_one_worker():
    (seen,) = run_workers(1, lambda world: record_batches(world, 18, batch_policy="constant:6"))
    assert seen == [batch for step in list_ddp_batches(18, 3) for batch in step]


@pytest.mark.parametrize("num_workers", [0, 1])
def test_a_resize_deals_each_sample_once_despite_prefetching(num_workers):
    script = ThreadScript(joins={2: 2})
    results = run_workers(3, lambda world: record_batches(world, 23, num_workers), script)
    assert all(results)
    assert sorted(i for seen in results for batch in seen for i in batch) == [*range(23)]


@pytest.mark.parametrize("ranks", [1, 2])
def test_the_length_of_a_distributed_samplers_batches_stays_the_loaders(ranks):
    def worker(world):
        model, fleet = start(world)
        loader = DataLoader(X, 2, sampler=DistributedSampler(X, ranks, world.number % ranks))
        lengths = []
        with fleet:
            for _ in fleet.epochs(2):
                lengths.append(len(batches := fleet.batches(loader)))
                for x in batches:
                    fleet.backward(model(x).mean())
                    fleet.step()
        return lengths, fleet.workers

    results = survivors(run_workers(2, worker, ThreadScript(kills={0: 2})))
    assert results == [([12 // ranks] * 2, 1)]


class SplitMomentum(torch.optim.SGD):
    """Gives each parameter to one rank, as distributed Muon does. ``halves`` splits each in two."""

    halves = False

    @torch.no_grad()
    def step(self):
        rank, size = dist.get_rank(), dist.get_world_size()
        for i, p in enumerate(self.param_groups[0]["params"]):
            if self.halves:
                self.state[p]["half"] = p.grad.chunk(2)[rank].clone()
            elif i % size == rank:
                momentum = self.state[p].setdefault("momentum", torch.zeros_like(p))
                p -= 0.1 * momentum.mul_(0.9).add_(p.grad)
            dist.broadcast(p, i % size)


def train_split(world, halves=False):
    model = make_model()
    optimizer = SplitMomentum(model.parameters())
    optimizer.halves = halves
    with shoal.init(model, optimizer, world=world, batch_policy="constant:8") as fleet:
        for x in fleet.steps(X, local_batch=4, shuffle=False, max_steps=5):
            fleet.backward(model(x).square().mean())
            fleet.step()
    return model.state_dict()


@pytest.mark.parametrize("script", ["steady", "kill of the primary", "leave", "join"])
def test_optimizer_state_that_is_split_by_rank_follows_a_resize(script):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for x in (X.split(8) * 2)[:5]:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    for result in survivors(run_workers(3, train_split, SCRIPTS[script])):
        torch.testing.assert_close(result, model.state_dict())


def test_optimizer_state_that_is_split_within_a_parameter_is_refused():
    with pytest.raises(shoal.UsageError, match="different state for parameter 0 on each rank"):
        run_workers(2, lambda world: train_split(world, halves=True))


class RareBroadcast(torch.optim.SGD):
    """Rank 0 alone sums the gradients, and applies the sum in every second step."""

    @torch.no_grad()
    def step(self):
        group = self.param_groups[0]
        group["is_due"] = not group.get("is_due")
        for p in group["params"]:
            if dist.get_rank() == 0:
                total = self.state[p].setdefault("total", torch.zeros_like(p)).add_(p.grad)
                p -= 0.1 * total * group["is_due"]
            if group["is_due"]:
                dist.broadcast(p, 0)


def test_split_optimizer_state_is_shared_in_steps_without_a_collective():
    def worker(world):
        model = make_model()
        optimizer = RareBroadcast(model.parameters())
        with shoal.init(model, optimizer, world=world, batch_policy="constant:8") as fleet:
            for x in fleet.steps(X, local_batch=4, shuffle=False, max_steps=5):
                fleet.backward(model(x).square().mean())
                fleet.step()
        return model.state_dict()

    (result,) = survivors(run_workers(2, worker, ThreadScript(kills={0: 2})))
    torch.testing.assert_close(result, worker(None))


def test_running_statistics_are_rank_zeros_where_the_batches_are_those_of_ddp():
    def worker(world):
        model, fleet = start(world, nn.BatchNorm1d(4).double())
        loader = DataLoader(X, 4, sampler=DistributedSampler(X, 2, 0, shuffle=False))
        with fleet:
            for x in fleet.batches(loader):
                model(x).mean().backward()
        return model.running_var

    expected = nn.BatchNorm1d(4).double()
    for x in X[::2].split(4):
        expected(x)
    torch.testing.assert_close(run_workers(2, worker), [expected.running_var] * 2)


def train_in_passes(form, model, optimizer, batches):
    """Each form has more than one backward pass per batch, or none in some batches."""

    def backward(x):
        model(x).square().mean().backward()

    window = []
    for i, x in enumerate(batches):
        optimizer.zero_grad()
        if form == "closure":
            optimizer.step(lambda x=x: backward(x))
            continue
        window.append(x)
        if form == "window" and i % 2 == 0:
            continue
        backward(window[0])
        if form == "two updates":
            optimizer.step()
        backward(window[-1] if form == "window" else 2 * x)
        optimizer.step()
        window.clear()


@pytest.mark.parametrize("form", ["two passes", "two updates", "closure", "window"])
@pytest.mark.parametrize(
    "script",
    [ThreadScript(kills={0: 2}, joins={2: 4}), ThreadScript(failures={2: [0], 6: [0, 1]})],
    ids=["kill and join", "failures"],
)
def test_a_plain_loop_may_have_several_backward_passes(form, script):
    def build():
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        return model, optimizer

    def worker(world):
        model, optimizer = build()
        with shoal.init(model, optimizer, world=world, scaling=shoal.scaling.Unscaled()) as fleet:
            fleet._session.steps.on_commit.append(
                lambda step: steps.update({step.plan.start: step.plan.stop - step.plan.start})
            )
            for _ in fleet.epochs(3):
                local_batch = 4 if form == "window" else 2
                batches = fleet.batches(DataLoader(X, 2), local_batch=local_batch)
                train_in_passes(form, model, optimizer, batches)
        return model.state_dict()

    steps = {}
    results = survivors(run_workers(2, worker, script))
    expected = build()
    for start, size in sorted(steps.items()):
        step = X[start % 24 : start % 24 + size]
        train_in_passes(form, *expected, step.chunk(2) if form == "window" else [step])
    assert sum(steps.values()) == 72
    for result in results:
        torch.testing.assert_close(result, expected[0].state_dict())


class OwnBatchSampler(BatchSampler):
    def __iter__(self):
        yield from super().__iter__()


def test_a_batch_sampler_around_a_distributed_sampler_gives_each_rank_its_own_batches(caplog):
    def make_batches(rank):
        return OwnBatchSampler(DistributedSampler(X, 2, rank), 4, drop_last=False)

    def work(world):
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        fleet = shoal.init(model, optimizer, world=world)
        fleet.ignore_state("seen")
        loader = DataLoader(range(len(X)), batch_sampler=make_batches(world.number))
        seen = []
        for _ in fleet.epochs(1):
            for number, indices in enumerate(fleet.batches(loader), start=1):
                seen.append(indices.tolist())
                model(X[indices]).mean().backward()
                if number % 2 == 0:
                    optimizer.step()
                    optimizer.zero_grad()
        return seen

    expected = [list(make_batches(rank)) for rank in range(2)]
    assert run_workers(2, work) == expected
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("num_workers", [0, 1])
@pytest.mark.parametrize("change", ["joins", "leaves"])
@pytest.mark.ci_cases("joins-0", "leaves-0")
def test_a_resize_deals_each_of_ddps_batches_once(change, num_workers):
    seen = []

    def work(world):
        record_batches(world, 23, num_workers, OwnBatchSampler, seen)

    run_workers(3, work, ThreadScript(**{change: {2: 2}}))
    padded = [index for step in list_ddp_batches(23, 3) for batch in step for index in batch]
    assert sorted(index for batch in seen for index in batch) == sorted(padded)
