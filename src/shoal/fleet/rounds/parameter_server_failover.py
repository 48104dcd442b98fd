"""Choose the worker that hosts the parameter server, and recover when it fails.

At each sync point, the lowest staying rank becomes the primary, and the next takes a backup. A primary
that exits in between hands the server over itself. If it is killed, the newest cached copy takes over.
That copy can lack at most the last push of each live worker, so all resend theirs under the same sequence
number.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress

from shoal.distributed.base import SyncMetadata
from shoal.errors import ExchangeFailed
from shoal.fleet.rounds.async_leader import StatusStore
from shoal.fleet.rounds.exchange import FleetExchange, worker_number
from shoal.fleet.rounds.parameter_server import ParameterServer
from shoal.fleet.rounds.sync_point import read_int
from shoal.sync.base import Event
from shoal.transfer.parameter_server import ParameterServerConnection, ParameterServerState
from shoal.transfer.serialization import TransferError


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
        self._server_state, self._status_store, self._name = server_state, status_store, name
        self._connect, self._push_again = connect, push_again
        self.primary = self.address = ""
        self.known_version = 0
        self._backups: list[tuple[str, str]] = []
        self._agreed_in: FleetExchange | None = None
        # Set from the loss of a primary until all pushes have been resent.
        self._loss: Mapping[str, object] | None = None

    def forget(self) -> None:
        """Reset after loading another worker's state."""
        self.primary = self.address = ""
        self._backups, self._loss, self.known_version = [], None, 0

    def metadata(self) -> dict[str, object]:
        """Return this worker's metadata for a sync point."""
        return {
            "has_server": self._server_state.is_primary,
            "heard": self.known_version,
            "met": self._server_state.met,
            "loss": self._loss,
        }

    @property
    def is_demoted(self) -> bool:
        """Whether the others have chosen a primary at a sync point that this worker missed."""
        return any(
            read_int(posted.row, "met") > self._server_state.met
            for posted in self._status_store.rows().values()
        )

    @property
    def has_dependents(self) -> bool:
        """Whether this worker is the primary and has peers that depend on it."""
        return self._server_state.is_primary and bool(self._backups)

    def agree(self, exchange: FleetExchange, *, step: int) -> tuple[Event, ...]:
        """Choose the primary and move the server there. This collective call is safe to repeat.

        The caller must confirm the exchange afterwards. After a recovery, the new primary returns a
        ``server_lost`` event.
        """
        if exchange is self._agreed_in:
            return ()
        sync_point = exchange.sync_point
        names, notes = sync_point.membership.names, sync_point.notes
        if self._server_state.is_primary and not notes[self._name].get("has_server"):
            raise ExchangeFailed("This worker became the primary after sending its metadata.")
        known = [name for name in names if name not in exchange.joiners]
        stay = [name for name in names if name not in sync_point.leaving]
        primary = stay[0] if stay else names[0]
        had = _most_recent_holder([name for name in known if notes[name].get("has_server")], notes)
        loss = _loss(known, notes) if had is None else notes[had].get("loss")
        self._loss = loss if isinstance(loss, Mapping) else None
        self._server_state.met = 1 + max(
            (read_int(notes[name], "met") for name in known), default=0
        )
        if had != primary:
            if self._name == primary:
                self._take_over(had or _most_recent_holder(known, notes) or primary, exchange)
            exchange.needs_confirmation = True
            exchange.confirm()
            self.known_version = 0
        self._server_state.confirm(is_primary=self._name == primary)
        self.primary, self.address = primary, str(notes[primary]["weights"])
        self._backups = [(name, str(notes[name]["weights"])) for name in stay if name != self._name]
        events = self._replay_pushes(exchange, step)
        if len(stay) > 1 and known and (had != primary or _is_behind(stay[1], known, notes)):
            exchange.needs_confirmation = True
            if self._name == stay[1]:
                self._server_state.take(self._fetch_state(primary, exchange))
        if self._name == primary:
            self._status_store.post({"met": self._server_state.met})
        self._agreed_in = exchange
        return events

    def _take_over(self, source: str, exchange: FleetExchange) -> None:
        view = (
            self._server_state.view()
            if source == self._name
            else self._fetch_state(source, exchange)
        )
        assert view is not None, "a rule places its variable in init"
        own = ParameterServerState(
            value=view.value.cpu(), version=view.version, counted=view.counted
        )
        self._server_state.take(own, is_primary=True)

    def _fetch_state(self, source: str, exchange: FleetExchange) -> ParameterServerState:
        view = self._server_state.view()
        assert view is not None, "every worker was given a view when it came"
        try:
            with self._connect(
                source, str(exchange.sync_point.notes[source]["weights"])
            ) as connection:
                return connection.fetch(view.value)
        except TransferError as error:
            raise ExchangeFailed(
                f"Could not fetch the parameter server's state from {source}: {error}"
            ) from error

    def _replay_pushes(self, exchange: FleetExchange, step: int) -> tuple[Event, ...]:
        loss = self._loss
        if loss is None:
            return ()
        self._push_again()
        exchange.needs_confirmation = True
        exchange.confirm()
        self._loss = None
        if self._name != self.primary:
            return ()
        version = self._server_state.version
        missing = max(0, read_int(loss, "heard") - version)
        values = {"worker": read_int(loss, "worker"), "visits": version, "missing": missing}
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
                connection.hand_over(view, self._server_state.met)
                return True
        return False


def _most_recent_holder(names: Sequence[str], notes: Mapping[str, SyncMetadata]) -> str | None:
    return max(names, key=lambda name: read_int(notes[name], "visits"), default=None)


def _loss(known: Sequence[str], notes: Mapping[str, SyncMetadata]) -> dict[str, object] | None:
    """Describe which copy replaces a lost server, or return None at the start of a run."""
    source = _most_recent_holder(known, notes)
    if source is None:
        return None
    known_version = max(read_int(notes[name], "heard") for name in known)
    return {"worker": worker_number(source), "heard": known_version}


def _is_behind(backup: str, known: Sequence[str], notes: Mapping[str, SyncMetadata]) -> bool:
    known_version = max((read_int(notes[name], "heard") for name in known), default=0)
    return backup not in known or read_int(notes[backup], "visits") < known_version
