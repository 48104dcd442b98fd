"""Sync points: quorums at which workers all-gather metadata and then communicate."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from shoal.distributed.base import Membership, SyncMetadata, SyncPoint, SyncPointWorld
from shoal.errors import ExchangeFailed, UsageError
from shoal.fleet.progress import TrainingProgress
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.session import Collective

T = TypeVar("T")

_CALLS = {"train": "trains", "output": "evaluates", "end": "has ended its epochs"}


class SyncPointRunner:
    """Runs one worker's sync points, retrying each until no peer fails in it.

    Args:
        begin: Forms the next membership by calling :meth:`meet`.
        expected: Returns the peers' operation if this worker was just healed, otherwise ``""``.
        exchanging: Called once all workers have arrived.
        gathered: Called before each action, once the rule is initialized. May raise ExchangeFailed.
        interrupted: Called when a peer fails during an action, which may be partly done.

    Attributes:
        joiners: The workers that loaded a state at the current sync point.
        epoch: The fleet's epoch when the sync point began.
        healed_for: The result of ``expected`` at that time.
    """

    def __init__(
        self,
        rounds: SyncDriver,
        world: SyncPointWorld,
        progress: TrainingProgress,
        *,
        begin: Callable[[Collective], Membership],
        expected: Callable[[], str],
        exchanging: Callable[[], None],
        gathered: Callable[[FleetExchange], None] = lambda _: None,
        interrupted: Callable[[], None] = lambda: None,
    ) -> None:
        self._rounds, self.world, self._progress = rounds, world, progress
        self._begin, self._expected = begin, expected
        self._exchanging, self._gathered, self._interrupted = exchanging, gathered, interrupted
        self._present: SyncPoint | None = None
        self._exchange: FleetExchange | None = None
        self.joiners: frozenset[str] = frozenset()
        self.epoch = 0
        self.healed_for = ""

    @property
    def present(self) -> SyncPoint:
        """The latest sync point."""
        assert self._present is not None, "no sync point has been opened"
        return self._present

    @property
    def exchange(self) -> FleetExchange:
        """The latest sync point's exchange."""
        assert self._exchange is not None, "no sync point has been opened"
        return self._exchange

    @property
    def known(self) -> list[str]:
        """The workers that arrived with their own state."""
        return [name for name in self.present.membership.names if name not in self.joiners]

    def meet(self, note: SyncMetadata, *, shrink_only: bool) -> Membership:
        """Wait until every peer has arrived or failed."""
        self._present = self.world.meet(note, shrink_only=shrink_only)
        return self._present.membership

    def run(
        self,
        kind: Collective,
        act: Callable[[FleetExchange], T],
        prepare: Callable[[], None] | None = None,
    ) -> T | None:
        """Open a sync point of ``kind`` and return ``act(exchange)``, retrying after peer failures.

        ``prepare`` runs once the membership is known. The result is None if the peers have moved on and
        healed this worker into their operation, which stays open.

        Raises:
            UsageError: Workers with the same state have made different calls.
        """
        while True:
            exchange = None
            try:
                exchange = self._gather(kind, prepare)
                return None if exchange is None else act(exchange)
            except ExchangeFailed:
                self.world.settle(None)
                if exchange is not None:
                    self._interrupted()

    def _gather(self, kind: Collective, prepare: Callable[[], None] | None) -> FleetExchange | None:
        membership = self._begin(kind)
        self.epoch, self.healed_for = self._progress.epoch, self._expected()
        if self.healed_for not in ("", "open", kind):
            return None
        if prepare is not None:
            prepare()
        self._exchanging()
        lineage = self._progress.lineage
        notes = self.present.notes
        self.joiners = frozenset(n for n, note in notes.items() if note.get("lineage") != lineage)
        self._check_kinds()
        key = f"{membership.token}.{self._progress.commits}"
        exchange = self._rounds.exchange(self.present, self.joiners, key)
        me = membership.names[membership.ranks[0]]
        self._rounds.admit(exchange, self.joiners, is_new=me in self.joiners)
        self._gathered(exchange)
        self._exchange = exchange
        return exchange

    def _check_kinds(self) -> None:
        kinds = {name: str(self.present.notes[name].get("kind", "open")) for name in self.known}
        found = {kind: name for name, kind in kinds.items() if kind != "open"}
        if len(found) > 1:
            description = " and ".join(f"{name} {_CALLS[kind]}" for kind, name in found.items())
            raise UsageError(
                f"Workers made different calls: {description}. Call fleet.evaluate and fleet.predict on all "
                "of them, not inside `if fleet.is_primary`."
            )


def read_int(note: SyncMetadata, key: str) -> int:
    """Read an integer from sync metadata, defaulting to 0."""
    value = note.get(key)
    return value if isinstance(value, int) else 0
