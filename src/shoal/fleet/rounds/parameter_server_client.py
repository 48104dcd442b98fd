"""Pull from and push to the parameter server asynchronously.

A client that cannot reach the primary requests a sync point, where workers choose a new one
(:mod:`.parameter_server_failover`). It then resumes its round.

A push carries the positions that the server lacks, and a pull returns the server's coverage. Whichever
workers die, the server's value and its coverage therefore include the same pushes.

Updates that are not finite never reach the server. Their samples are discarded at the next sync point,
because a sample that overflows every time would keep its epoch from ending if it were trained again.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial

from torch import Tensor

from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.transfer.parameter_server import (
    ParameterServerConnection,
    ParameterServerState,
    PrimaryChanged,
    Push,
)
from shoal.distributed.transfer.serialization import TransferError
from shoal.errors import ExchangeFailed
from shoal.fleet.rounds.async_leader import AsyncRounds, StatusStore
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.exchange import FleetExchange, worker_number
from shoal.fleet.rounds.messages import Message
from shoal.fleet.rounds.parameter_server import ParameterServer
from shoal.fleet.rounds.parameter_server_failover import ParameterServerFailover
from shoal.fleet.rounds.transport import HttpTransport
from shoal.sync.asynchronous import AsyncExchange
from shoal.sync.base import Event
from shoal.sync.scoring import finite_rows


class ServerLost(Exception):
    """The primary is unreachable or no longer hosts the parameter server."""


class _LocalConnection:
    def __init__(self, server_state: ParameterServer) -> None:
        self._server_state = server_state

    def fetch(self, like: Tensor) -> ParameterServerState:
        view = self._server_state.view()
        assert view is not None, "a rule places its variable in init"
        return replace(view, value=view.value.to(like))

    def push(self, push: Push) -> int:
        return self._server_state.add(replace(push, change=push.change.detach().cpu()))


class ParameterServerExchange(AsyncExchange):
    """A retryable exchange with the server. On a retry, completed calls return their first result."""

    def __init__(
        self,
        names: Sequence[str],
        me: str,
        fetch: Callable[[], Tensor],
        push: Callable[[Tensor], None],
    ) -> None:
        super().__init__(list(names).index(me), [worker_number(name) for name in names])
        self._fetch = fetch
        self._push = push
        self._answers: list[Tensor | None] = []
        self._asked = 0

    def begin(self) -> None:
        """Start or restart the round."""
        self._asked = 0

    def fetch(self, row: int) -> Tensor:
        """Pull the server's value."""
        found = self._call_or_replay(self._fetch)
        assert found is not None, "a retried round must make the same calls"
        return found

    def push(self, row: int, change: Tensor) -> None:
        """Add to the server variable."""
        self._call_or_replay(lambda: self._push(change))

    def _call_or_replay(self, ask: Callable[[], Tensor | None]) -> Tensor | None:
        if self._asked == len(self._answers):
            self._answers.append(ask())
        self._asked += 1
        return self._answers[self._asked - 1]


@dataclass
class _LastRound:
    """What a client keeps of its last pull and push.

    Attributes:
        pulled: The server's coverage at the pull.
        is_open: Whether the push awaits a reply.
        is_rejected: Whether the server drops the push.
    """

    pulled: Coverage = EMPTY
    push: Push | None = None
    is_open: bool = False
    is_rejected: bool = False


class ParameterServerClient(AsyncRounds):
    """Runs one worker's asynchronous rounds under a parameter server rule.

    It keeps two model-sized vectors for failover: the last value pulled and the last update pushed. The
    server counts as lost after ``idle_seconds`` without a response.
    """

    def __init__(
        self,
        rounds: SyncDriver,
        transport: HttpTransport,
        status_store: StatusStore,
        name: str,
        token: str,
        *,
        idle_seconds: float,
    ) -> None:
        self._rounds = rounds
        self._transport = transport
        self._name = name
        self._open_connection = partial(
            ParameterServerConnection, token=token, idle_seconds=idle_seconds
        )
        self._server_state = rounds.server_state
        transport.server.variable = self._server_state
        rounds.server_variable = self.center
        self._failover = ParameterServerFailover(
            self._server_state,
            status_store,
            name,
            connect=lambda worker, address: self._connect(worker, address, wire="fp32"),
            push_again=self._push_again,
        )
        # Worker names repeat after a resume, so they cannot identify clients.
        self._client = uuid.uuid4().hex[:8]
        self._connection: ParameterServerConnection | _LocalConnection = _LocalConnection(
            self._server_state
        )
        self._pending_exchange: ParameterServerExchange | None = None
        self._number = 0  # of the last push
        self._last = _LastRound()
        self.fetched_at = 0
        self.pushed_as = 0
        """Server versions at the last pull and after the last push."""
        self.names: dict[int, str] = {}
        """Worker names by number."""

    def forget(self) -> None:
        """Drop pending work after loading another worker's state."""
        self._pending_exchange = None
        self._last = _LastRound()
        self._failover.forget()

    def report(self) -> Message:
        """Return this worker's view of the server, for a sync point."""
        return self._failover.report()

    def on_quorum(self, exchange: FleetExchange) -> tuple[Event, ...]:
        """Agree on the primary at a sync point. Safe to repeat after ExchangeFailed."""
        events = self._failover.agree(exchange, step=self._rounds.steps)
        names = exchange.sync_point.membership.names
        self.names = {worker_number(name): name for name in names}
        return events

    def center(self, exchange: FleetExchange) -> Tensor:
        """Broadcast the primary's value at a sync point."""
        view = self._server_state.view()
        assert view is not None
        source = exchange.sync_point.membership.names.index(self._failover.primary)
        # If any worker misses the broadcast, all must retry.
        exchange.needs_confirmation = True
        return exchange.row_of(source, view.value.to(self._rounds.flat.x))

    def hand_over(self) -> bool:
        """Pass the server to a backup before disconnecting. Return False if that fails."""
        return self._failover.hand_over()

    def shared_coverage(self, exchange: FleetExchange) -> Coverage:
        """Broadcast the server's coverage, which can include pushes of workers that have since died."""
        is_primary = self._server_state.is_primary
        own = self._server_state.coverage.encode() if is_primary else ""
        return Coverage.union(map(Coverage.decode, exchange.gather_text(own)))

    def run_round(self, names: Sequence[str]) -> tuple[Event, ...]:
        """Run this worker's round.

        Raises:
            ServerLost: Failover is needed. Calling again afterwards resumes the round.
        """
        present = list(names) if self._name in names else [*names, self._name]
        self._pending_exchange = self._pending_exchange or ParameterServerExchange(
            present, self._name, self._fetch, self._push
        )
        self._pending_exchange.begin()
        if self._server_state.is_primary and self._failover.is_demoted:
            raise ServerLost("another worker has become the primary")
        try:
            with self._connect_to_primary():
                events = self._rounds.run_server_round(self._pending_exchange)
        except (TransferError, PrimaryChanged) as error:
            raise ServerLost(str(error)) from error
        self._pending_exchange = None
        rounds = self._rounds
        if self._last.is_rejected or any(event.kind == "replaced" for event in events):
            rounds.dropped |= rounds.coverage - self._last.pulled
            rounds.coverage = EMPTY
        self._last.is_rejected = False
        rounds.coverage |= self._last.pulled
        return events

    def flush(self, names: Sequence[str]) -> tuple[Event, ...]:
        """Push any steps since the last round, so that joiners and checkpoints include them."""
        return self.run_round(names) if self._failover.primary and self._rounds.since else ()

    @property
    def is_interrupted(self) -> bool:
        """Whether an interrupted round must finish before the weights change."""
        return self._pending_exchange is not None

    @contextmanager
    def _connect_to_primary(self) -> Iterator[None]:
        if self._server_state.is_primary:
            self._connection = _LocalConnection(self._server_state)
            yield
            return
        failover = self._failover
        with self._connect(
            failover.primary, failover.address, wire=self._rounds.wire_name
        ) as connection:
            self._connection = connection
            yield

    def _fetch(self) -> Tensor:
        view = self._connection.fetch(self._rounds.flat.x)
        self.fetched_at = view.version
        self._failover.known_version = self.fetched_at
        self._server_state.cache_pull(view)
        self._last.pulled = view.coverage
        return view.value

    def _push(self, change: Tensor) -> None:
        self._number += not self._last.is_open
        self._last.is_open = True
        self._last.is_rejected |= not bool(finite_rows(change).all())
        self._last.push = Push(
            sender=self._client,
            number=self._number,
            change=change,
            coverage=self._rounds.coverage - self._server_state.coverage,
            term=self._server_state.term,
        )
        self.pushed_as = self._connection.push(self._last.push)
        self._failover.known_version = self.pushed_as
        self._last.is_open = False

    def _push_again(self) -> None:
        """Resend the last push after a failover. Its sequence number prevents double counting."""
        if self._last.push is None:
            return
        try:
            with self._connect_to_primary():
                version = self._connection.push(
                    replace(self._last.push, term=self._server_state.term)
                )
        except (TransferError, PrimaryChanged) as error:
            raise ExchangeFailed(f"Could not resend the last push: {error}") from error
        self.pushed_as = version
        self._failover.known_version = self.pushed_as

    @contextmanager
    def _connect(
        self, worker: str, address: str, *, wire: str
    ) -> Iterator[ParameterServerConnection]:
        connection = self._open_connection(address, wire=wire)
        try:
            yield connection
        finally:
            connection.close()
            ends = worker_number(self._name), worker_number(worker)
            sent, received = connection.pushed_bytes, connection.fetched_bytes
            self._rounds.traffic.record("push", ends, sent)
            self._rounds.traffic.record("fetch", ends[::-1], received)
            self._transport.add(sent=sent, received=received, socket=connection.socket.sent_bytes)
