"""Which worker keeps the server variable that others visit, and how it gets to the next one.

The first in rank of those that stay after a meeting keeps it, and the next has a copy from every meeting. A
keeper that leaves without a meeting, or ends with an error, gives the variable to the next itself. If it is
lost, the freshest view becomes the variable. A view is what its worker fetched last, so of each living worker
at most its last push can be missing: all give theirs again in that very meeting, under its old number, and it
counts once.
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
    """One worker's part in it.

    Args:
        seat: its view of the variable, or the variable.
        board: of the run.
        name: this worker's.
        visit: opens a connection to another worker, by name and address, on which numbers travel as they are.
        push_again: gives whoever keeps the variable what this worker pushed last; may raise ExchangeFailed.

    Attributes:
        keeper: its name; empty before the first meeting.
        address: of its weights' server.
        heard: how often the variable had been added to, as far as this worker knows.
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
        # While the variable is a view whose missing pushes have not all come again: whose, and what was known.
        self._loss: Mapping[str, object] | None = None

    def forget(self) -> None:
        """This worker was given another one's state: it knows nothing of the variable."""
        self.keeper = self.address = ""
        self._heirs, self._loss, self.heard = [], None, 0

    def note(self) -> dict[str, object]:
        """What this worker tells the others about the variable when they meet."""
        return {
            "has_server": self._seat.is_kept,
            "heard": self.heard,
            "met": self._seat.met,
            "loss": self._loss,
        }

    @property
    def is_deposed(self) -> bool:
        """Whether those on the board have met without this worker, and another keeps the variable by now."""
        return any(
            whole(posted.row, "met") > self._seat.met for posted in self._board.rows().values()
        )

    @property
    def is_alone_with_it(self) -> bool:
        """Whether this worker has the variable, and others would have to do without what only it has."""
        return self._seat.is_kept and bool(self._heirs)

    # -- in a meeting ---------------------------------------------------------------------------------

    def agree(self, exchange: FleetExchange, *, step: int) -> tuple[Event, ...]:
        """Agree on who keeps the variable, and bring it there. Harmless when repeated.

        Args:
            exchange: of the meeting; all its workers call this, and confirm it afterwards.
            step: for the event.

        Returns:
            On the keeper, that the variable was lost with another.

        Raises:
            ExchangeFailed: somebody was lost in it.
        """
        if exchange is self._agreed_in:
            return ()
        meeting = exchange.meeting
        names, notes = meeting.membership.names, meeting.notes
        if self._seat.is_kept and not notes[self._name].get("has_server"):
            raise ExchangeFailed("this worker was given the server variable after it had called")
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
        """Keep what ``source`` has; that one lets go of it when all know that it has come."""
        view = self._seat.view() if source == self._name else self._fetched(source, exchange)
        assert view is not None, "a rule places its variable in init"
        own = VariableState(value=view.value.cpu(), visits=view.visits, counted=view.counted)
        self._seat.take(own, is_kept=True)

    def _fetched(self, source: str, exchange: FleetExchange) -> VariableState:
        """The variable, or a view of it, from another worker."""
        view = self._seat.view()
        assert view is not None, "every worker was given a view when it came"
        try:
            with self._visit(source, str(exchange.meeting.notes[source]["weights"])) as door:
                return door.fetch(view.value)
        except TransferError as error:
            raise ExchangeFailed(
                f"{source}: its view of the server did not come: {error}"
            ) from error

    def _make_good(self, exchange: FleetExchange, step: int) -> tuple[Event, ...]:
        """After a loss, what the living pushed last is pushed again."""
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

    # -- without a meeting ----------------------------------------------------------------------------

    def hand_over(self) -> bool:
        """This worker will be gone: the next in rank that can be reached keeps the variable from now on.

        Whoever visits this one afterwards is sent away, and calls a meeting.

        Returns:
            False: nobody could be reached, and the variable is lost with this worker.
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
    """Who has seen the most visits, the first in rank of several."""
    return max(names, key=lambda name: whole(notes[name], "visits"), default=None)


def _loss(known: Sequence[str], notes: Mapping[str, Note]) -> dict[str, object] | None:
    """Nobody has the variable: whose view takes its place; None where there was none yet."""
    source = _freshest(known, notes)
    if source is None:
        return None
    heard = max(whole(notes[name], "heard") for name in known)
    return {"worker": worker_number(source), "heard": heard}


def _is_behind(heir: str, known: Sequence[str], notes: Mapping[str, Note]) -> bool:
    """Whether the variable has been added to since a worker saw it: each knows of its own last push."""
    heard = max((whole(notes[name], "heard") for name in known), default=0)
    return heir not in known or whole(notes[heir], "visits") < heard
