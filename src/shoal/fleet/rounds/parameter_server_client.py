"""Rounds of one worker at the server: it visits the variable by itself, and waits for nobody but the answers.

Who keeps the variable is agreed on in meetings (:mod:`.custody`). Whoever does not find it there calls one, and
goes on with its visit afterwards.
"""

from __future__ import annotations

import uuid
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

from torch import Tensor

from shoal.errors import ExchangeFailed
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.http_transport import HttpCarrier
from shoal.fleet.rounds.names import worker_number
from shoal.fleet.rounds.parameter_server import ServerSeat
from shoal.fleet.rounds.parameter_server_failover import Custody
from shoal.fleet.rounds.snapshots import RowBoard
from shoal.sync.asynchronous import AsyncExchange
from shoal.sync.base import Event
from shoal.sync.traffic import TransferRecord
from shoal.transfer.serialization import TransferError
from shoal.transfer.variable import VariableClient, VariableMoved, VariableState


class ServerLost(Exception):
    """Nobody keeps the variable where this worker knows it."""


class _Door(Protocol):
    """Requests to whoever keeps the variable."""

    def fetch(self, like: Tensor) -> VariableState: ...

    def push(self, visitor: str, number: int, change: Tensor) -> int: ...


class _Here:
    """The same for the worker that keeps it."""

    def __init__(self, seat: ServerSeat) -> None:
        self._seat = seat

    def fetch(self, like: Tensor) -> VariableState:
        view = self._seat.view()
        assert view is not None, "a rule places its variable in init"
        return VariableState(value=view.value.to(like), visits=view.visits, counted=view.counted)

    def push(self, visitor: str, number: int, change: Tensor) -> int:
        return self._seat.add(visitor, number, change.detach().cpu())


class VisitExchange(AsyncExchange):
    """An :class:`~shoal.sync.base.Exchange` of one worker with the server.

    A visit that breaks off is made again from its beginning; what had been answered is answered as before.

    Args:
        names: of the workers, in rank order, this one's among them.
        me: this worker's name.
        fetch, push: ask the server.
    """

    def __init__(
        self,
        names: Sequence[str],
        me: str,
        fetch: Callable[[], Tensor],
        push: Callable[[Tensor], None],
    ) -> None:
        super().__init__(list(names).index(me), [worker_number(name) for name in names])
        self._fetch, self._push = fetch, push
        self._answers: list[Tensor | None] = []
        self._asked = 0

    def begin(self) -> None:
        """The visit begins, maybe again."""
        self._asked = 0

    def fetch(self, row: int) -> Tensor:
        """The server variable as it is now."""
        found = self._once(self._fetch)
        assert found is not None, "a visit asks for the same when it is made again"
        return found

    def push(self, row: int, change: Tensor) -> None:
        """Add to the server variable."""
        self._once(lambda: self._push(change))

    def _once(self, ask: Callable[[], Tensor | None]) -> Tensor | None:
        if self._asked == len(self._answers):
            self._answers.append(ask())
        self._asked += 1
        return self._answers[self._asked - 1]


class Visitor:
    """One worker's rounds under a rule with a server, in the background.

    It keeps two vectors of the size of its weights: its last view of the variable, and what it pushed last.

    Args:
        rounds: the rule in this process.
        carrier: its server gives the variable to others.
        board: of the run.
        name: this worker's.
        token: the run's secret.
        idle_seconds: the server is given up when it is silent for so long.
    """

    def __init__(
        self,
        rounds: Rounds,
        carrier: HttpCarrier,
        board: RowBoard,
        name: str,
        token: str,
        *,
        idle_seconds: float,
    ) -> None:
        self._rounds, self._carrier, self._board, self._name = rounds, carrier, board, name
        self._token, self._idle = token, idle_seconds
        self._seat = rounds.seat
        carrier.server.variable = self._seat
        rounds.server_variable = self.center
        self._custody = Custody(
            self._seat,
            board,
            name,
            visit=lambda worker, address: self._visit(worker, address, wire="fp32"),
            push_again=self._push_again,
        )
        # A resumed run has workers of the same names.
        self._visitor = uuid.uuid4().hex[:8]
        self._door: _Door = _Here(self._seat)
        self._under_way: VisitExchange | None = None
        # What was pushed last, its number, and whether it is unanswered.
        self._number = 0
        self._sent: Tensor | None = None
        self._is_open = False
        self.fetched_at = self.pushed_as = 0
        """How often the variable had been added to at the last fetch, and with the last push."""
        # Samples drawn up to each push of this worker's that is with it alone, and up to the last that is not.
        self._unseen: deque[tuple[int, int]] = deque()
        self._seen = 0
        self.names: dict[int, str] = {}
        """Those of the workers, by number."""

    # -- meetings -------------------------------------------------------------------------------------

    def forget(self) -> None:
        """This worker was given another one's state: nothing of it is this worker's to bring."""
        self._under_way = self._sent = None
        self._is_open = False
        self._custody.forget()

    def note(self) -> dict[str, object]:
        """What this worker tells the others about the variable when they meet."""
        return self._custody.note()

    def meet(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """Agree on who keeps the variable, and bring it there. Harmless when repeated.

        Raises:
            ExchangeFailed: somebody was lost in it.
        """
        events = self._custody.agree(exchange, step=self._rounds.steps)
        names = exchange.meeting.membership.names
        self.names = {worker_number(name): name for name in names}
        return events

    def center(self, exchange: FleetExchange) -> Tensor:
        """``[1, d]``, the variable as it is in a meeting, once agreed on its keeper, on all workers."""
        view = self._seat.view()
        assert view is not None
        source = exchange.meeting.membership.names.index(self._custody.keeper)
        exchange.has_talked = True  # all have it, or all meet again
        return exchange.row_of(source, view.value.to(self._rounds.flat.x))

    def hand_over(self) -> bool:
        """This worker will be gone, without a meeting: give others what it alone has; whether they have it."""
        return self._custody.hand_over()

    def outlived_by(self, drawn: int) -> int:
        """Of the samples drawn up to the last visit, those whose steps another worker has, too.

        What the server's worker pushes is with it alone until somebody else fetches.
        """
        if not self._custody.is_alone_with_it:
            self._unseen.clear()
            self._seen = drawn
            return drawn
        self._unseen.append((self.pushed_as, drawn))
        while self._unseen and self._unseen[0][0] <= self._seat.given:
            self._seen = self._unseen.popleft()[1]
        return self._seen

    # -- visits ---------------------------------------------------------------------------------------

    def opportunity(self, names: Sequence[str]) -> tuple[Event, ...]:
        """This worker's visit.

        Args:
            names: of the workers in the fleet, as far as is known here.

        Raises:
            ServerLost: the variable has to be brought to another worker first; then this goes on where it was.
        """
        present = list(names) if self._name in names else [*names, self._name]
        self._under_way = self._under_way or VisitExchange(
            present, self._name, self._fetch, self._push
        )
        self._under_way.begin()
        if self._seat.is_kept and self._custody.is_deposed:
            raise ServerLost("the others have gone on without this worker")
        try:
            with self._at_server():
                events = self._rounds.visit(self._under_way)
        except (TransferError, VariableMoved) as error:
            raise ServerLost(str(error)) from error
        self._under_way = None
        return events

    def before_meeting(self, names: Sequence[str]) -> tuple[Event, ...]:
        """One more visit, if there were steps since the last: newcomers and checkpoints get all of them."""
        has_met = bool(self._custody.keeper)
        return self.opportunity(names) if has_met and self._rounds.since else ()

    @property
    def is_under_way(self) -> bool:
        """Whether a visit has broken off; what it has asked for belongs to the present weights."""
        return self._under_way is not None

    def apply_arrived(self) -> tuple[Event, ...]:
        """Nothing comes later: a visit is over when it returns."""
        return ()

    def close(self) -> None:
        """Nothing of its own to free."""

    @contextmanager
    def _at_server(self) -> Iterator[None]:
        """With a door to whoever keeps the variable: this worker, if it was given it since the meeting."""
        if self._seat.is_kept:
            self._door = _Here(self._seat)
            yield
            return
        custody = self._custody
        with self._visit(custody.keeper, custody.address, wire=self._rounds.wire_name) as door:
            self._door = door
            yield

    def _fetch(self) -> Tensor:
        view = self._door.fetch(self._rounds.flat.x)
        self.fetched_at = self._custody.heard = view.visits
        self._seat.saw(view)
        return view.value

    def _push(self, change: Tensor) -> None:
        self._number += not self._is_open
        self._sent, self._is_open = change, True
        self.pushed_as = self._custody.heard = self._door.push(self._visitor, self._number, change)
        self._is_open = False

    def _push_again(self) -> None:
        """Where the variable is a view that was taken before: it counts once."""
        if self._sent is None:
            return
        try:
            with self._at_server():
                visits = self._door.push(self._visitor, self._number, self._sent)
        except (TransferError, VariableMoved) as error:
            raise ExchangeFailed(f"the last push could not be made again: {error}") from error
        self.pushed_as = self._custody.heard = visits

    @contextmanager
    def _visit(self, worker: str, address: str, *, wire: str) -> Iterator[VariableClient]:
        """Another worker's server; the bytes are counted."""
        door = VariableClient(address, self._token, wire=wire, idle_seconds=self._idle)
        try:
            yield door
        finally:
            door.close()
            ends = worker_number(self._name), worker_number(worker)
            traffic = self._rounds.traffic
            traffic.add(TransferRecord(kind="push", workers=ends, size=door.pushed_bytes))
            traffic.add(TransferRecord(kind="fetch", workers=ends[::-1], size=door.fetched_bytes))
            self._carrier.visited(door)
