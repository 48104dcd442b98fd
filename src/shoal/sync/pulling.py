"""Pull workers toward their leaders."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import isfinite, nan
from typing import Any

import torch
from torch import Tensor

from shoal.scaling.checks import number_in
from shoal.sync.base import Event, Exchange, Pull, Signals, SyncRule
from shoal.sync.scoring import accepts_leader, choose_group_leaders, finite_rows
from shoal.sync.wire import resolve_rounding

_PIECE = 2**17
"""Elements per chunk, small enough to stay in a core's cache between operations."""


def interpolate(
    x: Tensor, target: Tensor, fraction: float, *, exempt: Tensor | None = None
) -> Tensor:
    """Return x + fraction (target - x), exact at fractions 0 and 1.

    Rows in the ``exempt`` mask do not move. If no row moves, the result is ``x`` itself. Operations are
    never fused, so a row's result does not depend on how many rows are computed together.
    """
    if fraction == 0 or (exempt is not None and bool(exempt.all())):
        return x
    moved = target.expand_as(x).clone() if fraction == 1 else (target - x).mul_(fraction).add_(x)
    # Copying the few exempt rows is cheaper than allocating another tensor.
    if exempt is not None:
        for row in exempt.nonzero().flatten().tolist():
            moved[row] = x[row]
    return moved


def interpolate_(x: Tensor, target: Tensor, fraction: float) -> None:
    """Compute :func:`interpolate` in place, with identical bits and one pass over memory."""
    if fraction == 1:
        x.copy_(target)
        return
    size = _PIECE if x.device.type == "cpu" else max(1, x.shape[1])
    room = torch.empty_like(x[:, :size])
    for own, other in zip(x.split(size, dim=1), target.split(size, dim=1), strict=True):
        way = torch.sub(other, own, out=room[:, : own.shape[1]])
        own.add_(way.mul_(fraction))


@dataclass(frozen=True, kw_only=True, eq=False)
class PullResult:
    """The effect of one leader broadcast on the local rows.

    Attributes:
        x: ``[rows, d]`` weights after the pull.
        received: ``[rows, d]`` weights of each row's leader.
        is_leader: ``[rows]`` mask.
        sources: Each rank's leader.
        fraction: Part of the distance that followers moved.
        replaced: Rows that were not finite and copied their leader.
        refused: Rows that rejected their leader.
    """

    x: Tensor
    received: Tensor
    is_leader: Tensor
    sources: tuple[int, ...]
    fraction: float
    replaced: tuple[int, ...] = ()
    refused: tuple[int, ...] = ()

    def as_pull(self, *, is_repairing: bool) -> Pull:
        """Describe the movement for the momentum and statistics policies."""
        stayed = {*self.refused, *self.is_leader.nonzero().flatten().tolist()}
        rows = tuple(row for row in range(len(self.is_leader)) if row not in stayed)
        return Pull(
            toward="workers",
            fraction=self.fraction,
            rows=rows,
            sources=self.sources,
            replaced=self.replaced,
            is_repairing=is_repairing,
        )

    def events(self, step: int, exchange: Exchange, *, is_applied: bool = True) -> list[Event]:
        """Report rejections, and also replacements if this pull was applied."""
        found: list[Event] = []
        replaced = self.replaced if is_applied else ()
        for kind, rows in (("replaced", replaced), ("refused", self.refused)):
            for row in rows:
                rank = exchange.ranks[row]
                values = {
                    "worker": exchange.members[rank],
                    "leader": exchange.members[self.sources[rank]],
                }
                found.append(Event(kind=kind, step=step, values=values))
        return found


def follow(
    x: Tensor,
    sources: Sequence[int],
    fraction: float,
    exchange: Exchange,
    signals: Signals,
    origin: Tensor | None,
) -> PullResult:
    """Receive each row's leader and move toward it. A non-finite follower copies it instead.

    At fraction 0 nothing is sent. ``origin`` is the reference of a wire that rounds. Of the
    ``signals``, it reads ``judge``, ``sound`` and ``gives_x``.
    """
    sources = tuple(sources)
    is_leader = torch.tensor([sources[rank] == rank for rank in exchange.ranks])
    if fraction == 0:
        return PullResult(x=x, received=x, is_leader=is_leader, sources=sources, fraction=0.0)
    received = exchange.from_workers(x, sources)
    if received is not x:
        received = resolve_rounding(received, x, origin)
    is_finite = (finite_rows(x) if signals.sound is None else signals.sound).cpu()
    accepted = ~is_leader
    if (judge := signals.judge) is not None:
        verdicts = [
            accepts_leader(z, own) for z, own in zip(judge(received), judge(x), strict=True)
        ]
        accepted = accepted & torch.tensor(verdicts)
    is_replaced = accepted & ~is_finite
    if signals.gives_x and bool(accepted.all() and is_finite.all()):
        interpolate_(x, received, fraction)
        moved = x
    else:
        moved = interpolate(x, received, fraction, exempt=~accepted)
    if bool(is_replaced.any()):
        moved = torch.where(is_replaced.to(x.device).unsqueeze(1), received, moved)
    return PullResult(
        x=moved,
        received=received,
        is_leader=is_leader,
        sources=sources,
        fraction=fraction,
        replaced=_rows(is_replaced),
        refused=_rows(~accepted & ~is_leader),
    )


def follow_accepted(
    x: Tensor,
    scores: Sequence[float],
    group_of: Sequence[int],
    fraction: float,
    signals: Signals,
    *,
    exchange: Exchange,
    step: int,
    origin: Tensor | None,
) -> tuple[list[PullResult], list[float]]:
    """Follow each group's best worker, skipping leaders that most followers reject.

    A rejected leader may have misreported its loss. Each retry costs another broadcast. If all candidates
    are rejected, the one with the fewest rejections leads. ``signals`` must not give ``x`` if it has a judge.

    Returns:
        The pulls tried, of which the last applies, and the scores with NaN for rejected leaders.

    Raises:
        DivergedError: No score is finite.
    """
    left, tried = list(scores), list[tuple[int, PullResult, list[float]]]()
    while not tried or any(map(isfinite, left)):
        sources = choose_group_leaders(left, group_of, step=step)
        move = follow(x, sources, fraction, exchange, signals, origin)
        if signals.judge is None or fraction == 0 or not exchange.is_together:
            return [move], left
        votes = torch.zeros((len(exchange.ranks), exchange.workers), dtype=torch.int64)
        for row in move.refused:
            votes[row, exchange.ranks[row]] = 1
        refuses: list[int] = exchange.largest(votes)[0].tolist()
        tried.append((sum(refuses), move, list(left)))
        refused = [leader for leader in set(sources) if _is_refused(leader, sources, refuses)]
        if not refused:
            break
        for rank in refused:
            left[rank] = nan
    else:
        tried.append(tried.pop(min(range(len(tried)), key=lambda place: tried[place][0])))
    return [move for _, move, _ in tried], tried[-1][2]


def _is_refused(leader: int, sources: Sequence[int], refuses: Sequence[int]) -> bool:
    followers = [r for r, source in enumerate(sources) if source == leader and r != leader]
    return 2 * sum(refuses[rank] for rank in followers) > len(followers)


def _rows(mask: Tensor) -> tuple[int, ...]:
    return tuple(mask.nonzero().flatten().tolist())


@dataclass(frozen=True, kw_only=True)
class PullScalings:
    """A pull as a fraction per round, and as lambda in the penalty (lambda / 2) |x - z|^2."""

    fraction: float
    penalty_weight: float

    def __str__(self) -> str:
        return f"pull fraction {self.fraction:g} = penalty weight {self.penalty_weight:g}"


def pull_scalings(pull: float, lr: float) -> PullScalings:
    """Convert a pull fraction in [0, 1] to a penalty weight at a positive learning rate.

    Raises:
        UsageError: An argument is out of range.

    Source: In Teng et al. 2019, x - eta (g + lambda (x - z)) moves by the fraction eta lambda. A pull
        applied after the step has the fixed point of lambda = pull / (lr (1 - pull)), which agrees for
        small pulls.

    Example:
        >>> print(pull_scalings(0.1, lr=0.05))
        pull fraction 0.1 = penalty weight 2
    """
    number_in("pull_scalings", "pull", pull, low=0, high=1)
    number_in("pull_scalings", "lr", lr, low=0, high=float("inf"), open_low=True)
    return PullScalings(fraction=pull, penalty_weight=pull / lr)


def scalings_of(rule: SyncRule[Any], lr: float) -> dict[str, PullScalings]:
    """Convert each pull that the rule declares. The result is empty when ``lr`` is 0."""
    pulls = rule.capabilities.pulls
    return {name: pull_scalings(float(pull), lr) for name, pull in pulls.items() if lr > 0}
