"""DiLoCo over only those workers whose loss and update are like the others'."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from math import inf, isfinite, isnan, nan
from statistics import median_high, median_low

import torch
from torch import Size, Tensor

from shoal.scaling.checks import below_one, boolean, choice, fraction, integer, number, positive
from shoal.sync.base import Event, Exchange, Outcome, Pull, RuleCapabilities, ScoreName, Signals
from shoal.sync.defaults import AUTO
from shoal.sync.distances import gather_rows, measure_distances
from shoal.sync.output_models import estimate_margin
from shoal.sync.periodic import SCORES
from shoal.sync.pulling import interpolate
from shoal.sync.scoring import (
    UNKNOWN,
    ScoredState,
    ScoringRule,
    choose_leader,
    window_score,
)
from shoal.sync.states import PER_ROW_FROM_ZERO
from shoal.sync.top_k import TopKCodec, average_messages
from shoal.sync.wire import average_weights, sending_changes

_ERROR_DECAY = 0.95  # SparseLoCo's
_MAX_UPDATE_RATIO = 5.0  # Healthy updates of a few small batches can differ almost fourfold.
# The worst healthy score is about twice as far from the best as the median is.
_MAX_GAP_RATIO = 3.0
# Near a loss of zero, a few batches decide a score, and most windows have none.
_MARGIN_FACTOR = 1.5


@dataclass(frozen=True, kw_only=True, eq=False)
class LeaderGatedState(ScoredState):
    """The outer weights and momentum of ``DiLoCoState``, and the loss windows.

    With a ``density``, ``error`` holds the ``[rows, d]`` unsent updates. ``filled_at_round`` is
    ``filled`` after the last round, from which each row's steps since then follow. Without a
    ``margin``, ``peak`` holds each row's highest loss in those steps.
    """

    center: Tensor
    buffer: Tensor
    error: Tensor | None = field(default=None, metadata=PER_ROW_FROM_ZERO)
    filled_at_round: Tensor | None = field(default=None, metadata=PER_ROW_FROM_ZERO)
    peak: Tensor | None = field(default=None, metadata=PER_ROW_FROM_ZERO)


@dataclass(frozen=True, kw_only=True)
class LeaderGated(ScoringRule[LeaderGatedState]):
    """Apply DiLoCo's outer step to the mean of the workers that score within ``margin`` of the best.

    Use it on slow links when a worker may be faulty. While all workers are admitted, it equals
    :class:`DiLoCo`, unless it has a ``density``.

    With scores s, outer weights c and momentum buffer b::

        S = {i : s_i <= min s + margin}
        A = {i in S : |x_i - c| <= 5 median of |x_j - c| over S}
        D = c - mean of x_i over A;   b <- mu b + D;   c <- c - outer_lr (D + mu b)
        x_i <- c                          if i is in S, or has no finite score or weights
        x_i <- x_i + pull (c - x_i)       otherwise

    A worker outside S is not reset, because a faulty one would then score well enough to be admitted. The
    second test stops an update that would dominate the mean although its loss looks normal, as with too high
    a rate. A worker that has made more steps than the others may move that much farther. If S has an even
    size, the best worker counts twice in the median.

    By default each round measures the margin, so the same workers are admitted at any positive scale and
    any offset of the loss. A worker's spread is twice the standard deviation of its ``window`` of training
    losses, or the distance from their mean to its highest loss of the period if that is more. It covers
    noise, and the progress that a slower worker has yet to make::

        margin = 1.5 max(the best worker's spread, the median spread, 3 (median s - min s))

    The run [chooses](sync-rules.md#what-the-run-chooses) the arguments that are ``"auto"``.

    Args:
        sync_every: Optimizer steps between rounds, >= 1.
        margin: A fixed margin in units of the loss, >= 0. It should exceed the differences between healthy
            workers' scores.
        pull: In [0, 1].
        outer_lr: Outer learning rate, > 0.
        outer_momentum: mu, in [0, 1).
        score: The loss that ranks workers, as for :class:`Leader`.
        window: Maximum number of training losses averaged, >= 1.
        verify: Replace each reported score with the median of loss(x_i) - loss(c) as measured by worker
            i and the next two ranks, using ``Signals.judge``. With three or more workers, this outvotes
            one that misreports. With two, the higher value counts. Each worker sends its weights twice
            more and evaluates four models per round.
        density: Send only this share of the entries of x_i - c, in (0, 1], with the codec and the error
            buffer of :class:`SparseLoCo`. An excluded worker's message is empty, and it clears its
            buffer. The final model and a resume lack what the buffers hold. Use an ``outer_momentum`` near
            0.5 with it.

    Raises:
        UsageError: An argument is out of range.

    Source: Combines the outer step of DiLoCo (Douillard et al. 2023) with the scores of Leader SGD (Teng
        et al. 2019).

    Example:
        >>> from shoal.sync.stacked import Stacked
        >>> rule = LeaderGated(sync_every=1, pull=0.5, outer_lr=1.0, outer_momentum=0.0)
        >>> state = rule.init(torch.zeros(3, 1), Stacked(3))
        >>> x, losses = torch.tensor([[1.0], [3.0], [90.0]]), torch.tensor([0.3, 0.4, 9.0])
        >>> rule.after_step(state, x, Stacked(3), Signals(losses=losses)).x.tolist()
        [[2.0], [2.0], [46.0]]

    Note:
        - Training losses do not show damage from a period's last step. Scores from ``Fleet.probe`` do.
        - A falsely low score can exclude every healthy worker, which ``verify`` prevents.
        - The measured margin assumes that most workers are healthy, and that a probe's loss has the scale
          of the training loss.
        - A warning names a worker that is excluded in eight rounds in a row. Set a ``margin`` if it is
          healthy, and only has harder data. If its updates are five times as large, use :class:`DiLoCo`.
        - The output model ``"mean"`` and pooled BatchNorm statistics include excluded workers, and a
          checkpoint can hold such a worker's optimizer state.
    """

    sync_every: int = integer(AUTO)
    margin: float | None = number(None)
    pull: float = fraction(0.1)
    outer_lr: float = positive(AUTO)
    outer_momentum: float = below_one(AUTO)
    score: ScoreName = choice(*SCORES)
    window: int = integer(10)
    verify: bool = boolean(False)
    density: float | None = positive(None, high=1)

    name = "leader_gated"
    alone = "the inner optimizer, with an outer Nesterov step over its own periods"
    is_plain_alone = False
    state_type = LeaderGatedState
    center_place = "state"

    def settings(self) -> dict[str, object]:
        """Return the hyperparameters that are set."""
        return {name: value for name, value in super().settings().items() if value is not None}

    @property
    def capabilities(self) -> RuleCapabilities:
        """Outputs the leader, because the mean would include excluded workers."""
        return RuleCapabilities(
            default_output="leader",
            follows_leader=True,
            recovers_nonfinite=True,
            score=self.score,
            verify=self.verify,
        )

    def init(
        self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None
    ) -> LeaderGatedState:
        """Start the outer weights at the mean of the initial weights."""
        center = average_weights(x, exchange).clone()
        return LeaderGatedState(
            center=center,
            buffer=torch.zeros_like(center),
            windows=torch.zeros((len(x), self.window), dtype=torch.float64),
            filled=torch.zeros(len(x), dtype=torch.int64),
            filled_at_round=torch.zeros(len(x), dtype=torch.int64),
            peak=torch.zeros(len(x), dtype=torch.float64) if self.margin is None else None,
            error=None if self.density is None else torch.zeros_like(x),
        )

    def center(self, state: LeaderGatedState) -> Tensor:
        """Return the outer weights."""
        return state.center

    def observe(self, state: LeaderGatedState, signals: Signals) -> LeaderGatedState:
        """Count the step and record its losses."""
        after = super().observe(state, signals)
        if self.margin is not None or signals.losses is None:
            return after
        losses = signals.losses.detach().to(after.windows)
        earlier = losses if state.peak is None else state.peak
        peak = torch.where(_count_period_steps(state) > 0, earlier.maximum(losses), losses)
        return replace(after, peak=torch.where(after.filled > state.filled, peak, earlier))

    def exchange_round(
        self, state: LeaderGatedState, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[LeaderGatedState]:
        """Gather scores and take an outer step on the mean of the admitted workers."""
        scores = exchange.scores(self.own_scores(state, x, signals))
        if exchange.workers == 1:
            scores = [UNKNOWN if isnan(scores[0]) else scores[0]]
        elif self.verify and signals.judge is not None:
            scores = _verify_scores(scores, x, state.center, exchange, signals.judge)
        best = choose_leader(scores, step=state.steps)
        scores_well, admitted = self._admit(scores, best, state, x, exchange)
        leader = min((score, rank) for rank, score in enumerate(scores) if admitted[rank])[1]

        weights = x.new_tensor([admitted[rank] for rank in exchange.ranks])
        if self.density is None:
            with sending_changes(exchange, state.center):
                moved = state.center - exchange.mean(x, weights=weights)
        else:
            moved, state = _average_compressed(state, x, weights > 0, exchange, self.density)
        buffer = state.buffer * self.outer_momentum + moved
        center = state.center - (moved + buffer * self.outer_momentum) * self.outer_lr

        members, rounds = exchange.members, state.rounds + 1
        excluded = [worker for worker, inside in zip(members, admitted, strict=True) if not inside]
        values = {
            "round": rounds,
            "scores": scores,
            "leader": members[leader],
            "excluded": excluded,
        }
        events = [Event(kind="round", step=state.steps, values=values)]
        result, filled, replaced = center.expand_as(x).clone(), state.filled.clone(), list[int]()
        for row, rank in enumerate(exchange.ranks):
            if not isfinite(scores[rank]):
                filled[row] = 0
                replaced.append(row)
            elif not scores_well[rank] and scores[rank] != UNKNOWN:
                result[row] = interpolate(x[row], center[0], self.pull)
            if scores[rank] == inf:
                values = {"worker": members[rank], "leader": members[leader]}
                events.append(Event(kind="replaced", step=state.steps, values=values))
        # Replaced rows drop their momentum and take the leader's BatchNorm statistics.
        repair = Pull(
            toward="workers",
            fraction=1.0,
            rows=tuple(replaced),
            replaced=tuple(replaced),
            sources=(leader,) * exchange.workers,
            is_repairing=not all(map(isfinite, scores)),
        )
        state = replace(
            state,
            since=0,
            rounds=rounds,
            center=center,
            buffer=buffer,
            filled=filled,
            filled_at_round=filled.clone(),
        )
        return Outcome(
            x=result,
            state=state,
            events=tuple(events),
            pulls=(repair,),
            is_round=True,
            leader=members[leader],
        )

    def _admit(
        self, scores: list[float], best: int, state: LeaderGatedState, x: Tensor, exchange: Exchange
    ) -> tuple[list[bool], list[bool]]:
        """Return S and A as masks over the ranks."""
        if exchange.workers == 1:
            return [True], [True]
        own_steps = _count_period_steps(state).clamp(min=1).cpu().double()
        own = [measure_distances(x, state.center), own_steps]
        if self.margin is None:
            own.append(own_steps.new_tensor(_measure_spreads(state)))
        norms, steps, *spreads = gather_rows(torch.stack(own, dim=1), exchange).T.tolist()
        margin = _choose_margin(scores, best, *spreads) if self.margin is None else self.margin
        scores_well = [isfinite(score) and score <= scores[best] + margin for score in scores]
        return scores_well, _exclude_large_updates(scores_well, best, norms, steps)


def _count_period_steps(state: LeaderGatedState) -> Tensor:
    """Count each row's steps with a loss since the last round."""
    return state.filled - (0 if state.filled_at_round is None else state.filled_at_round)


def _measure_spreads(state: LeaderGatedState) -> list[float]:
    """Return each row's spread, or NaN if its losses do not tell."""
    spreads: list[float] = []
    for row, period_steps in enumerate(_count_period_steps(state).tolist()):
        losses = state.windows[row, : int(state.filled[row])].tolist()
        found = [estimate_margin(losses)]
        if state.peak is not None and period_steps > 1:
            found.append(float(state.peak[row]) - window_score(losses))
        spreads.append(max(filter(isfinite, found), default=nan))
    return spreads


def _choose_margin(scores: list[float], best: int, spreads: list[float]) -> float:
    """Only the best worker and medians count, because a faulty worker's own spread is large."""
    gaps = [score - scores[best] for score in scores if isfinite(score) and score != UNKNOWN]
    known = list(filter(isfinite, spreads))
    if not known:  # Two scores alone do not show whether one is too high.
        return _MARGIN_FACTOR * _MAX_GAP_RATIO * median_high(gaps or [0.0])
    candidates = spreads[best], median_low(known), _MAX_GAP_RATIO * median_low(gaps or [0.0])
    return _MARGIN_FACTOR * max(filter(isfinite, candidates))


def _exclude_large_updates(
    candidates: list[bool], best: int, norms: list[float], steps: list[float]
) -> list[bool]:
    """Return A, given S. The candidate with the smallest update always stays."""
    voters = [rank for rank, norm in enumerate(norms) if candidates[rank] and norm > 0]
    if len(voters) % 2 == 0 and best in voters:
        voters.append(best)  # Of two workers, the one that has moved less may be the faulty one.

    def is_usual(rank: int) -> bool:
        expected = [norms[other] * max(1, steps[rank] / steps[other]) for other in voters]
        return norms[rank] <= _MAX_UPDATE_RATIO * median_low(expected or [0.0])

    return [is_candidate and is_usual(rank) for rank, is_candidate in enumerate(candidates)]


def _average_compressed(
    state: LeaderGatedState, x: Tensor, is_admitted: Tensor, exchange: Exchange, density: float
) -> tuple[Tensor, LeaderGatedState]:
    """Return D from the admitted rows' compressed updates, and the state with what remains of them."""
    assert state.error is not None
    codec = TopKCodec(x.shape[1], density)
    updates = x - state.center + state.error * _ERROR_DECAY
    updates[~is_admitted] = 0
    messages = torch.stack([codec.encode(row) for row in updates])
    for row, message in zip(updates, messages, strict=True):
        codec.add_to(row, message, -1)
    mean = average_messages(codec, exchange.gather(messages), like=state.center)
    return torch.zeros_like(state.center) if mean is None else -mean, replace(state, error=updates)


def _verify_scores(
    reported: Sequence[float],
    x: Tensor,
    center: Tensor,
    exchange: Exchange,
    judge: Callable[[Tensor], Sequence[float]],
) -> list[float]:
    """Replace the finite scores with the median of up to three workers' measurements."""
    workers = exchange.workers
    # Subtracting the center's loss makes workers with different samples comparable.
    baselines = judge(center.expand_as(x))
    votes = torch.full((len(x), workers, min(3, workers)), -inf, dtype=torch.float64)
    for shift in range(votes.shape[2]):
        targets = [(rank + shift) % workers for rank in range(workers)]
        with sending_changes(exchange, center):
            losses = judge(exchange.send(x, targets) if shift else x)
        for row, rank in enumerate(exchange.ranks):
            if isfinite(baselines[row]):
                change = losses[row] - baselines[row]
                votes[row, rank - shift, shift] = change if isfinite(change) else inf
    gathered = exchange.largest(votes.flatten(1)).view(workers, -1).tolist()
    return [
        median_high([vote for vote in cast if vote > -inf] or [nan]) if isfinite(score) else score
        for score, cast in zip(reported, gathered, strict=True)
    ]
