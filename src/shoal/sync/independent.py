"""Independent training: the no-communication baseline."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from torch import Size, Tensor

from shoal.sync.base import Exchange, RuleCapabilities, SyncRule
from shoal.sync.states import Counters


@dataclass(frozen=True, kw_only=True)
class Independent(SyncRule[Counters]):
    """Train every worker separately, without communication.

    Use it as a control. On an easy task, the best or the mean of independent workers can look like a
    speedup.

    Source: A baseline, not a published algorithm.
    """

    name = "independent"
    alone = "plain SGD"
    state_type = Counters

    @property
    def capabilities(self) -> RuleCapabilities:
        """Workers cannot harm each other, and the best one is the output."""
        return replace(
            super().capabilities,
            default_output="leader",
            recovers_nonfinite=True,
            supports_async=True,
        )

    def init(self, x: Tensor, exchange: Exchange, layout: Sequence[Size] | None = None) -> Counters:
        """Start the step counters."""
        return Counters()
