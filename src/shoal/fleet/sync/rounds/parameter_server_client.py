"""Pull from and push to the parameter server asynchronously.

A client that cannot reach the primary requests a sync point, where workers choose a new one.
It then resumes its round.

A push carries the positions that the server lacks, and a pull returns the server's coverage. Whichever
workers die, the server's value and its coverage therefore include the same pushes.

Updates that are not finite never reach the server. Their samples are discarded at the next sync point,
because a sample that overflows every time would keep its epoch from ending if it were trained again.

*Failover* chooses the worker that hosts the server, and recovers when it fails.
At each sync point, the lowest staying rank becomes the primary, and the next takes a backup. A primary
that exits in between hands the server over itself. If it is killed, the newest cached copy takes over.
That copy can lack at most the last push of each live worker, so all resend theirs under the same sequence
number. The pushes of a dead worker that no surviving copy has are missing from the copy's coverage, so
their samples are trained again.

Each agreement starts a new *term*. A primary that missed one sees the newer term in the supervisor's
status rows and steps down, and the server rejects the pushes of a client that missed one.

Invariant: a term has at most one primary at a time. The agreement follows from each member's
``ServerReport`` alone, so if a peer dies during it, the others repeat it with new reports.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from shoal.data.coverage import EMPTY, Coverage
from shoal.distributed.control.coordination_client import CoordinationClient
from shoal.distributed.transfer.parameter_server import (
    ParameterServerConnection,
    ParameterServerState,
    PrimaryChanged,
    Push,
)
from shoal.distributed.transfer.serialization import TransferError
from shoal.errors import ExchangeFailed
from shoal.fleet.sync.rounds.async_leader import AsyncRounds
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.exchange import FleetExchange, worker_number
from shoal.fleet.sync.rounds.messages import Message, ServerReport
from shoal.fleet.sync.rounds.parameter_server import ParameterServer
from shoal.fleet.sync.rounds.transport import HttpTransport
from shoal.sync.asynchronous import AsyncExchange, sync_with_server
from shoal.sync.base import Event
from shoal.sync.scoring import finite_rows


class ParameterServerFailover:
    """One worker's side of the failover protocol.

    Args:
        connect: Opens a full-precision connection to a worker, by name and address.
        push_again: Resends this worker's last push. May raise ExchangeFailed.

    Attributes:
        primary: The primary's name; empty before the first sync point.
        address: The address of its weight server.
        known_version: The newest server version that this worker knows of.
    """

    def __init__(
        self,
        server_state: ParameterServer,
        status_store: CoordinationClient,
        name: str,
        *,
        connect: Callable[[str, str], AbstractContextManager[ParameterServerConnection]],
        push_again: Callable[[], None],
    ) -> None:
        self.server_state = server_state
        self.status_store = status_store
        self.name = name
        self.connect = connect
        self.push_again = push_again

        self._agreed_in: FleetExchange | None = None
        self.forget()

    def forget(self) -> None:
        """Reset after loading another worker's state."""
        self.primary = ""
        self.address = ""
        self._backups: list[tuple[str, str]] = []
        # Set from the loss of a primary until all pushes have been resent.
        self._loss = ServerReport()
        self.known_version = 0

    def report(self) -> ServerReport:
        """Return this worker's view of the server, for a sync point."""
        return replace(
            self._loss,
            is_primary=self.server_state.is_primary,
            term=self.server_state.term,
            known_version=self.known_version,
        )

    @property
    def is_demoted(self) -> bool:
        """Whether the others have chosen a primary at a sync point that this worker missed."""
        return any(
            ServerReport.decode(posted.row).term > self.server_state.term
            for posted in self.status_store.rows().values()
        )

    def agree(self, exchange: FleetExchange, *, step: int) -> tuple[Event, ...]:
        """Choose the primary and move the server there. This collective call is safe to repeat.

        The caller must confirm the exchange afterwards. After a recovery, the new primary returns a
        ``server_lost`` event.
        """
        if exchange is self._agreed_in:
            return ()
        sync_point = exchange.sync_point
        names = sync_point.membership.names
        reports = ServerReport.read_all(sync_point)
        if self.server_state.is_primary and not reports[self.name].is_primary:
            raise ExchangeFailed("This worker became the primary after sending its report.")
        versions = {name: one.server_version for name, one in exchange.known.items()}
        heard = max((reports[name].known_version for name in versions), default=0)
        stay = [name for name in names if name not in sync_point.leaving]
        primary = stay[0] if stay else names[0]
        newest = max(versions, key=versions.__getitem__, default=None)
        hosts = [name for name in versions if reports[name].is_primary]
        had = max(hosts, key=versions.__getitem__, default=None)
        if had is not None:
            self._loss = reports[had]  # an earlier attempt may not have resent all pushes
        elif newest is not None:
            self._loss = ServerReport(replaced_by=worker_number(newest), lost_version=heard)
        self.server_state.term = 1 + max((reports[name].term for name in versions), default=0)
        if had != primary:
            if self.name == primary:
                self._take_over(had or newest or primary, exchange)
            exchange.needs_confirmation = True
            exchange.confirm()
            self.known_version = 0
        self.server_state.confirm(is_primary=self.name == primary)
        self.primary = primary
        self.address = exchange.reports[primary].address
        self._backups = [(n, exchange.reports[n].address) for n in stay if n != self.name]
        events = self._replay_pushes(exchange, step)
        if len(stay) > 1 and versions and (had != primary or versions.get(stay[1], -1) < heard):
            exchange.needs_confirmation = True
            if self.name == stay[1]:
                self.server_state.take(self._fetch_state(primary, exchange))
        if self.name == primary:
            self.status_store.post(ServerReport(term=self.server_state.term).encode())
        self._agreed_in = exchange
        return events

    def _take_over(self, source: str, exchange: FleetExchange) -> None:
        is_own = source == self.name
        view = self.server_state.view() if is_own else self._fetch_state(source, exchange)
        assert view is not None, "a rule places its variable in init"
        self.server_state.take(replace(view, value=view.value.cpu()), is_primary=True)

    def _fetch_state(self, source: str, exchange: FleetExchange) -> ParameterServerState:
        view = self.server_state.view()
        assert view is not None, "every worker was given a view when it came"
        try:
            with self.connect(source, exchange.reports[source].address) as connection:
                return connection.fetch(view.value)
        except TransferError as error:
            raise ExchangeFailed(
                f"Could not fetch the parameter server's state from {source}: {error}"
            ) from error

    def _replay_pushes(self, exchange: FleetExchange, step: int) -> tuple[Event, ...]:
        loss = self._loss
        if loss.replaced_by is None:
            return ()
        self.push_again()
        exchange.needs_confirmation = True
        exchange.confirm()
        self._loss = ServerReport()
        if self.name != self.primary:
            return ()
        version = self.server_state.version
        missing = max(0, loss.lost_version - version)
        values = {"worker": loss.replaced_by, "version": version, "missing": missing}
        return (Event(kind="server_lost", step=step, values=values),)

    def hand_over(self) -> bool:
        """Pass the server to the first reachable backup. Return False if there is none.

        Later requests to this worker are rejected, which makes their senders request a sync point.
        """
        if not self._backups or self.is_demoted:
            return True
        view = self.server_state.release()
        if view is None:
            return True
        for name, address in self._backups:
            with suppress(TransferError), self.connect(name, address) as connection:
                connection.hand_over(view, self.server_state.term)
                return True
        return False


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
        status_store: CoordinationClient,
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
                events = self._apply_rule(self._pending_exchange)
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

    @torch.no_grad()
    def _apply_rule(self, exchange: ParameterServerExchange) -> tuple[Event, ...]:
        """A round that fails changes nothing."""
        rounds = self._rounds
        signals = rounds.score.signals
        outcome = sync_with_server(rounds.rule, rounds.state, rounds.flat.x, exchange, signals)
        rounds.apply_outcome(outcome, rounds.follow_pulls(outcome, exchange))
        return outcome.events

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
        wire = "bf16" if self._rounds.wire == "bf16" else "fp32"
        with self._connect(failover.primary, failover.address, wire=wire) as connection:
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
        if not self._last.is_open:
            self._number += 1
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
