"""Vectorized training against the eager trainer."""

import numpy as np
import pytest
import torch
from torch import nn

from shoal.errors import UsageError
from shoal.papers.simulation.faults import FaultInjector, WorkerFault
from shoal.papers.simulation.training import (
    EagerTrainer,
    OptimizerConfig,
    ReplicaStack,
    VectorizedTrainer,
    WorkerSteps,
)
from shoal.study.workloads.workload import Workload, cross_entropy

WORKERS, BATCH = 7, 4
# A shorter row is first, middle and last in a chunk of three.
STEPS = (5, 6, 6, 6, 2, 7, 6)


class Normed(nn.Module):
    """A model that needs vmap and has running statistics."""

    def __init__(self):
        super().__init__()
        # a bias would get only rounding noise as its gradient
        self.inner = nn.Linear(9, 6, bias=False)
        self.norm = nn.BatchNorm1d(6)
        self.outer = nn.Linear(6, 3)

    def forward(self, x):
        return self.outer(torch.tanh(self.norm(self.inner(x.flatten(1)))) + 1)


MODELS = {
    "layers": lambda: nn.Sequential(nn.Flatten(), nn.Linear(9, 8), nn.ReLU(), nn.Linear(8, 3)),
    "images": lambda: nn.Sequential(nn.Conv2d(1, 2, 2), nn.ReLU(), nn.Flatten(), nn.Linear(8, 3)),
    "vmap": Normed,
}


def workload(name):
    draw = torch.Generator().manual_seed(0)
    x = torch.randn(50, 1, 3, 3, generator=draw)
    y = torch.randint(0, 3, (50,), generator=draw)
    return Workload(
        name=name,
        model=MODELS[name],
        loss=cross_entropy,
        train=(x, y),
        val=(x, y),
        allow_batch_norm=True,
    )


def trained(name, optimizer, mode, *, faults=None, rounds=2):
    task = workload(name)
    stack = ReplicaStack(task.build(0), optimizer, WORKERS)
    for row in range(WORKERS):
        stack.load_model(row, task.build(row))
    if mode == "loop":
        training = EagerTrainer(stack, task, optimizer)
    else:
        training = VectorizedTrainer(stack, task, optimizer, local_batch=BATCH, together=3)
    rng = np.random.default_rng(0)
    losses = {}
    for number in range(rounds):
        work = [
            WorkerSteps(
                row=row,
                samples=rng.integers(0, 50, (steps, BATCH)),
                lr=np.full(steps, optimizer.lr * (1 + row / 10)),
                first=number * steps,
                faults=FaultInjector(worker=row, listed=(faults or {}).get(row, ())),
            )
            for row, steps in enumerate(STEPS)
        ]
        losses = training.advance(work)
    return stack, losses, training.name


def difference(ours, theirs):
    """The largest relative difference of any row."""
    ours, theirs = ours.reshape(WORKERS, -1), theirs.reshape(WORKERS, -1)
    return float(((ours - theirs).norm(dim=1) / theirs.norm(dim=1).clamp(min=1e-12)).max())


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("kind", ["sgd", "heavy_ball", "nesterov", "adamw"])
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_vectorized_matches_eager(name, kind):
    optimizer = OptimizerConfig(kind=kind, lr=0.05, weight_decay=0.01)
    plain, plain_losses, _ = trained(name, optimizer, "loop")
    ours, losses, engine = trained(name, optimizer, "vectorised")
    assert engine == ("vmap" if name == "vmap" else "layers")
    # AdamW amplifies rounding errors in gradients near zero.
    tolerance = 1e-4 if kind == "adamw" else 1e-5
    assert difference(ours.parameters, plain.parameters) < tolerance
    for slot, rows in plain.slots.items():
        assert difference(ours.slots[slot], rows) < tolerance
    for buffer, rows in plain.buffers.items():
        assert difference(ours.buffers[buffer].double(), rows.double()) < tolerance
    assert ours.steps == plain.steps == [2 * steps for steps in STEPS]
    for row, steps in enumerate(STEPS):
        assert losses[row].shape == (steps,)
        np.testing.assert_allclose(losses[row], plain_losses[row], rtol=1e-4)


FAULTS = {
    0: (WorkerFault(kind="flip"),),
    2: (WorkerFault(kind="noise", scale=0.3, from_step=3),),
    4: (WorkerFault(kind="nan", from_step=3),),
    5: (WorkerFault(kind="flip", from_step=2), WorkerFault(kind="lie", scale=0.0)),
}


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.fast_cases(1)
@pytest.mark.ci_cases()
def test_faults_match_in_both_trainers(name):
    optimizer = OptimizerConfig(kind="heavy_ball", lr=0.05)
    plain, _, _ = trained(name, optimizer, "loop", faults=FAULTS)
    ours, _, _ = trained(name, optimizer, "vectorised", faults=FAULTS)
    well, _, _ = trained(name, optimizer, "loop")
    assert torch.equal(ours.parameters.isnan(), plain.parameters.isnan())
    assert difference(ours.parameters.nan_to_num(), plain.parameters.nan_to_num()) < 1e-5
    same = [torch.equal(plain.parameters[row], well.parameters[row]) for row in range(WORKERS)]
    assert same == [row not in FAULTS for row in range(WORKERS)]
    assert bool(plain.parameters[4].isnan().all())


def test_eager_trainer_is_identical_to_plain_pytorch():
    optimizer = OptimizerConfig(kind="nesterov", lr=0.05, weight_decay=0.01)
    task = workload("layers")
    stack = ReplicaStack(task.build(0), optimizer, 2)
    stack.load_model(0, task.build(0))
    stack.load_model(1, task.build(1))
    rng = np.random.default_rng(0)
    samples = rng.integers(0, 50, (6, BATCH))
    EagerTrainer(stack, task, optimizer).advance(
        [WorkerSteps(row=1, samples=samples, lr=np.full(6, 0.05))]
    )
    model = task.build(1)
    plain = torch.optim.SGD(
        model.parameters(), lr=0.05, momentum=0.9, weight_decay=0.01, nesterov=True, fused=True
    )
    x, y = task.split("train")
    for rows in torch.from_numpy(samples):
        plain.zero_grad()
        cross_entropy(model(x[rows]), y[rows]).mean().backward()
        plain.step()
    weights = stack.weights(1)
    for parameter_name, parameter in model.named_parameters():
        assert torch.equal(weights[parameter_name], parameter)
    assert torch.equal(stack.weights(0)["1.weight"], task.build(0)[1].weight)


def test_rows_have_no_padding():
    stack = ReplicaStack(workload("layers").build(0), OptimizerConfig(kind="sgd"), 3)
    assert stack.parameters.shape == (3, 9 * 8 + 8 + 8 * 3 + 3)


def test_reorder_moves_all_row_state():
    optimizer = OptimizerConfig(kind="adamw", lr=0.01)
    stack, _, _ = trained("vmap", optimizer, "loop")
    before = [{k: v.clone() for k, v in stack.weights(row).items()} for row in range(WORKERS)]
    steps = list(stack.steps)
    stack.reorder([6, 0, 3])
    for row, was in enumerate([6, 0, 3]):
        assert all(torch.equal(v, before[was][k]) for k, v in stack.weights(row).items())
        assert stack.steps[row] == steps[was]


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: OptimizerConfig(kind="lars"), "'lars'"),
        (lambda: OptimizerConfig(momentum=1.0), "momentum.*1"),
        (lambda: WorkerFault(kind="sleep"), "'sleep'"),
        (lambda: WorkerFault(kind="noise", scale=-1.0), "scale.*-1"),
        (lambda: WorkerFault(kind="flip", from_step=-1), "from_step.*-1"),
    ],
)
def test_invalid_settings_are_rejected(make, message):
    with pytest.raises(UsageError, match=message):
        make()
