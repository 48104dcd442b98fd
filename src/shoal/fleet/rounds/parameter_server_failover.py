"""Choose the worker that hosts the parameter server, and recover when it fails.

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

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import replace

from shoal.distributed.transfer.parameter_server import (
    ParameterServerConnection,
    ParameterServerState,
)
from shoal.distributed.transfer.serialization import TransferError
from shoal.errors import ExchangeFailed
from shoal.fleet.rounds.async_leader import StatusStore
from shoal.fleet.rounds.exchange import FleetExchange, worker_number
from shoal.fleet.rounds.messages import ServerReport
from shoal.fleet.rounds.parameter_server import ParameterServer
from shoal.sync.base import Event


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
        status_store: StatusStore,
        name: str,
        *,
        connect: Callable[[str, str], AbstractContextManager[ParameterServerConnection]],
        push_again: Callable[[], None],
    ) -> None:
        self._server_state = server_state
        self._status_store = status_store
        self._name = name
        self._connect = connect
        self._push_again = push_again
        self.primary = ""
        self.address = ""
        self.known_version = 0
        self._backups: list[tuple[str, str]] = []
        self._agreed_in: FleetExchange | None = None
        # Set from the loss of a primary until all pushes have been resent.
        self._loss = ServerReport()

    def forget(self) -> None:
        """Reset after loading another worker's state."""
        self.primary = ""
        self.address = ""
        self._backups = []
        self._loss = ServerReport()
        self.known_version = 0

    def report(self) -> ServerReport:
        """Return this worker's view of the server, for a sync point."""
        return replace(
            self._loss,
            is_primary=self._server_state.is_primary,
            term=self._server_state.term,
            known_version=self.known_version,
        )

    @property
    def is_demoted(self) -> bool:
        """Whether the others have chosen a primary at a sync point that this worker missed."""
        return any(
            ServerReport.decode(posted.row).term > self._server_state.term
            for posted in self._status_store.rows().values()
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
        if self._server_state.is_primary and not reports[self._name].is_primary:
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
        self._server_state.term = 1 + max((reports[name].term for name in versions), default=0)
        if had != primary:
            if self._name == primary:
                self._take_over(had or newest or primary, exchange)
            exchange.needs_confirmation = True
            exchange.confirm()
            self.known_version = 0
        self._server_state.confirm(is_primary=self._name == primary)
        self.primary = primary
        self.address = exchange.reports[primary].address
        self._backups = [(n, exchange.reports[n].address) for n in stay if n != self._name]
        events = self._replay_pushes(exchange, step)
        if len(stay) > 1 and versions and (had != primary or versions.get(stay[1], -1) < heard):
            exchange.needs_confirmation = True
            if self._name == stay[1]:
                self._server_state.take(self._fetch_state(primary, exchange))
        if self._name == primary:
            self._status_store.post(ServerReport(term=self._server_state.term).encode())
        self._agreed_in = exchange
        return events

    def _take_over(self, source: str, exchange: FleetExchange) -> None:
        is_own = source == self._name
        view = self._server_state.view() if is_own else self._fetch_state(source, exchange)
        assert view is not None, "a rule places its variable in init"
        self._server_state.take(replace(view, value=view.value.cpu()), is_primary=True)

    def _fetch_state(self, source: str, exchange: FleetExchange) -> ParameterServerState:
        view = self._server_state.view()
        assert view is not None, "every worker was given a view when it came"
        try:
            with self._connect(source, exchange.reports[source].address) as connection:
                return connection.fetch(view.value)
        except TransferError as error:
            raise ExchangeFailed(
                f"Could not fetch the parameter server's state from {source}: {error}"
            ) from error

    def _replay_pushes(self, exchange: FleetExchange, step: int) -> tuple[Event, ...]:
        loss = self._loss
        if loss.replaced_by is None:
            return ()
        self._push_again()
        exchange.needs_confirmation = True
        exchange.confirm()
        self._loss = ServerReport()
        if self._name != self.primary:
            return ()
        version = self._server_state.version
        missing = max(0, loss.lost_version - version)
        values = {"worker": loss.replaced_by, "version": version, "missing": missing}
        values["visits"] = version  # the key of 0.2.0 and earlier
        return (Event(kind="server_lost", step=step, values=values),)

    def hand_over(self) -> bool:
        """Pass the server to the first reachable backup. Return False if there is none.

        Later requests to this worker are rejected, which makes their senders request a sync point.
        """
        if not self._backups or self.is_demoted:
            return True
        view = self._server_state.release()
        if view is None:
            return True
        for name, address in self._backups:
            with suppress(TransferError), self._connect(name, address) as connection:
                connection.hand_over(view, self._server_state.term)
                return True
        return False
