"""With ``broadcast_buffers=False``, each rank's buffers follow its own batches, as in plain PyTorch."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import shoal
from tests.printed import list_warnings
from tests.support.threads import ThreadScript, run_workers

BATCHES = torch.randn(6, 2, 4, 3, generator=torch.Generator().manual_seed(0))


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(3)
        self.register_buffer("small", torch.zeros(()))
        self.register_buffer("large", torch.zeros(2**13))

    def forward(self, x):
        self.small += x.sum()
        self.large += x.mean()
        return self.norm(x).square().mean()


@pytest.fixture(autouse=True)
def default_group():
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


def train(world, steps=6, argument="broadcast_buffers", **options):
    world.min_workers = 2
    model = Model()
    wrapper = DistributedDataParallel(model, **{argument: False})
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with shoal.init(wrapper, optimizer, world=world, **options) as fleet:
        average = fleet.register("average", nn.BatchNorm1d(3))
        for step in fleet.updates(steps):
            wrapper(BATCHES[step, fleet.rank]).backward()
            optimizer.step()
            optimizer.zero_grad()
            average.running_mean.lerp_(model.norm.running_mean, 0.1)
        return fleet.rank, [*model.buffers(), average.running_mean]


def check(results):
    assert sorted(rank for rank, _ in results) == [0, 1]
    for rank, buffers in results:
        plain = Model()
        average = torch.zeros(3)
        for batch in BATCHES[:, rank]:
            plain(batch)
            average.lerp_(plain.norm.running_mean, 0.1)
        torch.testing.assert_close(buffers, [*plain.buffers(), average])


@pytest.mark.parametrize("killed", [0, 1])
@pytest.mark.fast_cases(1)
def test_a_replacement_gets_its_ranks_buffers(killed, caplog):
    results = run_workers(3, train, ThreadScript(kills={killed: 3}, joins={2: 4}))
    check([results[1 - killed], results[2]])
    assert list_warnings(caplog) == []


def test_a_resume_gives_each_rank_its_buffers(tmp_path):
    run_workers(2, lambda world: train(world, 3, "forward_sync_buffers", run_dir=tmp_path))
    check(run_workers(2, lambda world: train(world, run_dir=tmp_path, resume=True)))
