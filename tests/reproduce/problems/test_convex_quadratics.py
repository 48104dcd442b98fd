"""The theorems about leaders on random quadratics, exactly where that is possible (E4, E5, E6)."""

from __future__ import annotations

from math import sqrt

import pytest
import torch
from torch import Tensor

from shoal.papers.reproduce.leader import theorems as quadratics
from shoal.papers.reproduce.leader.theorems import ConvexQuadratic
from shoal.sync import Leader
from shoal.sync.descent import descend


def draw(seed: int) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def test_gradients_minimum_and_constants() -> None:
    task = ConvexQuadratic.random(dimensions=5, condition=20.0)
    x = torch.randn(7, 5, generator=draw(1), dtype=torch.float64, requires_grad=True)
    (expected,) = torch.autograd.grad(task.losses(x).sum(), x)
    torch.testing.assert_close(task.gradients(x.detach()), expected)
    assert task.losses(task.minimum).item() == 0.0
    assert (task.smallest, task.largest) == pytest.approx((1.0, 20.0))
    assert task.condition == pytest.approx(20.0)
    torch.testing.assert_close(
        x.detach() + task.newton(x.detach()), task.minimum.expand(7, 5), rtol=1e-12, atol=1e-12
    )


def test_points_below_fill_the_ellipsoid() -> None:
    task = ConvexQuadratic.random(dimensions=3, condition=10.0)
    losses = task.losses(task.points_below(2.0, 4000, draw(0)))
    assert losses.max().item() <= 2.0
    # f / level of a uniform point is r^2 with P(r < t) = t^3: its mean is 3 / 5.
    assert losses.mean().item() == pytest.approx(1.2, rel=0.03)


def test_expected_loss_matches_sampling() -> None:
    task = ConvexQuadratic.random(dimensions=4, condition=5.0, noise=0.7)
    x, leader = (torch.randn(1, 4, generator=draw(s), dtype=torch.float64) for s in (1, 2))
    many = x.repeat(200_000, 1)
    noisy = task.noisy_gradients(many, draw(3))
    losses = task.losses(many - 0.1 * (noisy + 0.4 * (many - leader)))
    exact = quadratics.expected_after_step(task, x, leader, lr=0.1, penalty=0.4).item()
    error = losses.std().item() / sqrt(len(losses))
    assert losses.mean().item() == pytest.approx(exact, abs=4 * error)


def random_cases(count: int) -> list[tuple[ConvexQuadratic, Tensor, Tensor, float]]:
    """(task, point, a leader that is no worse, a random number in [0, 1])."""
    cases = []
    for seed in range(count):
        generator = draw(seed)
        spread = torch.rand(4, generator=generator).tolist()
        task = ConvexQuadratic.random(
            dimensions=2 + int(spread[0] * 20),
            condition=1 + 99 * spread[1] ** 2,
            noise=spread[2],
            seed=seed,
        )
        x = task.minimum + torch.randn(
            len(task.curvatures), generator=generator, dtype=torch.float64
        )
        leader = task.points_below(float(task.losses(x)), 1, generator)[0]
        cases.append((task, x, leader, spread[3]))
    return cases


def test_a_leader_brings_the_extra_decrease_of_theorem_2() -> None:
    """No violation in 200 random cases that meet its conditions; the expectation is exact."""
    for task, x, leader, fraction in random_cases(200):
        lr = fraction / (2 * task.largest)
        penalty = min(
            1 / (2 * task.condition * lr), (1 / (task.condition * lr)) ** 2 / (2 * task.smallest)
        )
        assert quadratics.step_conditions_hold(task, lr, penalty * (1 - 1e-12))
        after = quadratics.expected_after_step(task, x, leader, lr=lr, penalty=penalty)
        bound = quadratics.leader_bound(task, x, leader, lr=lr, penalty=penalty)
        assert after.item() <= bound.item() * (1 + 1e-12)


def test_far_beyond_its_conditions_theorem_2_fails() -> None:
    task, x, leader, _ = random_cases(1)[0]
    lr, penalty = 0.5 / task.largest, 1000.0
    assert not quadratics.step_conditions_hold(task, lr, penalty)
    after = quadratics.expected_after_step(task, x, leader, lr=lr, penalty=penalty)
    assert after > quadratics.leader_bound(task, x, leader, lr=lr, penalty=penalty)


def test_a_frozen_leader_holds_workers_within_its_bound() -> None:
    """Check 500 cases, and that the minimizer is a fixed point of the update."""
    ratios = []
    for task, _, leader, fraction in random_cases(500):
        penalty = 10 ** (4 * fraction - 2)
        rest = quadratics.rest_at_frozen_leader(task, leader, penalty=penalty)
        pulled = task.gradients(rest) + penalty * (rest - leader)
        assert pulled.abs().max().item() < 1e-9 * (1 + penalty)
        bound = quadratics.frozen_leader_bound(task, leader, penalty=penalty)
        ratios.append((task.losses(rest) / bound).item())
    assert max(ratios) <= 1.0


def test_most_leaders_turn_the_step_the_right_way_for_a_small_pull_only() -> None:
    """Check theorem 5 at five points per quadratic."""
    candidates = 1000
    noise = 3 * 0.5 / sqrt(candidates)
    for dimensions, condition in ((2, 10.0), (10, 100.0), (50, 10.0)):
        task = ConvexQuadratic.random(dimensions=dimensions, condition=condition)
        found: dict[float, list[float]] = {0.1: [], 100.0: []}
        for seed in range(5):
            x = task.minimum + torch.randn(dimensions, generator=draw(seed), dtype=torch.float64)
            for penalty, shares in found.items():
                shares.append(
                    quadratics.share_improved(
                        task, x, penalty=penalty, candidates=candidates, generator=draw(seed)
                    )
                )
        assert min(found[0.1]) >= 0.5 - noise
        assert sum(found[100.0]) / 5 < 0.5


def gap(task: ConvexQuadratic, *, score_noise: float, lr: float, penalty: float) -> float:
    """Mean loss of four workers once they have settled, when leaders are chosen by noisy losses."""
    workers, steps, settled = 4, 3000, []
    noise, errors = draw(0), draw(1)

    def gradients(_: int, x: Tensor) -> Tensor:
        return task.noisy_gradients(x, noise)

    def scores(step: int, x: Tensor) -> Tensor:
        losses = task.losses(x)
        if step > 1000:
            settled.append(losses.mean().item())
        return losses + score_noise * torch.randn(workers, generator=errors, dtype=torch.float64)

    rule = Leader(sync_every=1, global_sync_every=1, pull=lr * penalty)
    starts = task.minimum + torch.randn(workers, 10, generator=draw(2), dtype=torch.float64)
    descend(rule, task, starts, lr=lr, steps=steps, gradients=gradients, scores=scores)
    return sum(settled) / len(settled)


@pytest.mark.release_check
def test_a_noisy_choice_of_the_leader_costs_little() -> None:
    """Below theorem 4's bound, which is loose, and close to the choice without noise."""
    task, lr, penalty = ConvexQuadratic.random(dimensions=10, condition=10.0, noise=1.0), 0.02, 0.1
    exact = gap(task, score_noise=0.0, lr=lr, penalty=penalty)
    noisy = gap(task, score_noise=2.0, lr=lr, penalty=penalty)
    bound = lr * task.condition * task.noise**2 / 2 + 4 / task.smallest * penalty * sqrt(4) * 2.0
    assert 0 < exact < bound and 0 < noisy < bound
    assert noisy == pytest.approx(exact, rel=0.25)
