"""Compute a run's output weights when its replicas differ."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf, isfinite
from typing import NamedTuple

import torch
from torch import Tensor

from shoal.scaling.checks import number_in
from shoal.sync.base import Exchange
from shoal.sync.scoring import choose_leader, finite_rows, mark_nonfinite


@dataclass(frozen=True, kw_only=True, eq=False)
class OutputWeights:
    """Three candidate models, each ``[1, d]``.

    Attributes:
        leader: The weights of the worker with the lowest score.
        mean: The mean of all workers with finite weights.
        near: The mean of the workers whose score is within the margin of the leader's.
        leader_rank: The leader's rank.
        near_ranks: The ranks within the margin, including the leader.
    """

    leader: Tensor
    mean: Tensor
    near: Tensor
    leader_rank: int
    near_ranks: tuple[int, ...]


def compute_output_weights(
    x: Tensor, own_scores: Sequence[float], exchange: Exchange, *, margin: float = 0.1, step: int
) -> OutputWeights:
    """Compute the leader, mean and near-best mean, identically on every worker.

    The leader is the safest choice: one bad worker corrupts the mean, and the mean of different basins
    can have a high loss. ``margin`` is in units of the loss. Training state is not modified.

    Raises:
        DivergedError: No worker has both a finite score and finite weights.
        UsageError: ``margin`` is negative.

    Deviates: Teng et al. 2019 report only the mean.

    Example:
        >>> from shoal.sync.stacked import Stacked
        >>> x = torch.tensor([[1.0], [2.0], [90.0]])
        >>> found = compute_output_weights(x, [0.30, 0.35, 9.0], Stacked(3), step=64)
        >>> found.leader.item(), found.mean.item(), found.near.item()
        (1.0, 31.0, 1.5)
    """
    number_in("compute_output_weights", "margin", margin, low=0, high=inf)
    shares = weigh_outputs(x, own_scores, exchange, margin=margin, step=step)
    return OutputWeights(
        leader=exchange.from_workers(x, (shares.leader_rank,) * exchange.workers)[:1].clone(),
        mean=exchange.mean(x, weights=shares.mean),
        near=exchange.mean(x, weights=shares.near),
        leader_rank=shares.leader_rank,
        near_ranks=shares.near_ranks,
    )


class OutputShares(NamedTuple):
    """The local rows' weights in the two means of :class:`OutputWeights`, and its ranks."""

    mean: Tensor
    near: Tensor
    leader_rank: int
    near_ranks: tuple[int, ...]


def weigh_outputs(
    x: Tensor, own_scores: Sequence[float], exchange: Exchange, *, margin: float = 0.1, step: int
) -> OutputShares:
    """Decide as :func:`compute_output_weights` does, but exchange only the scores."""
    scores = exchange.scores(mark_nonfinite(own_scores, finite_rows(x)))
    leader = choose_leader(scores, step=step)
    near = tuple(
        rank
        for rank, score in enumerate(scores)
        if isfinite(score) and score <= scores[leader] + margin
    )
    row_scores = [scores[rank] for rank in exchange.ranks]
    finite = torch.tensor([score != inf for score in row_scores], dtype=torch.float64)
    close = torch.tensor([rank in near for rank in exchange.ranks], dtype=torch.float64)
    return OutputShares(finite.to(x.device), close.to(x.device), leader, near)
