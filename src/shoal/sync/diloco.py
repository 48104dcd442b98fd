"""DiLoCo and Streaming DiLoCo: an outer optimizer applied to many inner steps."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Size, Tensor

from shoal.errors import UsageError
from shoal.scaling.checks import below_one, boolean, check_multiple, fraction, integer, positive
from shoal.sync.base import Exchange, Outcome, Pull, Signals
from shoal.sync.defaults import AUTO
from shoal.sync.periodic import PeriodicRule
from shoal.sync.pulling import interpolate
from shoal.sync.states import Counters
from shoal.sync.wire import average_weights


@dataclass(frozen=True, kw_only=True, eq=False)
class DiLoCoState(Counters):
    """State of the outer optimizer.

    Attributes:
        rounds: Number of fragments exchanged.
        center: ``[1, d]`` outer weights.
        buffer: ``[1, d]`` outer momentum.
        pending: The fragment in flight, or -1.
    """

    rounds: int = 0
    center: Tensor
    buffer: Tensor
    pending: int = -1


@dataclass(frozen=True, kw_only=True)
class DiLoCo(PeriodicRule[DiLoCoState]):
    """Every ``sync_every`` inner steps, apply Nesterov SGD to the workers' mean update.

    Use it with AdamW as the inner optimizer when exchanges are slow. With ``fragments``, one part of the
    model is exchanged every sync_every / fragments steps, which divides the peak traffic by that number.
    With ``delay``, a fragment's result is applied that many steps later.

    For a fragment with outer weights c and momentum buffer b::

        D = c - mean x;   b <- mu b + D;   c <- c - outer_lr (D + mu b)
        x <- c + mixing (x - c)                                  ``delay`` steps later

    The run [chooses](sync-rules.md#what-the-run-chooses) the arguments that are ``"auto"``. The paper has
    ``sync_every=500, outer_lr=0.7, outer_momentum=0.9``, for runs of 75,000 steps or more.

    Args:
        sync_every: Inner steps between exchanges of the same fragment (H), a multiple of ``fragments``.
        outer_lr: Outer learning rate, > 0.
        outer_momentum: mu, in [0, 1).
        nesterov: If False, the outer step uses b instead of D + mu b.
        fragments: P >= 1. Fragment f covers elements d f / P to d (f + 1) / P.
        delay: Steps until an exchange takes effect, in [0, sync_every / fragments).
        mixing: Share of its own weights that a worker keeps, in [0, 1].

    Raises:
        UsageError: An argument is out of range.

    Source: DiLoCo (Douillard et al. 2023) and Streaming DiLoCo (Douillard et al. 2025).

    Deviates: Fragments are slices of the flat vector rather than layers. Outer gradients are not
        quantized. A round after a real run's last step only averages. Real workers wait for each
        exchange; only the simulator overlaps it with the ``delay``.

    Example:
        >>> from shoal.sync.stacked import Stacked
        >>> rule = DiLoCo(sync_every=2, outer_lr=0.5, outer_momentum=0.0)
        >>> exchange, x = Stacked(2), torch.zeros(2, 1)
        >>> state = rule.init(x, exchange)
        >>> for _ in range(2):
        ...     outcome = rule.after_step(state, x - 1.0, exchange, Signals())
        ...     x, state = outcome.x, outcome.state
        >>> x.tolist()
        [[-1.0], [-1.0]]
    """

    sync_every: int = integer(AUTO)
    outer_lr: float = positive(AUTO)
    outer_momentum: float = below_one(AUTO)
    nesterov: bool = boolean(True)
    fragments: int = integer(1)
    delay: int = integer(0, at_least=0)
    mixing: float = fraction(0.0)

    name = "diloco"
    alone = "the inner optimizer, with an outer Nesterov step over its own periods"
    is_plain_alone = False
    state_type = DiLoCoState
    center_place = "state"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_multiple(
            "DiLoCo", "sync_every", self.sync_every, of=self.fragments, of_field="fragments"
        )
        if self.delay >= self.period:
            raise UsageError(
                f"delay must be below sync_every / fragments = {self.period}, got {self.delay}. Use "
                f"DiLoCo(delay={self.period - 1}) or less."
            )

    @property
    def period(self) -> int:
        """Steps from one fragment to the next."""
        return self.sync_every // self.fragments

    def init(
        self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None
    ) -> DiLoCoState:
        """Start the outer weights at the mean of the initial weights.

        Raises:
            UsageError: There are more fragments than parameters.
        """
        if self.fragments > x.shape[1]:
            raise UsageError(
                f"Cannot split {x.shape[1]} parameters into {self.fragments} fragments. Use fewer "
                "fragments."
            )
        center = average_weights(x, exchange).clone()
        return DiLoCoState(center=center, buffer=torch.zeros_like(center))

    def rest(self, state: DiLoCoState, x: Tensor, exchange: Exchange) -> Outcome[DiLoCoState]:
        """Apply the pending fragment once its delay has passed."""
        if state.pending < 0 or state.since < self.delay:
            return Outcome(x=x, state=state)
        return self._apply_fragment(state, x)

    def center(self, state: DiLoCoState) -> Tensor:
        """Return the outer weights."""
        return state.center

    def exchange_round(
        self, state: DiLoCoState, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[DiLoCoState]:
        """Take an outer step on the next fragment."""
        fragment = state.rounds % self.fragments
        piece = self._piece(fragment, x)
        center, buffer = state.center.clone(), state.buffer.clone()
        mean = average_weights(x[:, piece].contiguous(), exchange, center[:, piece])
        moved = center[:, piece] - mean
        velocity = buffer[:, piece] * self.outer_momentum + moved
        ahead = moved + velocity * self.outer_momentum if self.nesterov else velocity
        buffer[:, piece] = velocity
        center[:, piece] = center[:, piece] - ahead * self.outer_lr
        state = replace(
            state,
            since=0,
            rounds=state.rounds + 1,
            center=center,
            buffer=buffer,
            pending=fragment,
        )
        if self.delay == 0:
            return self._apply_fragment(state, x, is_round=True)
        return Outcome(x=x, state=state, is_round=True)

    def _apply_fragment(
        self, state: DiLoCoState, x: Tensor, *, is_round: bool = False
    ) -> Outcome[DiLoCoState]:
        piece = self._piece(state.pending, x)
        own = x[:, piece]
        x = x.clone()
        x[:, piece] = interpolate(state.center[:, piece].expand_as(own), own, self.mixing)
        rows = tuple(range(x.shape[0]))
        return Outcome(
            x=x,
            state=replace(state, pending=-1),
            pulls=(Pull(toward="mean", fraction=1 - self.mixing, rows=rows),),
            is_round=is_round,
        )

    def _piece(self, fragment: int, x: Tensor) -> slice:
        size = x.shape[1]
        return slice(size * fragment // self.fragments, size * (fragment + 1) // self.fragments)
