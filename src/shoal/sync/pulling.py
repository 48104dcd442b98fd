"""The pull toward another worker: the arithmetic, and one round of it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import isfinite, nan
from typing import Any

import torch
from torch import Tensor

from shoal.scaling.checks import number_in
from shoal.sync.choice import accepts, choose_in_groups
from shoal.sync.contract import Event, Exchange, Pull, SyncRule
from shoal.sync.soundness import finite_rows

_PIECE = 2**17
"""Numbers of a piece that stays in a core's cache from one operation to the next."""


def toward(x: Tensor, target: Tensor, fraction: float, *, exempt: Tensor | None = None) -> Tensor:
    """x + fraction (target - x): x itself at 0, the target itself at 1, bit for bit.

    Each operation rounds by itself, never fused, so that a row's result does not depend on how many rows
    are computed together.

    Args:
        x: ``[rows, d]``.
        target: ``[rows, d]`` or ``[1, d]``.
        fraction: in [0, 1].
        exempt: ``[rows]`` bool, rows that stay.

    Returns:
        ``[rows, d]``; ``x`` itself at fraction 0, and where all rows stay.
    """
    if fraction == 0:
        return x
    if exempt is not None and bool(exempt.all()):
        return x
    moved = target.expand_as(x).clone() if fraction == 1 else (target - x).mul_(fraction).add_(x)
    if exempt is not None:  # few rows: a copy of each costs less than memory for all anew
        for row in exempt.nonzero().flatten().tolist():
            moved[row] = x[row]
    return moved


def move_toward(x: Tensor, target: Tensor, fraction: float) -> None:
    """Write :func:`toward` over ``x``, to the same bits: one pass over memory, and none that is fresh.

    Args:
        x: ``[rows, d]``.
        target: ``[rows, d]``.
        fraction: in (0, 1].
    """
    if fraction == 1:
        x.copy_(target)
        return
    size = _PIECE if x.device.type == "cpu" else max(1, x.shape[1])
    room = torch.empty_like(x[:, :size])
    for own, other in zip(x.split(size, dim=1), target.split(size, dim=1), strict=True):
        way = torch.sub(other, own, out=room[:, : own.shape[1]])
        own.add_(way.mul_(fraction))


@dataclass(frozen=True, kw_only=True, eq=False)
class Move:
    """One broadcast of leaders, and what it did to the local rows.

    Args:
        x: ``[rows, d]`` after the pull.
        received: ``[rows, d]``, each row's leader.
        is_leader: ``[rows]`` bool.
        sources: each rank's leader.
        fraction: how far followers moved.
        replaced: local rows whose weights were not finite and are now the leader's.
        refused: local rows that did not accept their leader.
    """

    x: Tensor
    received: Tensor
    is_leader: Tensor
    sources: tuple[int, ...]
    fraction: float
    replaced: tuple[int, ...] = ()
    refused: tuple[int, ...] = ()

    def as_pull(self, *, is_repairing: bool) -> Pull:
        """The rows that moved, and where to; ``is_repairing``: see :class:`~shoal.sync.contract.Pull`."""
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

    def events(self, step: int, exchange: Exchange, *, is_held: bool = True) -> list[Event]:
        """One event for each row that was replaced, if the move was held, or refused its leader."""
        found: list[Event] = []
        replaced = self.replaced if is_held else ()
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
    *,
    judge: Callable[[Tensor], Sequence[float]] | None = None,
    sound: Tensor | None = None,
    gives_x: bool = False,
) -> Move:
    """Receive one's leader and move toward it.

    Args:
        x: ``[rows, d]``.
        sources: each rank's leader, for all ranks.
        fraction: in [0, 1]; at 0 nothing is sent.
        exchange: the workers.
        judge: each local row's loss of given weights, on its own data; None: leaders are trusted.
        sound, gives_x: see :class:`~shoal.sync.contract.Signals`.

    Returns:
        The move. A follower whose weights are not finite takes the leader's whole.
    """
    sources = tuple(sources)
    is_leader = torch.tensor([sources[rank] == rank for rank in exchange.ranks])
    if fraction == 0:
        return Move(x=x, received=x, is_leader=is_leader, sources=sources, fraction=0.0)
    received = exchange.from_workers(x, sources)
    is_sound = (finite_rows(x) if sound is None else sound).cpu()
    accepted = ~is_leader
    if judge is not None:
        verdicts = [accepts(z, own) for z, own in zip(judge(received), judge(x), strict=True)]
        accepted = accepted & torch.tensor(verdicts)
    is_replaced = accepted & ~is_sound
    if gives_x and bool(accepted.all() and is_sound.all()):
        move_toward(x, received, fraction)
        moved = x
    else:
        moved = toward(x, received, fraction, exempt=~accepted)
    if bool(is_replaced.any()):
        moved = torch.where(is_replaced.to(x.device).unsqueeze(1), received, moved)
    return Move(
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
    exchange: Exchange,
    *,
    step: int,
    judge: Callable[[Tensor], Sequence[float]] | None,
    sound: Tensor | None = None,
    gives_x: bool = False,
) -> tuple[list[Move], list[float]]:
    """Follow the best of one's group; where followers judge, the best whom most of them let pull them.

    A leader that most of its followers refuse may have reported another loss than its own. Its score is
    struck and the next best is received, all workers together, for one broadcast more.

    Args:
        x, fraction, exchange, judge, sound, gives_x: see :func:`follow`; where followers judge, x is kept.
        scores: losses by rank.
        group_of: the group of each rank.
        step: optimizer steps made, for the error.

    Returns:
        The moves that were tried, of which the last one counts, and the scores that chose it: those of
        refused leaders are not numbers. If all were refused, the one that the fewest refuse counts.

    Raises:
        DivergedError: no score is finite.
    """
    left, tried = list(scores), list[tuple[int, Move, list[float]]]()
    while not tried or any(map(isfinite, left)):
        sources = choose_in_groups(left, group_of, step=step)
        move = follow(
            x,
            sources,
            fraction,
            exchange,
            judge=judge,
            sound=sound,
            gives_x=gives_x and judge is None,
        )
        if judge is None or fraction == 0 or not exchange.is_together:
            return [move], left
        refuses = _votes(move, exchange)
        tried.append((sum(refuses), move, list(left)))
        refused = [leader for leader in set(sources) if _is_refused(leader, sources, refuses)]
        if not refused:
            break
        for rank in refused:
            left[rank] = nan
    else:
        tried.append(tried.pop(min(range(len(tried)), key=lambda place: tried[place][0])))
    return [move for _, move, _ in tried], tried[-1][2]


def _votes(move: Move, exchange: Exchange) -> list[int]:
    """For every rank 1 if it has refused its leader, else 0."""
    votes = torch.zeros((len(exchange.ranks), exchange.workers), dtype=torch.int64)
    for row in move.refused:
        votes[row, exchange.ranks[row]] = 1
    return exchange.largest(votes)[0].tolist()


def _is_refused(leader: int, sources: Sequence[int], refuses: Sequence[int]) -> bool:
    """Whether more than half of a leader's followers refuse it."""
    followers = [r for r, source in enumerate(sources) if source == leader and r != leader]
    return 2 * sum(refuses[rank] for rank in followers) > len(followers)


def _rows(mask: Tensor) -> tuple[int, ...]:
    return tuple(mask.nonzero().flatten().tolist())


@dataclass(frozen=True, kw_only=True)
class PullScalings:
    """One pull in both scalings.

    Args:
        fraction: part of the way to the leader per round, what the leader rule is given.
        penalty_weight: lambda of the objective (lambda / 2) |x - z|^2, as in the theorems: fraction / lr.
    """

    fraction: float
    penalty_weight: float

    def __str__(self) -> str:
        return f"pull fraction {self.fraction:g} = penalty weight {self.penalty_weight:g}"


def pull_scalings(pull: float, lr: float) -> PullScalings:
    """A pull as a fraction and as a penalty weight.

    Args:
        pull: fraction, in [0, 1].
        lr: learning rate in force, > 0.

    Raises:
        UsageError: a number outside its range.

    Source: notes on Teng et al. 2019, 1.2: x - eta (g + lambda (x - z)) moves by the fraction eta lambda. A
        pull after the step, as in their algorithm, comes to rest as one of pull / (lr (1 - pull)) would:
        the same for a small pull.

    Example:
        >>> print(pull_scalings(0.1, lr=0.05))
        pull fraction 0.1 = penalty weight 2
    """
    number_in("pull_scalings", "pull", pull, low=0, high=1)
    number_in("pull_scalings", "lr", lr, low=0, high=float("inf"), open_low=True)
    return PullScalings(fraction=pull, penalty_weight=pull / lr)


def scalings_of(rule: SyncRule[Any], lr: float) -> dict[str, PullScalings]:
    """Every pull of a sync rule toward leaders, by its name; the global one where there are groups.

    Args:
        rule: any rule; one without pulls has none.
        lr: learning rate in force; at 0 there is no penalty weight, and nothing is given.
    """
    pulls = rule.capabilities.pulls
    return {name: pull_scalings(float(pull), lr) for name, pull in pulls.items() if lr > 0}
