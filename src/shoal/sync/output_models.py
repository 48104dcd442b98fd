"""Compute a run's output weights when its replicas differ."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf, isfinite, nan
from statistics import median_low, stdev

import torch
from torch import Tensor

from shoal.scaling.checks import number_in
from shoal.sync.base import Exchange
from shoal.sync.distances import gather_rows, sketch_rows
from shoal.sync.scoring import choose_leader, finite_rows, mark_nonfinite

_MARGIN_DEVIATIONS = 2.0
_MAX_DISTANCE_RATIO = 2.0
_MAX_LEADER_RATIO = 3.0


@dataclass(frozen=True, kw_only=True, eq=False)
class OutputWeights:
    """Three candidate models, each ``[1, d]``.

    Attributes:
        leader: The weights of the worker with the lowest score.
        mean: The mean of all workers with finite weights.
        near: The mean of the workers that :func:`select_near` returns.
        leader_rank: The leader's rank.
        near_ranks: Their ranks.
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
    scores = exchange.scores(mark_nonfinite(own_scores, finite_rows(x)))
    leader = choose_leader(scores, step=step)
    near = select_near(x, scores, leader, [margin] * len(x), exchange)
    return OutputWeights(
        leader=exchange.from_workers(x, (leader,) * exchange.workers)[:1].clone(),
        mean=exchange.mean(x, weights=weigh_finite(x, scores, exchange)),
        near=exchange.mean(x, weights=weigh_ranks(x, near, exchange)),
        leader_rank=leader,
        near_ranks=near,
    )


def estimate_margin(losses: Sequence[float]) -> float:
    """Return how far a healthy worker's score may be above the leader's, given its recent losses.

    That is twice their standard deviation, so it holds in any unit. It is NaN if they do not tell.
    """
    is_known = len(losses) > 1 and all(map(isfinite, losses))
    return _MARGIN_DEVIATIONS * stdev(losses) if is_known else nan


def weigh_finite(x: Tensor, scores: Sequence[float], exchange: Exchange) -> Tensor:
    """Return the local rows' weights in the mean of all workers with finite weights."""
    return weigh_ranks(x, [rank for rank, score in enumerate(scores) if score != inf], exchange)


def weigh_ranks(x: Tensor, ranks: Sequence[int], exchange: Exchange) -> Tensor:
    """Return the local rows' weights in the mean of ``ranks``."""
    return torch.tensor([rank in ranks for rank in exchange.ranks], dtype=torch.float64).to(
        x.device
    )


def select_near(
    x: Tensor,
    scores: Sequence[float],
    leader: int,
    own_margins: Sequence[float],
    exchange: Exchange,
) -> tuple[int, ...]:
    """Return the ranks that score near the leader, without those whose weights are far from the others'.

    The margin is the workers' median. A score below the leader's has failed its verification. Medians
    need a healthy majority, so the leader's own margin and norm also limit those of the others.
    """
    own = torch.tensor(own_margins, dtype=torch.float64).unsqueeze(1)
    table = gather_rows(torch.cat([own, sketch_rows(x)], dim=1), exchange)
    margins = [margin for margin in table[:, 0].tolist() if isfinite(margin)]
    # Without a margin only the distances decide, and between two workers they cannot.
    margin = median_low(margins or [inf if exchange.workers > 2 else 0.0])
    margin = min(margin, _MAX_LEADER_RATIO * float(table[leader, 0]))
    best = scores[leader]
    ranks = [r for r, score in enumerate(scores) if isfinite(score) and 0 <= score - best <= margin]
    norms = table[:, 1:].norm(dim=1)
    ranks = [rank for rank in ranks if norms[rank] <= _MAX_LEADER_RATIO * norms[leader]]
    sketches = table[ranks, 1:]
    distances: list[float] = []
    for sketch in sketches:
        to_others = (sketches - sketch).norm(dim=1)
        distances.append(median_low(to_others[to_others > 0].tolist() or [0.0]))
    limit = _MAX_DISTANCE_RATIO * median_low(distances)
    return tuple(r for r, distance in zip(ranks, distances, strict=True) if distance <= limit)
