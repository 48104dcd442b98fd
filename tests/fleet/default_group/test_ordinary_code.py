"""Constructs of DDP scripts that assume fixed ranks. Plain PyTorch on the joined batch is the oracle."""

import copy
import io

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import shoal
from tests.fleet.default_group.launching import launch
from tests.support.threads import ThreadScript, run_workers

X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def default_group():
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


class Doubling(DistributedDataParallel):
    def __init__(self, module, factor, **options):
        super().__init__(module=module, **options)
        self.factor = factor

    def forward(self, x):
        assert self.device_ids is None
        return self.factor * super().forward(x)


def build():
    model = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 1))
    for parameter in model.parameters():
        nn.init.constant_(parameter, 0.1)
    return model


def train(batches, model, optimizer, wrap_step=lambda step: step):
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)

    @wrap_step
    def step(x):
        (model(x) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    for x in batches:
        step(x)
        scheduler.step()
    return [parameter.detach() for parameter in model.parameters()]


def train_on_two(model, optimizer, world, **options):
    with shoal.init(model, optimizer, world=world, batch_policy="constant:4") as fleet:
        batches = fleet.steps(X, local_batch=2, shuffle=False, max_steps=8)
        return train(batches, model, optimizer, **options)


def test_a_subclass_of_ddp_keeps_its_methods(default_group):
    def worker(world):
        model = Doubling(build(), factor=2.0)
        return train_on_two(model, torch.optim.SGD(model.parameters(), 0.1), world)

    plain = build()
    plain.register_forward_hook(lambda _module, _inputs, output: 2 * output)
    expected = train(X.split(4), plain, torch.optim.SGD(plain.parameters(), 0.1))
    torch.testing.assert_close(run_workers(2, worker), [expected] * 2)

    wrapper = Doubling(build(), factor=3.0)
    torch.save(wrapper, file := io.BytesIO())
    for other in (
        copy.deepcopy(wrapper),
        torch.load(io.BytesIO(file.getvalue()), weights_only=False),
    ):
        assert isinstance(other, Doubling) and torch.equal(other(X), wrapper(X))


@pytest.mark.filterwarnings("ignore:.torch.jit")
def test_a_zero_redundancy_optimizer_equals_adam_through_a_join(default_group):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    def worker(world):
        model = build()
        optimizer = ZeroRedundancyOptimizer(model[0].parameters(), torch.optim.Adam, lr=0.1)
        optimizer.add_param_group({"params": list(model[1].parameters())})
        weights = train_on_two(model, optimizer, world)
        optimizer.consolidate_state_dict()
        return weights, optimizer.state_dict()["state"]

    plain = build()
    adam = torch.optim.Adam(plain.parameters(), 0.1)
    expected = train(X.split(4), plain, adam), adam.state_dict()["state"]
    results = run_workers(3, worker, ThreadScript(kills={0: 3}, joins={2: 3}))
    torch.testing.assert_close(results[2], expected)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # from Dynamo, at any graph break
@pytest.mark.release_check
def test_a_compiled_step_function_is_averaged():
    def worker(world):
        model = build()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        return train_on_two(model, optimizer, world, wrap_step=torch.compile(backend="eager"))

    plain = build()
    expected = train(X.split(4), plain, torch.optim.SGD(plain.parameters(), 0.1))
    torch.testing.assert_close(run_workers(2, worker), [expected] * 2)


GROUPS = """
import os, shutil, tempfile, pytest, torch, shoal, torch.distributed as dist
from torch.distributed.optim import ZeroRedundancyOptimizer
shoal.init_process_group()
rank = dist.get_rank()
everyone = dist.new_group(backend="gloo")
everyone.monitored_barrier()
value = torch.tensor(rank + 1.0)
dist.broadcast(value, 2, group=everyone)
assert value == 3 and dist.get_rank(everyone) == rank
dist.destroy_process_group(everyone)
alone = [dist.new_group([each]) for each in range(3)][rank]
dist.all_reduce(value, group=alone)
assert value == 3 and dist.get_process_group_ranks(alone) == [rank]
pair = dist.new_group([1, 2])
assert (dist.get_rank(pair), dist.get_world_size(pair)) == ((rank - 1, 2) if rank else (-1, -1))
if rank:
    with pytest.raises(shoal.UsageError, match=r"only the ranks .1, 2."):
        dist.barrier(pair)

# A replacement gets the name of a directory that is gone.
name = [tempfile.mkdtemp(dir=os.environ["SHOAL_RUN_DIR"]) if rank == 0 else None]
dist.broadcast_object_list(name)
open(f"{name[0]}/{rank}", "w").close()
dist.barrier()
if rank == 0:
    shutil.rmtree(name[0])

def train(model, optimizer, batches):
    for step, x in batches:
        if (step, os.environ["SHOAL_WORKER"]) == (3, "w1"):
            os.kill(os.getpid(), 9)
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.weight

data = torch.randn(36, 4, generator=torch.Generator().manual_seed(0))
models = [(torch.manual_seed(0), torch.nn.Linear(4, 1))[1] for _ in range(2)]
optimizer = ZeroRedundancyOptimizer(models[0].parameters(), torch.optim.Adam, lr=0.1)
with shoal.init(models[0], optimizer) as fleet:
    batches = fleet.steps(data, local_batch=2, shuffle=False, max_steps=6)
    weight = train(models[0], optimizer, ((fleet.step_count, x) for x in batches))
adam = torch.optim.Adam(models[1].parameters(), 0.1)
torch.testing.assert_close(weight, train(models[1], adam, ((0, x) for x in data.split(6))))
"""


@pytest.mark.processes
@pytest.mark.timeout(300)
def test_subgroups_and_a_setup_that_a_replacement_cannot_repeat(tmp_path):
    (tmp_path / "train.py").write_text(GROUPS)
    code, log = launch(tmp_path, "--workers", "3:3", tmp_path / "train.py")
    assert code == 0, log
    assert "all start again from it" in log and "Resumed from step 3" in log, log


RAISES_IN_VALIDATION = """
import os, torch, shoal, torch.distributed as dist
shoal.init_process_group()
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=1.0))
for epoch in fleet.epochs(2):
    for x in fleet.batches(torch.ones(4, 1), local_batch=1):
        fleet.backward(-model(x).mean())
        fleet.step()
    model.weight.data += 100  # as if an average were swapped in
    if os.environ["SHOAL_WORKER"] == "w0":
        os.kill(os.getpid(), 9)
    dist.barrier()
    assert os.environ["SHOAL_WORKER"] != "w1"
    model.weight.data -= 100
assert model.weight.item() == 4
"""


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.release_check
def test_a_survivor_that_raises_in_a_validation_writes_no_checkpoint_of_it(tmp_path):
    (tmp_path / "train.py").write_text(RAISES_IN_VALIDATION)
    code, log = launch(tmp_path, "--workers", "2:2", tmp_path / "train.py")
    assert code == 0, log
