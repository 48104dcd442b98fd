"""How a worker comes together with the others, as often as it takes until nobody is lost in it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from shoal.distributed.base import Meeting, MeetingWorld, Membership, Note
from shoal.errors import ExchangeFailed, UsageError
from shoal.fleet.progress import TrainingProgress
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.exchange import FleetExchange

T = TypeVar("T")

_CALLS = {"train": "trains", "deliver": "evaluates", "end": "has ended its epochs"}


class Meetings:
    """One worker's meetings, one after the other.

    Args:
        rounds: the sync rule in this process.
        world: in which the workers meet.
        progress: the fleet's.
        begin: brings the membership of the coming meeting, by way of :meth:`meet`.
        expected: what the others had come for, if this worker was given their state; else ``""``.
        opening: called before each attempt.
        exchanging: called once all are there.
        gathered: called before each ``act``, with the rule's state in place; may raise ExchangeFailed.

    Attributes:
        newcomers: names of those that were given a state in the present one.
        epoch: that of the fleet as it came together.
        healed_for: what ``expected`` said then.
    """

    def __init__(
        self,
        rounds: Rounds,
        world: MeetingWorld,
        progress: TrainingProgress,
        *,
        begin: Callable[[str], Membership],
        expected: Callable[[], str],
        opening: Callable[[], None],
        exchanging: Callable[[], None],
        gathered: Callable[[FleetExchange], None] = lambda _: None,
    ) -> None:
        self._rounds, self.world, self._progress = rounds, world, progress
        self._begin, self._expected = begin, expected
        self._opening, self._exchanging, self._gathered = opening, exchanging, gathered
        self._present: Meeting | None = None
        self._exchange: FleetExchange | None = None
        self.newcomers: frozenset[str] = frozenset()
        self.epoch = 0
        self.healed_for = ""

    @property
    def present(self) -> Meeting:
        """The last one."""
        assert self._present is not None, "a meeting comes first"
        return self._present

    @property
    def exchange(self) -> FleetExchange:
        """Its exchange."""
        assert self._exchange is not None, "a meeting comes first"
        return self._exchange

    @property
    def known(self) -> list[str]:
        """Names of those that came to it with a state of their own."""
        return [name for name in self.present.membership.names if name not in self.newcomers]

    def meet(self, note: Note, *, shrink_only: bool) -> Membership:
        """Wait until all others have come, or are gone."""
        self._present = self.world.meet(note, shrink_only=shrink_only)
        return self._present.membership

    def hold(
        self,
        kind: str,
        act: Callable[[FleetExchange], T],
        prepare: Callable[[], None] | None = None,
    ) -> T | None:
        """Come together for ``kind`` and act; anew without whoever is lost in it.

        Args:
            kind: what the meeting is for: ``train``, ``deliver`` or ``end``.
            act: can be repeated when it has raised ExchangeFailed.
            prepare: called when the membership is known, before the rule hears of it.

        Returns:
            What ``act`` did. None: the others have gone on to something else and given this worker their
            state for it; the exchange that they are in stays open.

        Raises:
            UsageError: they are in something else without that: their scripts make other calls.
        """
        while True:
            self._opening()
            try:
                exchange = self._gather(kind, prepare)
                return None if exchange is None else act(exchange)
            except ExchangeFailed:
                self.world.settle(None)

    def _gather(self, kind: str, prepare: Callable[[], None] | None) -> FleetExchange | None:
        """Come together, with the rule's state in place; None: see :meth:`hold`."""
        membership = self._begin(kind)
        self.epoch, self.healed_for = self._progress.epoch, self._expected()
        if self.healed_for not in ("", "open", kind):
            return None
        if prepare is not None:
            prepare()
        self._exchanging()
        lineage = self._progress.lineage
        notes = self.present.notes
        self.newcomers = frozenset(n for n, note in notes.items() if note.get("lineage") != lineage)
        self._check_kinds()
        key = f"{membership.token}.{self._progress.commits}"
        exchange = self._rounds.exchange(self.present, self.newcomers, key)
        me = membership.names[membership.ranks[0]]
        self._rounds.settle_in(exchange, self.newcomers, is_new=me in self.newcomers)
        self._gathered(exchange)
        self._exchange = exchange
        return exchange

    def _check_kinds(self) -> None:
        """Make sure that all who hold the same state have come for the same."""
        kinds = {name: str(self.present.notes[name].get("kind", "open")) for name in self.known}
        found = {kind: name for name, kind in kinds.items() if kind != "open"}
        if len(found) > 1:
            said = " and ".join(f"{name} {_CALLS[kind]}" for kind, name in found.items())
            raise UsageError(
                f"fleet = {said}; every worker makes the same calls in the same order; call fleet.evaluate and "
                "fleet.predict on all of them, not in `if fleet.is_primary`"
            )


def whole(note: Note, key: str) -> int:
    """A whole number that a worker said; 0 if it said none."""
    value = note.get(key)
    return value if isinstance(value, int) else 0
