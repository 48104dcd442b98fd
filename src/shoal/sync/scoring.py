"""Score workers, choose the leader, and track who has led."""

from __future__ import annotations

import sys
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from math import fsum, inf, isfinite, nan

import torch
from torch import Tensor

from shoal.errors import DivergedError, UsageError
from shoal.sync.base import ScoreName, Signals
from shoal.sync.periodic import PeriodicRule
from shoal.sync.states import PER_ROW_FROM_ZERO, Counters

UNKNOWN = sys.float_info.max
"""The score of finite weights without a loss yet, such as a checkpoint's. It ranks behind all others."""

LOCK_IN_SHARE = 0.8
"""Lock-in is reported when one worker leads more than this share of the rounds."""

LOCK_IN_ROUNDS = 10
"""Minimum number of rounds before lock-in is reported."""


RECALLED_SCORES = 3
"""A peer's score can be two rounds old: one until it is replaced, and one until that becomes known."""


def window_score(losses: Sequence[float]) -> float:
    """Return the mean loss, or NaN if there are no losses or one is not finite.

    The sum is exact, so equal losses tie in any order.

    Deviates: The code of Teng et al. divides a zero-padded window by its full length, which favors the
        worker with the fewest batches.

    Example:
        >>> window_score([0.5, 0.7]), window_score([])
        (0.6, nan)
    """
    values = [float(loss) for loss in losses]
    if not values or not all(isfinite(value) for value in values):
        return nan
    return fsum(values) / len(values)


def choose_leader(scores: Sequence[float], *, step: int) -> int:
    """Return the rank with the lowest finite score. Ties go to the lowest rank.

    Raises:
        DivergedError: No score is finite.

    Example:
        >>> choose_leader([0.4, 0.4, 0.5], step=64)
        0
    """
    finite = [(score, rank) for rank, score in enumerate(scores) if isfinite(score)]
    if not finite:
        raise DivergedError(
            f"No worker has a finite score at step {step}: {list(scores)}. Resume from the last "
            "checkpoint with a smaller lr and keep_lr=False."
        )
    return min(finite)[1]


def choose_group_leaders(
    scores: Sequence[float], group_of: Sequence[int], *, step: int
) -> tuple[int, ...]:
    """Return each rank's group leader. A group with no finite score follows the global leader.

    Raises:
        DivergedError: No score is finite.

    Example:
        >>> choose_group_leaders([0.3, 0.2, 0.5, 0.4], [0, 0, 1, 1], step=64)
        (1, 1, 3, 3)
    """
    overall = choose_leader(scores, step=step)
    best: dict[int, int] = {}
    for rank, (score, group) in enumerate(zip(scores, group_of, strict=True)):
        if isfinite(score) and (group not in best or score < scores[best[group]]):
            best[group] = rank
    return tuple(best.get(group, overall) for group in group_of)


def lead_margin(scores: Sequence[float], leader: int) -> float:
    """Return the leader's advantage over the runner-up, or infinity if there is none."""
    others = [score for rank, score in enumerate(scores) if rank != leader and isfinite(score)]
    return min(others) - scores[leader] if others else inf


def recall_score(history: Sequence[tuple[float, float]], time: float) -> float:
    """Return the score that a worker compares with one that a peer reported at ``time``.

    While the loss falls, the latest score beats all older ones, so the worker's score at that time counts.
    Its latest score counts if that is higher, since it may have become faulty. A time before its last
    ``RECALLED_SCORES`` counts as theirs, so a peer that has stopped reporting is soon overtaken.

    Args:
        history: The worker's (time, score) at each round, oldest first.

    Example:
        >>> history = [(0.0, 8.0), (1.0, 4.0), (2.0, 2.0), (3.0, 1.0)]
        >>> recall_score(history, 2.5), recall_score(history, 0.0)
        (1.5, 4.0)
    """
    latest = recalled = history[-1][1]
    for (end, after), (start, before) in pairwise(reversed(history[-RECALLED_SCORES:])):
        if time >= end or not (isfinite(before) and isfinite(after)) or before == UNKNOWN:
            break
        recalled = before
        if time > start:
            recalled += (after - before) * (time - start) / (end - start)
    return max(latest, recalled)


def accepts_leader(leader_score: float, own_score: float) -> bool:
    """Return whether a verifying follower accepts a leader, given both losses on its own data."""
    if not isfinite(leader_score):
        return False
    return not (isfinite(own_score) and leader_score > own_score)


def resolve_score(score: ScoreName, *, shards: str) -> ScoreName:
    """Resolve ``"auto"`` to ``"probe"`` for fixed shards and to ``"own"`` otherwise.

    With fixed shards, training losses would always favor the worker with the easiest shard.
    """
    if score != "auto":
        return score
    return "probe" if shards == "fixed" else "own"


def check_probe(probe: Collection[int], test: Collection[int]) -> None:
    """Raise UsageError if the probe indices are empty or overlap the test indices."""
    if not probe:
        raise UsageError("The probe set is empty. Provide at least one sample.")
    shared = sorted(set(probe) & set(test))
    if shared:
        raise UsageError(
            f"{len(shared)} of the {len(probe)} probe samples are in the test set, starting with "
            f"sample {shared[0]}. This would bias the test result. Take the probe from the "
            "training set."
        )


@dataclass(frozen=True, kw_only=True, eq=False)
class LeaderHistory:
    """How often each worker has led.

    Attributes:
        led: ``[n, 2]`` int64 rows of (worker, rounds led), in order of first lead.
        leader: The latest leader, or -1 before the first round.
        switches: Number of leader changes.
    """

    led: Tensor
    leader: int
    switches: int

    def after(self, leader: int) -> LeaderHistory:
        """Return the history after ``leader`` has led one more round."""
        led = self.led.clone()
        found = (led[:, 0] == leader).nonzero()
        if len(found):
            led[found[0, 0], 1] += 1
        else:
            led = torch.cat([led, torch.tensor([[leader, 1]], dtype=torch.int64)])
        switched = self.leader not in (-1, leader)
        return LeaderHistory(led=led, leader=leader, switches=self.switches + switched)

    @property
    def rounds(self) -> int:
        """Total number of rounds."""
        return int(self.led[:, 1].sum())

    @property
    def share(self) -> float:
        """The largest share of rounds that one worker has led; 0 before the first."""
        return int(self.led[:, 1].max()) / self.rounds if len(self.led) else 0.0

    @property
    def dominant(self) -> int:
        """The worker that has led the most rounds."""
        return int(self.led[self.led[:, 1].argmax(), 0])

    @property
    def is_locked_in(self) -> bool:
        """Whether one worker has led more than 80 % of at least ten rounds."""
        return self.rounds >= LOCK_IN_ROUNDS and self.share > LOCK_IN_SHARE


def empty_lead_counts() -> Tensor:
    """Return the initial ``LeaderHistory.led``."""
    return torch.zeros((0, 2), dtype=torch.int64)


def record_losses(
    windows: Tensor, filled: Tensor, losses: Tensor, counts: Tensor | None
) -> tuple[Tensor, Tensor]:
    """Append a loss to each row that had samples, and return new ``(windows, filled)``.

    ``windows`` is a ``[rows, length]`` ring buffer. ``filled`` counts the losses ever written to each
    row.
    """
    place = (filled % windows.shape[1]).unsqueeze(1)
    value = losses.detach().to(device=windows.device, dtype=windows.dtype).unsqueeze(1)
    if counts is None:
        return windows.scatter(1, place, value), filled + 1
    has_some = (counts > 0).to(windows.device)
    value = torch.where(has_some.unsqueeze(1), value, windows.gather(1, place))
    return windows.scatter(1, place, value), filled + has_some.to(filled.dtype)


def window_scores(windows: Tensor, filled: Tensor) -> list[float]:
    """Return the mean of each row's recorded losses, or NaN if it has none."""
    length = windows.shape[1]
    rows: list[list[float]] = windows.tolist()
    counts: list[int] = filled.tolist()
    return [
        window_score(row[: min(count, length)]) for row, count in zip(rows, counts, strict=True)
    ]


@dataclass(frozen=True, kw_only=True, eq=False)
class ScoredState(Counters):
    """Base of the states of rules that rank workers by their loss.

    Attributes:
        rounds: Number of rounds so far.
        windows: ``[rows, window]`` float64 ring buffer of recent losses.
        filled: ``[rows]`` count of losses written to it.
    """

    rounds: int = 0
    windows: Tensor = field(metadata=PER_ROW_FROM_ZERO)
    filled: Tensor = field(metadata=PER_ROW_FROM_ZERO)


class ScoringRule[ScoredT: ScoredState](PeriodicRule[ScoredT]):
    """A rule that keeps each worker's recent losses, and scores workers as its capabilities ask."""

    def observe(self, state: ScoredT, signals: Signals) -> ScoredT:
        """Count the step and record the losses of the rows that had samples."""
        state = super().observe(state, signals)
        if signals.losses is None:
            return state
        windows, filled = record_losses(state.windows, state.filled, signals.losses, signals.counts)
        return replace(state, windows=windows, filled=filled)

    def own_scores(self, state: ScoredT, x: Tensor, signals: Signals) -> list[float]:
        """Score each row. NaN marks a non-finite loss, and inf marks weights that need replacing."""
        owner, asked = type(self).__name__, self.capabilities
        if asked.verify and signals.judge is None:
            raise UsageError(
                f"{owner}(verify=True) cannot run without a judge. Pass Signals(judge=...) or set "
                "verify=False."
            )
        if asked.score in ("probe", "held_out") and signals.scores is None:
            raise UsageError(
                f"{owner}(score={asked.score!r}) got no scores at step {state.steps}. Pass "
                "Signals(scores=...) in every round."
            )
        given = None if asked.score == "own" else signals.scores
        scores = window_scores(state.windows, state.filled) if given is None else given.tolist()
        return mark_nonfinite(scores, finite_rows(x) if signals.sound is None else signals.sound)


def mark_nonfinite(scores: Sequence[float], sound: Tensor) -> list[float]:
    """Return the scores by which peers tell non-finite weights (inf) from a non-finite loss (NaN)."""
    return [
        (score if isfinite(score) else nan) if is_finite else inf
        for score, is_finite in zip(scores, sound.tolist(), strict=True)
    ]


def finite_rows(x: Tensor) -> Tensor:
    """Return a ``[rows]`` mask of the rows that are entirely finite.

    A finite sum proves that cheaply. Only the other rows are scanned, since their sum may have
    overflowed.

    Example:
        >>> finite_rows(torch.tensor([[1.0, 2.0], [float("nan"), 0.0], [3e38, 3e38]])).tolist()
        [True, False, True]
    """
    found = torch.isfinite(x.sum(dim=1))
    if bool(found.all()):
        return found
    doubtful = ~found
    found[doubtful] = torch.isfinite(x[doubtful]).all(dim=1)
    return found
