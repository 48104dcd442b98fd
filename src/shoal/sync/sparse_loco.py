"""SparseLoCo: DiLoCo on the largest entries of each worker's update, at 2 bits each."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import torch
from torch import Size, Tensor

from shoal.scaling.checks import below_one, boolean, choice, fraction, integer, positive
from shoal.sync.base import Exchange, Outcome, RuleCapabilities, Signals
from shoal.sync.defaults import AUTO
from shoal.sync.periodic import PeriodicRule
from shoal.sync.states import PER_ROW, Counters
from shoal.sync.top_k import TopKCodec, average_messages
from shoal.sync.wire import average_weights


@dataclass(frozen=True, kw_only=True, eq=False)
class SparseLoCoState(Counters):
    """State of SparseLoCo.

    Attributes:
        center, buffer: ``[1, d]`` outer weights and momentum.
        error: ``[rows, d]`` unsent updates, with ``residual="buffer"``.
        outbox: ``[rows, bytes]`` messages that the next round applies, with ``overlap``. A joiner
            that copies a worker's weights copies it too, because they include it.
    """

    rounds: int = 0
    center: Tensor
    buffer: Tensor
    error: Tensor | None = field(default=None, metadata=PER_ROW)
    outbox: Tensor | None = field(default=None, metadata=PER_ROW)


@dataclass(frozen=True, kw_only=True)
class SparseLoCo(PeriodicRule[SparseLoCoState]):
    """Every ``sync_every`` steps, apply Nesterov SGD to the mean of the workers' compressed updates.

    Use it with AdamW on the slowest links. Each worker sends one message to every other, of about
    9 bits per kept entry at the default density. With the codec C and outer weights c::

        u = x - c + decay e;   m = C(u)
        D = mean m;   b <- mu b + D;   c <- c + outer_lr (D + mu b)
        x <- c + decay (u - m),  e = 0            with residual="replica"
        x <- c,                  e <- u - m       with residual="buffer"

    The run [chooses](sync-rules.md#what-the-run-chooses) the arguments that are ``"auto"``.

    Args:
        sync_every: Optimizer steps between rounds, >= 1.
        density: Share of the entries that a message holds, in (0, 1].
        outer_lr: Outer learning rate, > 0.
        outer_momentum: mu, in [0, 1).
        decay: Share of the unsent update that each round keeps, in [0, 1].
        residual: Whether the unsent update stays in the worker's weights, ``"replica"``, or in an error
            ``"buffer"`` of the model's size.
        overlap: Train on while the messages travel.

    Raises:
        UsageError: An argument is out of range.

    Source: Sarfi et al. 2025 (arXiv 2508.15706), which has ``residual="buffer"``, no outer momentum and
        no overlap.

    Deviates: Chunks are slices of the flat vector rather than tiles of each matrix.

    Example:
        >>> from shoal.sync.stacked import Stacked
        >>> rule = SparseLoCo(sync_every=1, density=0.5, outer_lr=1.0, outer_momentum=0.0, decay=1.0)
        >>> state = rule.init(torch.zeros(2, 2), Stacked(2))
        >>> x = torch.tensor([[4.0, 1.0], [-1.0, 8.0]])
        >>> outcome = rule.after_step(state, x, Stacked(2), Signals())
        >>> outcome.state.center.tolist(), outcome.x.tolist()
        ([[2.0, 4.0]], [[2.0, 5.0], [1.0, 4.0]])

    Note:
        - With ``overlap``, m travels while training continues, and the next round applies it. Until
          then x still includes m, and u excludes it so that it is not sent twice.
        - A sample counts as used once its round's message is applied, although its update may have
          arrived only in part.
        - During training the output model is the center c, which lacks the unsent parts and the steps
          since the last round. The first four periods and the final model use the workers' mean.
        - A joiner downloads the center and the outer momentum while the others train. Each worker keeps
          about one model's size of messages, from which the joiner catches up. Under SGD, Adam and
          AdamW the joiner starts with a fresh optimizer state.
        - A group, a simulated worker, and a worker that joins before the first rounds copy a whole
          replica instead.
    """

    sync_every: int = integer(AUTO)
    density: float = positive(1 / 32, high=1)
    outer_lr: float = positive(AUTO)
    outer_momentum: float = below_one(AUTO)
    decay: float = fraction(0.95)
    residual: Literal["replica", "buffer"] = choice("replica", "buffer")
    overlap: bool = boolean(False)

    name = "sparse_loco"
    alone = "the inner optimizer, with an outer Nesterov step on its own compressed updates"
    is_plain_alone = False
    state_type = SparseLoCoState
    center_place = "state"

    @property
    def capabilities(self) -> RuleCapabilities:
        """Evaluates the center during training, because a mean would send the dense model."""
        return RuleCapabilities(evaluates_center=True, overlaps=self.overlap)

    def create_codec(self, size: int) -> TopKCodec:
        """Return the codec for a model of ``size`` numbers."""
        return TopKCodec(size, self.density)

    def init(
        self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None
    ) -> SparseLoCoState:
        """Start the outer weights at the mean of the initial weights."""
        center = average_weights(x, exchange).clone()
        empty = torch.zeros(
            (len(x), self.create_codec(x.shape[1]).message_bytes), dtype=torch.uint8
        )
        return SparseLoCoState(
            center=center,
            buffer=torch.zeros_like(center),
            error=torch.zeros_like(x) if self.residual == "buffer" else None,
            outbox=empty if self.overlap else None,
        )

    def center(self, state: SparseLoCoState) -> Tensor:
        """Return the outer weights."""
        return state.center

    def next_messages(self, state: SparseLoCoState) -> Tensor | None:
        """Return the outbox."""
        return state.outbox

    def take_outer_step(
        self, center: Tensor, buffer: Tensor, messages: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return the center and outer momentum after a round with these ``[workers, bytes]`` messages."""
        mean = average_messages(self.create_codec(center.shape[1]), messages, like=center)
        if mean is None:  # the first round with overlap
            return center, buffer
        buffer = buffer * self.outer_momentum + mean
        return center + (mean + buffer * self.outer_momentum) * self.outer_lr, buffer

    def exchange_round(
        self, state: SparseLoCoState, x: Tensor, exchange: Exchange, signals: Signals
    ) -> Outcome[SparseLoCoState]:
        """Compress each row's update, and take an outer step on the messages that are due."""
        codec = self.create_codec(x.shape[1])

        def add_own(rows: Tensor, messages: Tensor | None, factor: float) -> Tensor:
            if messages is not None:
                for row, message in zip(rows, messages, strict=True):
                    codec.add_to(row, message, factor)
            return rows

        update = add_own(x - state.center, state.outbox, -1)
        if state.error is not None:
            update += state.error * self.decay
        messages = torch.stack([codec.encode(row) for row in update])
        unsent = add_own(update, messages, -1)

        due = exchange.gather(messages if state.outbox is None else state.outbox)
        center, buffer = self.take_outer_step(state.center, state.buffer, due)

        outbox = messages if self.overlap else None
        error = None if state.error is None else unsent
        x = center + unsent * self.decay if error is None else center.repeat(len(x), 1)
        state = replace(state, center=center, buffer=buffer, error=error, outbox=outbox)
        state = replace(state, since=0, rounds=state.rounds + 1)
        return Outcome(x=add_own(x, outbox, 1), state=state, is_round=True)
