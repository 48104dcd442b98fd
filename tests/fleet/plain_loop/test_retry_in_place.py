"""At a fixed size, a plain loop does not see a failed step. The oracle is the undisturbed run."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

import shoal
from shoal.sync import AllReduce
from tests.support.threads import ThreadScript, run_workers

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Exception ignored .* <generator object Fleet"),
]

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def default_group():
    shoal.init_process_group()
    yield
    dist.destroy_process_group()


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.head = nn.Linear(300, 1)  # In the last bucket, a gradient may arrive in parts.
        self.embedding = nn.Embedding(2, 4, sparse=True)
        self.layers = nn.Sequential(nn.Linear(4, 300), nn.BatchNorm1d(300), nn.Dropout(0.2))
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x):
        self.calls += 1
        hidden = self.layers(x + self.embedding((x[:, 0] > 0).long()))
        output = checkpoint(self.head, hidden, use_reentrant=True)
        return output + checkpoint(self.head, 2 * hidden, use_reentrant=True)


def train(world, **options):
    """Return the state, and the rows that the script has logged itself."""
    world.min_workers = 2
    torch.manual_seed(0)
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    sync = AllReduce(bucket_bytes=4096)
    rows = []
    with shoal.init(model, optimizer, world=world, sync=sync, **options) as fleet:
        seen = fleet.register("seen", 0)
        for _ in fleet.epochs(2):
            for i, x in enumerate(fleet.batches(DataLoader(X, 3))):
                seen.value += 1
                optimizer.param_groups[0]["lr"] *= 0.9
                loss = model(x).square().mean() / seen.value
                loss.backward()
                if i % 2:
                    optimizer.step()
                    optimizer.zero_grad()
                    dist.all_reduce(loss := loss.detach())
                rows.append(loss.item())
    return (model.state_dict(), seen.value, optimizer.param_groups[0]["lr"]), rows


@pytest.mark.parametrize("options", [{}, {"deterministic": True}], ids=str)
@pytest.mark.parametrize("failing", [[0], [1], [3, 4], [4, 5, 6]], ids=str)
@pytest.mark.release_check
def test_the_loop_body_runs_once_per_step(failing, options):
    script = ThreadScript(failures={exchange: [0, 1] for exchange in failing})
    expected = run_workers(2, lambda world: train(world, **options))
    results = run_workers(2, lambda world: train(world, **options), script)
    torch.testing.assert_close(results, expected, rtol=0, atol=0)


@pytest.mark.parametrize("exchange", [0, 1, 3, 4, 10])
@pytest.mark.release_check
def test_a_worker_that_alone_sees_the_failure_takes_the_peers_step(exchange):
    expected = run_workers(2, train)[0][0]
    for state, _ in run_workers(2, train, ThreadScript(failures={exchange: [1]})):
        torch.testing.assert_close(state, expected)


def test_without_a_replacement_the_step_is_undone_and_a_note_names_the_sum(caveats):
    (_, seen, rate), rows = run_workers(2, train, ThreadScript(kills={0: 1}))[1]
    steps = 1 + 6 + 8  # The survivor trains the rest of the first epoch, and the second.
    assert (seen, rate, len(rows)) == (steps, pytest.approx(0.01 * 0.9**steps), steps + 1)
    (note,) = [line for line in caveats.getvalue().splitlines() if "gets an extra row" in line]
    assert f"{__file__}:" in note
