"""The leader, mean and near-best output models."""

from math import inf, nan

import pytest
import torch

from shoal.errors import DivergedError, UsageError
from shoal.sync import Stacked
from shoal.sync.output_models import compute_output_weights, select_near


def test_leader_mean_and_near_mean_models() -> None:
    x = torch.tensor([[4.0, 0.0], [0.0, 4.0], [2.0, 2.0], [90.0, 90.0]])
    before = x.clone()
    found = compute_output_weights(x, [0.5, 0.25, 0.26, 7.0], Stacked(4), margin=0.25, step=1)
    assert found.leader.tolist() == [[0.0, 4.0]]
    assert found.mean.tolist() == [[24.0, 24.0]]
    assert found.near.tolist() == [[2.0, 2.0]]
    assert (found.leader_rank, found.near_ranks) == (1, (0, 1, 2))
    assert torch.equal(x, before)


def test_nonfinite_weights_are_excluded() -> None:
    x = torch.tensor([[nan], [1.0], [3.0], [8.0]])
    found = compute_output_weights(x, [0.0, 0.5, 0.5, nan], Stacked(4), step=1)
    assert found.leader.tolist() == [[1.0]]
    assert found.mean.tolist() == [[4.0]]  # of 1, 3 and 8: a bad score leaves the mean
    assert found.near.tolist() == [[2.0]]


def test_with_one_worker_all_three_are_that_worker() -> None:
    x = torch.tensor([[1.5, -0.25]])
    found = compute_output_weights(x, [0.5], Stacked(1), step=1)
    assert torch.equal(found.leader, x)
    assert torch.equal(found.mean, x) and torch.equal(found.near, x)


def test_no_good_worker_is_an_error_with_the_step() -> None:
    with pytest.raises(DivergedError, match="at step 12"):
        compute_output_weights(torch.tensor([[nan], [1.0]]), [0.1, inf], Stacked(2), step=12)
    with pytest.raises(UsageError, match="expects margin"):
        compute_output_weights(torch.zeros(1, 1), [0.0], Stacked(1), margin=-1, step=1)


@pytest.mark.parametrize(
    ("sizes", "scores", "margins"),
    [([1, 2, 2], [1.5, 4, 4], [0.3, 3, 3]), ([1, 90], [1.9, 2.08], [0.3, 0.2])],
    ids=["noisy majority", "dead half"],
)
def test_near_needs_no_healthy_majority(sizes, scores, margins):
    x = torch.tensor(sizes).float().diag()
    assert select_near(x, scores, 0, margins, Stacked(len(x))) == (0,)
