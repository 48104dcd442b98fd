"""All-reduce: every worker applies the mean gradient of the whole global batch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from torch import Size, Tensor

from shoal.errors import UsageError
from shoal.sync.base import Exchange, Signals, SyncRule
from shoal.sync.states import Counters


@dataclass(frozen=True, kw_only=True)
class AllReduce(SyncRule[Counters]):
    """Average gradients over all samples in every step, as DDP does, so that replicas stay equal.

    g = sum_i n_i g_i / sum_i n_i, where g_i is worker i's mean gradient over its n_i samples.

    Args:
        bucket_bytes: Approximate size of a gradient bucket, at least 1,024. A bucket is sent as soon as
            backward fills it. The default of 4 MiB overlaps well from a few million parameters up. It
            affects timing only.

    Raises:
        UsageError: ``bucket_bytes`` is below 1,024.

    Source: Synchronous minibatch SGD.
    """

    bucket_bytes: int = 4 << 20

    name = "allreduce"
    alone = "plain SGD: the mean over one worker is its own gradient"
    state_type = Counters

    def __post_init__(self) -> None:
        if self.bucket_bytes < 1024:
            raise UsageError(
                f"bucket_bytes must be at least 1,024, got {self.bucket_bytes}. The default is 4 MiB."
            )

    def init(self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None) -> Counters:
        """Start the step counters."""
        return Counters()

    def reduce_gradients(
        self, state: Counters, gradients: Tensor, exchange: Exchange, signals: Signals
    ) -> tuple[Tensor, Counters]:
        """Average the gradients, weighted by sample counts if given."""
        if exchange.workers == 1:
            return gradients, state
        mean = exchange.mean(gradients, weights=signals.counts)
        return mean.expand_as(gradients), state
