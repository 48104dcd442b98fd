"""A round with a snapshot that came in the background, as a sync rule sees it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torch import Tensor

from shoal.fleet.rounds.names import worker_number
from shoal.sync.asynchronous import AsyncExchange
from shoal.sync.scoring import choose_leader


class LateExchange(AsyncExchange):
    """An :class:`~shoal.sync.base.Exchange` of one worker with a snapshot that it has received.

    Args:
        names: all workers known at the opportunity, in rank order.
        me: this worker's name.
        scores: what each said of itself then.
        arrived: the leader's snapshot; None where this worker leads.
    """

    def __init__(
        self,
        names: Sequence[str],
        me: str,
        scores: Sequence[float],
        arrived: Mapping[str, Tensor] | None,
    ) -> None:
        super().__init__(list(names).index(me), [worker_number(name) for name in names])
        self._scores, self._arrived = list(scores), arrived
        self._parts = ["x"]

    @property
    def leader(self) -> int:
        """Rank of the one whose snapshot it is, or of this worker."""
        return choose_leader(self._scores, step=0)

    @property
    def row(self) -> Tensor | None:
        """``[d]``, the snapshot's weights, until the next one is taken; None where this worker leads."""
        return None if self._arrived is None else self._arrived["x"]

    def expect(self, parts: Sequence[str]) -> None:
        """Which parts of the snapshot are asked for next, in that order."""
        self._parts = list(parts)

    def scores(self, own: Sequence[float]) -> list[float]:
        """Those of the opportunity."""
        return list(self._scores)

    def from_workers(self, x: Tensor, sources: Sequence[int]) -> Tensor:
        """The next part of the snapshot."""
        (rank,) = self.ranks
        if sources[rank] == rank:
            return x
        assert self._arrived is not None, "only a leader pulls without a snapshot"
        part = self._arrived[self._parts.pop(0)]
        return part.to(device=x.device, dtype=x.dtype).view(1, -1)
