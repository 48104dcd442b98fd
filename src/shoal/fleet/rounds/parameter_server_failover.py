"""Choose the worker that hosts the parameter server, and recover when it fails.

At each sync point, the lowest staying rank becomes the primary, and the next takes a backup. A primary
that exits in between hands the server over itself. If it is killed, the newest cached copy takes over.
That copy can lack at most the last push of each live worker, so all resend theirs under the same sequence
number.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress

from shoal.distributed.base import Note
from shoal.errors import ExchangeFailed
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.names import worker_number
from shoal.fleet.rounds.parameter_server import ServerSeat
from shoal.fleet.rounds.snapshots import RowBoard
from shoal.fleet.rounds.sync_point import whole
from shoal.sync.base import Event
from shoal.transfer.serialization import TransferError
from shoal.transfer.variable import VariableClient, VariableState


class Custody:
    """One worker's side of the failover protocol.

    Args:
        visit: Opens a full-precision connection to a worker, by name and address.
        push_again: Resends this worker's last push. May raise ExchangeFailed.

    Attributes:
        keeper: The primary's name; empty before the first sync point.
        address: The address of its weight server.
        heard: The newest server version that this worker knows of.
    """

    def __init__(
        self,
        seat: ServerSeat,
        board: RowBoard,
        name: str,
        *,
        visit: Callable[[str, str], AbstractContextManager[VariableClient]],
        push_again: Callable[[], None],
    ) -> None:
        self._seat, self._board, self._name = seat, board, name
        self._visit, self._push_again = visit, push_again
        self.keeper = self.address = ""
        self.heard = 0
        self._heirs: list[tuple[str, str]] = []
        self._agreed_in: FleetExchange | None = None
        # Set from the loss of a primary until all pushes have been resent.
        self._loss: Mapping[str, object] | None = None

    def forget(self) -> None:
        """Reset after loading another worker's state."""
        self.keeper = self.address = ""
        self._heirs, self._loss, self.heard = [], None, 0

    def note(self) -> dict[str, object]:
        """Return this worker's metadata for a sync point."""
        return {
            "has_server": self._seat.is_kept,
            "heard": self.heard,
            "met": self._seat.met,
            "loss": self._loss,
        }

    @property
    def is_deposed(self) -> bool:
        """Whether the others have chosen a primary at a sync point that this worker missed."""
        return any(
            whole(posted.row, "met") > self._seat.met for posted in self._board.rows().values()
        )

    @property
    def is_alone_with_it(self) -> bool:
        """Whether this worker is the primary and has peers that depend on it."""
        return self._seat.is_kept and bool(self._heirs)

    def agree(self, exchange: FleetExchange, *, step: int) -> tuple[Event, ...]:
        """Choose the primary and move the server there. This collective call is safe to repeat.

        The caller must confirm the exchange afterwards. After a recovery, the new primary returns a
        ``server_lost`` event.
        """
        if exchange is self._agreed_in:
            return ()
        meeting = exchange.meeting
        names, notes = meeting.membership.names, meeting.notes
        if self._seat.is_kept and not notes[self._name].get("has_server"):
            raise ExchangeFailed("This worker became the primary after sending its metadata.")
        known = [name for name in names if name not in exchange.newcomers]
        stay = [name for name in names if name not in meeting.leaving]
        keeper = stay[0] if stay else names[0]
        had = _freshest([name for name in known if notes[name].get("has_server")], notes)
        loss = _loss(known, notes) if had is None else notes[had].get("loss")
        self._loss = loss if isinstance(loss, Mapping) else None
        self._seat.met = 1 + max((whole(notes[name], "met") for name in known), default=0)
        if had != keeper:
            if self._name == keeper:
                self._take_over(had or _freshest(known, notes) or keeper, exchange)
            exchange.has_talked = True
            exchange.confirm()
            self.heard = 0
        self._seat.confirm(is_kept=self._name == keeper)
        self.keeper, self.address = keeper, str(notes[keeper]["weights"])
        self._heirs = [(name, str(notes[name]["weights"])) for name in stay if name != self._name]
        events = self._make_good(exchange, step)
        if len(stay) > 1 and known and (had != keeper or _is_behind(stay[1], known, notes)):
            exchange.has_talked = True
            if self._name == stay[1]:
                self._seat.take(self._fetched(keeper, exchange))
        if self._name == keeper:
            self._board.post({"met": self._seat.met})
        self._agreed_in = exchange
        return events

    def _take_over(self, source: str, exchange: FleetExchange) -> None:
        view = self._seat.view() if source == self._name else self._fetched(source, exchange)
        assert view is not None, "a rule places its variable in init"
        own = VariableState(value=view.value.cpu(), visits=view.visits, counted=view.counted)
        self._seat.take(own, is_kept=True)

    def _fetched(self, source: str, exchange: FleetExchange) -> VariableState:
        view = self._seat.view()
        assert view is not None, "every worker was given a view when it came"
        try:
            with self._visit(source, str(exchange.meeting.notes[source]["weights"])) as door:
                return door.fetch(view.value)
        except TransferError as error:
            raise ExchangeFailed(
                f"Could not fetch the parameter server's state from {source}: {error}"
            ) from error

    def _make_good(self, exchange: FleetExchange, step: int) -> tuple[Event, ...]:
        loss = self._loss
        if loss is None:
            return ()
        self._push_again()
        exchange.has_talked = True
        exchange.confirm()
        self._loss = None
        if self._name != self.keeper:
            return ()
        visits = self._seat.visits
        missing = max(0, whole(loss, "heard") - visits)
        values = {"worker": whole(loss, "worker"), "visits": visits, "missing": missing}
        return (Event(kind="server_lost", step=step, values=values),)

    def hand_over(self) -> bool:
        """Pass the server to the first reachable backup. Return False if there is none.

        Later requests to this worker are rejected, which makes their senders request a sync point.
        """
        if not self._heirs or self.is_deposed:
            return True
        view = self._seat.release()
        if view is None:
            return True
        for name, address in self._heirs:
            with suppress(TransferError), self._visit(name, address) as door:
                door.hand_over(view, self._seat.met)
                return True
        return False


def _freshest(names: Sequence[str], notes: Mapping[str, Note]) -> str | None:
    return max(names, key=lambda name: whole(notes[name], "visits"), default=None)


def _loss(known: Sequence[str], notes: Mapping[str, Note]) -> dict[str, object] | None:
    """Describe which copy replaces a lost server, or return None at the start of a run."""
    source = _freshest(known, notes)
    if source is None:
        return None
    heard = max(whole(notes[name], "heard") for name in known)
    return {"worker": worker_number(source), "heard": heard}


def _is_behind(heir: str, known: Sequence[str], notes: Mapping[str, Note]) -> bool:
    heard = max((whole(notes[name], "heard") for name in known), default=0)
    return heir not in known or whole(notes[heir], "visits") < heard
