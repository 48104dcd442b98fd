"""A training function that takes a loader and an optimizer, compared with plain PyTorch."""

import copy
import pickle

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

import shoal
from shoal.sync import Leader
from tests.support.threads import ThreadScript, run_workers
from tests.survivors import survivors

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
SCRIPTS = {
    "steady": ThreadScript(),
    "kill of the primary": ThreadScript(kills={0: 2}),
    "leave": ThreadScript(leaves={1: 1}),
    "kill and join": ThreadScript(kills={0: 2}, joins={2: 3}),
    "one worker sees a failure": ThreadScript(failures={1: [1]}),
}


def build():
    torch.manual_seed(0)
    model = nn.Linear(4, 1).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    return model, optimizer, scheduler, AveragedModel(model)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")
@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.ci_cases("kill and join")
def test_code_after_an_unchecked_step_takes_effect_once(script):
    def after_step(model, scheduler, average, index):
        scheduler.step()
        model.weight.data.mul_(0.99)
        if index % 3 != 1:
            average.update_parameters(model)

    def worker(world):
        model, optimizer, scheduler, average = build()
        with shoal.init(model, optimizer, world=world, batch_policy="constant:4") as fleet:
            fleet.register("average", average)
            optimizer = fleet.optimizer
            for _ in fleet.epochs(2):
                # One batch per step, so that the index does not depend on the workers.
                loader = fleet.batches(DataLoader(X, batch_size=4))
                for x in loader:
                    optimizer.zero_grad()
                    optimizer.backward(model(x).square().mean())
                    optimizer.step()
                    after_step(model, scheduler, average, loader.index)
        return model.state_dict(), average.state_dict()

    model, optimizer, scheduler, average = build()
    for _ in range(2):
        for index, x in enumerate(X.split(4)):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            after_step(model, scheduler, average, index)
    results = survivors(run_workers(3, worker, SCRIPTS[script]), SCRIPTS[script])
    for result in results:
        torch.testing.assert_close(result, (model.state_dict(), average.state_dict()))


class CenteredLoss(nn.Module):
    """Updates its buffers in the forward pass, by assignment and in place."""

    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros((), dtype=torch.float64))
        self.norm = nn.BatchNorm1d(1, affine=False).double()

    def forward(self, output):
        loss = (output - self.center).square().mean()
        self.center = 0.5 * self.center + 1
        self.norm(X[:, :1])
        return loss


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet")
@pytest.mark.parametrize("script", [*SCRIPTS.values(), ThreadScript(kills={1: 2})])
@pytest.mark.ci_cases("script2")
def test_an_aborted_forward_pass_leaves_a_registered_module_unchanged(script):
    def worker(world):
        model, optimizer, _, _ = build()
        criterion = CenteredLoss()
        with shoal.init(model, optimizer, world=world, batch_policy="constant:4") as fleet:
            fleet.register("criterion", criterion)
            for _ in fleet.epochs(2):
                for x in fleet.batches(DataLoader(X, batch_size=4)):
                    fleet.optimizer.backward(criterion(model(x)))
                    fleet.optimizer.step()
        return model.state_dict(), criterion.state_dict()

    model, optimizer, _, _ = build()
    criterion = CenteredLoss()
    for x in 2 * X.split(4):
        optimizer.zero_grad()
        criterion(model(x)).backward()
        optimizer.step()
    results = survivors(run_workers(3, worker, script), script)
    for result in results:
        torch.testing.assert_close(result, (model.state_dict(), criterion.state_dict()))


@pytest.mark.slow
@pytest.mark.parametrize("sync", [None, Leader(sync_every=2, pull=0.1)])
def test_the_index_counts_micro_batches_as_enumerate_does(sync):
    def worker(world=None):
        model, optimizer, *_ = build()
        indices = []
        with shoal.init(model, optimizer, world=world, sync=sync) as fleet:
            for _ in fleet.epochs(2):
                for x in (loader := fleet.batches(X[:20], local_batch=4, micro_batch=2)):
                    fleet.optimizer.backward(model(x).mean())
                    fleet.optimizer.step()
                    indices.append(loader.index)
        return indices

    assert worker() == [*range(10)] * 2
    if sync is None:
        assert run_workers(2, worker) == [[*range(5)] * 2] * 2


def test_other_attributes_are_those_of_the_loader_and_the_optimizer():
    model, optimizer, *_ = build()
    loader = DataLoader(X, batch_size=4)
    with shoal.init(model, optimizer) as fleet:
        batches = fleet.batches(loader)
        batches.mixup_enabled = fleet.optimizer.is_warm = False
        assert batches.dataset is X and vars(loader)["mixup_enabled"] is False
        assert not hasattr(fleet.batches(X, local_batch=4), "__array__")
        assert fleet.optimizer.param_groups is optimizer.param_groups
        assert vars(optimizer)["is_warm"] is False
        for copied in (copy.deepcopy(fleet.optimizer), pickle.loads(pickle.dumps(fleet.optimizer))):
            assert type(copied) is torch.optim.SGD
        with pytest.raises(shoal.UsageError, match="takes no closure"):
            fleet.optimizer.step(lambda: None)


def test_a_function_builds_a_scheduler_on_the_proxy(tmp_path):
    def train_one_epoch(model, loader, optimizer, epoch, after_step=lambda: None):
        warm_up = (
            None if epoch else torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, total_iters=5)
        )
        for x in loader:
            optimizer.zero_grad()
            getattr(optimizer, "backward", torch.Tensor.backward)(model(x).square().mean())
            optimizer.step()
            if warm_up is not None:
                warm_up.step()
            after_step()

    def train(stop=None, **options):
        model = build()[0]
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if not options:
            for epoch in range(2):
                train_one_epoch(model, DataLoader(X, 4), optimizer, epoch)
            return model.weight
        with shoal.init(model, optimizer, **options) as fleet:
            for epoch in fleet.epochs(2):
                loader = fleet.batches(DataLoader(X, 4))
                interrupt = lambda: fleet.step_count == stop and fleet.stop()  # noqa: E731
                train_one_epoch(model, loader, fleet.optimizer, epoch, interrupt)
        return model.weight

    train(stop=2, run_dir=tmp_path)
    assert torch.equal(train(run_dir=tmp_path, resume=True), train())
