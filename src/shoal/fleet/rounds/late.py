"""A round with a snapshot that came in the background, as a sync rule sees it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torch import Tensor

from shoal.fleet.rounds.names import worker_number
from shoal.sync.asynchronous import AsyncExchange
from shoal.sync.scoring import choose_leader


class LateExchange(AsyncExchange):
    """An asynchronous exchange that reads from a downloaded leader snapshot.

    ``names`` and ``scores`` date from when the leader was chosen. ``arrived`` is None on the leader
    itself.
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
        """The leader's rank."""
        return choose_leader(self._scores, step=0)

    @property
    def row(self) -> Tensor | None:
        """The snapshot's weights, valid until the next download, or None on the leader."""
        return None if self._arrived is None else self._arrived["x"]

    def expect(self, parts: Sequence[str]) -> None:
        """Set the snapshot parts that the next ``from_workers`` calls return."""
        self._parts = list(parts)

    def scores(self, own: Sequence[float]) -> list[float]:
        """Return the scores that chose the leader."""
        return list(self._scores)

    def from_workers(self, x: Tensor, sources: Sequence[int]) -> Tensor:
        """Return the next part of the snapshot."""
        (rank,) = self.ranks
        if sources[rank] == rank:
            return x
        assert self._arrived is not None, "only a leader pulls without a snapshot"
        part = self._arrived[self._parts.pop(0)]
        return part.to(device=x.device, dtype=x.dtype).view(1, -1)
