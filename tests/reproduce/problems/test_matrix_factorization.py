"""Known results on low-rank matrices (E3)."""

from __future__ import annotations

import pytest
import torch

from shoal.papers.reproduce.leader.landscapes import (
    MatrixFactorization,
    elastic_floor,
)
from shoal.sync import EASGD, Independent, Leader
from shoal.sync.descent import descend

LR, PENALTY = 5e-4, 0.2
PULL = LR * PENALTY


def test_gradients_match_the_losses() -> None:
    task = MatrixFactorization.random(size=7, rank=3)
    x = torch.randn(4, 21, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    x.requires_grad_()
    factor = x.reshape(-1, 7, 3)
    goal = task.factor @ task.factor.mT
    losses = (factor @ factor.mT - goal).square().sum(dim=(1, 2)) / 4
    torch.testing.assert_close(task.losses(x.detach()), losses.detach())
    (expected,) = torch.autograd.grad(losses.sum(), x)
    torch.testing.assert_close(task.gradients(x.detach()), expected, rtol=1e-9, atol=1e-10)


def test_small_losses_avoid_cancellation() -> None:
    task = MatrixFactorization.random(size=200, rank=2)
    off = 1e-9 * torch.ones(1, 400, dtype=torch.float64)
    x = task.factor.reshape(1, -1) + off
    # F of a small step d is |d U^T + U d^T|^2 / 4 up to terms of third order.
    step = off.reshape(200, 2)
    change = step @ task.factor.mT
    expected = (change + change.mT).square().sum().item() / 4
    assert task.losses(x).item() == pytest.approx(expected, rel=1e-3)


def ends(rank: int, seed: int) -> dict[str, float]:
    """The lowest loss of 8 workers at iteration 49."""
    task = MatrixFactorization.random(rank=rank, seed=seed)
    starts = task.starts(8, seed=seed)
    assert task.losses(starts).tolist() == pytest.approx([5e5 * rank] * 8, rel=0.25)
    rules = {
        "leader": Leader(sync_every=1, global_sync_every=1, pull=PULL),
        "elastic": EASGD(sync_every=1, alpha=PULL, beta=8 * PULL, synchronous=True),
        "independent": Independent(),
    }
    return {
        name: descend(rule, task, starts, lr=LR, steps=49).best[-1] for name, rule in rules.items()
    }


@pytest.mark.parametrize("rank", [1, 10])
@pytest.mark.slow
@pytest.mark.release_check
def test_averaging_leaves_a_floor_and_the_leader_none(rank: int) -> None:
    found = [ends(rank, seed) for seed in range(3)]
    floor = sum(run["elastic"] for run in found) / len(found)
    assert 0.0115 * rank <= floor <= 0.0127 * rank
    assert elastic_floor(rank) == pytest.approx(0.0125 * rank)
    for run in found:
        assert run["leader"] < 1e-10
        # Independent workers do equally well.
        assert run["independent"] == pytest.approx(run["leader"], rel=0.1)


@pytest.mark.release_check
@pytest.mark.parametrize(("rank", "bound"), [(50, 5e-6), (100, 2e-2)])
def test_higher_ranks(rank: int, bound: float) -> None:
    found = ends(rank, seed=0)
    assert 0.0115 * rank <= found["elastic"] <= 0.0127 * rank
    assert found["leader"] < bound
