"""Pull from and push to the parameter server asynchronously.

A client that cannot reach the primary requests a sync point, where workers choose a new one
(:mod:`.parameter_server_failover`). It then resumes its round.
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
    """The primary is unreachable or no longer hosts the parameter server."""


class _Door(Protocol):
    def fetch(self, like: Tensor) -> VariableState: ...

    def push(self, visitor: str, number: int, change: Tensor) -> int: ...


class _Here:
    def __init__(self, seat: ServerSeat) -> None:
        self._seat = seat

    def fetch(self, like: Tensor) -> VariableState:
        view = self._seat.view()
        assert view is not None, "a rule places its variable in init"
        return VariableState(value=view.value.to(like), visits=view.visits, counted=view.counted)

    def push(self, visitor: str, number: int, change: Tensor) -> int:
        return self._seat.add(visitor, number, change.detach().cpu())


class VisitExchange(AsyncExchange):
    """A retryable exchange with the server. On a retry, completed calls return their first result."""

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
        """Start or restart the round."""
        self._asked = 0

    def fetch(self, row: int) -> Tensor:
        """Pull the server's value."""
        found = self._once(self._fetch)
        assert found is not None, "a retried round must make the same calls"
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
    """Runs one worker's asynchronous rounds under a parameter server rule.

    It keeps two model-sized vectors for failover: the last value pulled and the last update pushed. The
    server counts as lost after ``idle_seconds`` without a response.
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
        # Worker names repeat after a resume, so they cannot identify clients.
        self._visitor = uuid.uuid4().hex[:8]
        self._door: _Door = _Here(self._seat)
        self._under_way: VisitExchange | None = None
        # The last push: its sequence number, its update, and whether it awaits a reply.
        self._number = 0
        self._sent: Tensor | None = None
        self._is_open = False
        self.fetched_at = self.pushed_as = 0
        """Server versions at the last pull and after the last push."""
        # (version, samples drawn) for each push that no peer has pulled yet.
        self._unseen: deque[tuple[int, int]] = deque()
        self._seen = 0
        self.names: dict[int, str] = {}
        """Worker names by number."""

    def forget(self) -> None:
        """Drop pending work after loading another worker's state."""
        self._under_way = self._sent = None
        self._is_open = False
        self._custody.forget()

    def note(self) -> dict[str, object]:
        """Return this worker's metadata for a sync point."""
        return self._custody.note()

    def meet(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """Agree on the primary at a sync point. Safe to repeat after ExchangeFailed."""
        events = self._custody.agree(exchange, step=self._rounds.steps)
        names = exchange.meeting.membership.names
        self.names = {worker_number(name): name for name in names}
        return events

    def center(self, exchange: FleetExchange) -> Tensor:
        """Broadcast the primary's value at a sync point."""
        view = self._seat.view()
        assert view is not None
        source = exchange.meeting.membership.names.index(self._custody.keeper)
        # If any worker misses the broadcast, all must retry.
        exchange.has_talked = True
        return exchange.row_of(source, view.value.to(self._rounds.flat.x))

    def hand_over(self) -> bool:
        """Pass the server to a backup before disconnecting. Return False if that fails."""
        return self._custody.hand_over()

    def outlived_by(self, drawn: int) -> int:
        """Return how many drawn samples have updates that would survive this worker's failure.

        The primary's own pushes are not safe until another worker pulls them.
        """
        if not self._custody.is_alone_with_it:
            self._unseen.clear()
            self._seen = drawn
            return drawn
        self._unseen.append((self.pushed_as, drawn))
        while self._unseen and self._unseen[0][0] <= self._seat.given:
            self._seen = self._unseen.popleft()[1]
        return self._seen

    def opportunity(self, names: Sequence[str]) -> tuple[Event, ...]:
        """Run this worker's round.

        Raises:
            ServerLost: Failover is needed. Calling again afterwards resumes the round.
        """
        present = list(names) if self._name in names else [*names, self._name]
        self._under_way = self._under_way or VisitExchange(
            present, self._name, self._fetch, self._push
        )
        self._under_way.begin()
        if self._seat.is_kept and self._custody.is_deposed:
            raise ServerLost("another worker has become the primary")
        try:
            with self._at_server():
                events = self._rounds.visit(self._under_way)
        except (TransferError, VariableMoved) as error:
            raise ServerLost(str(error)) from error
        self._under_way = None
        return events

    def before_meeting(self, names: Sequence[str]) -> tuple[Event, ...]:
        """Push any steps since the last round, so that joiners and checkpoints include them."""
        has_met = bool(self._custody.keeper)
        return self.opportunity(names) if has_met and self._rounds.since else ()

    @property
    def is_under_way(self) -> bool:
        """Whether an interrupted round must finish before the weights change."""
        return self._under_way is not None

    def apply_arrived(self) -> tuple[Event, ...]:
        """Do nothing, because server rounds finish before they return."""
        return ()

    def close(self) -> None:
        """Do nothing, because connections last only one round."""

    @contextmanager
    def _at_server(self) -> Iterator[None]:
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
        """Resend the last push after a failover. Its sequence number prevents double counting."""
        if self._sent is None:
            return
        try:
            with self._at_server():
                visits = self._door.push(self._visitor, self._number, self._sent)
        except (TransferError, VariableMoved) as error:
            raise ExchangeFailed(f"Could not resend the last push: {error}") from error
        self.pushed_as = self._custody.heard = visits

    @contextmanager
    def _visit(self, worker: str, address: str, *, wire: str) -> Iterator[VariableClient]:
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
