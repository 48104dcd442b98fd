"""Heartbeats and quorum requests to the coordinator, a torchft lighthouse.

torchft's ``ManagerServer`` sends heartbeats from a native thread, independently of the GIL. Its
Python ``Manager`` is not used, because it heals by step number alone and its DDP wrapper does not
survive a peer's death.

A probe thread owns the connection, so training does not notice a coordinator restart between
quorums.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from time import monotonic
from urllib.parse import urlsplit

from shoal.control.base import SupervisorClient
from shoal.distributed.base import Position
from shoal.distributed.elastic import threads
from shoal.distributed.elastic.timeouts import ElasticTimeouts, WaitDeadline
from shoal.distributed.election import rank_order
from shoal.errors import ResumableStop
from shoal.transfer.sockets import connections_of, shut_down

# torchft reads this on import. Its default level logs every connection.
os.environ.setdefault("RUST_LOG", "warn")
from torchft.coordination import LighthouseClient, ManagerServer, Quorum

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class QuorumRequest:
    """A worker's entry in a quorum, visible to all members.

    Attributes:
        nonce: Random for each request. The membership token is derived from it.
        store: ``HOST:PORT`` of the worker's TCPStore.
        state: ``HOST:PORT`` of its state server.
        active: Token of its membership if that is still connected, otherwise "".
        last: Token of its last membership, or "" before the first.
        shrink_only: Whether it is evaluating and admits no new workers.
        trained: Whether it believes that a worker with commits is alive.
        versions: Values that must match across the fleet.
        note: JSON metadata at a sync point, otherwise "".
        start_rank: The rank that its script read at start-up, if that is its own.
    """

    name: str
    position: Position
    nonce: str
    store: str
    state: str
    active: str
    last: str
    shrink_only: bool
    trained: bool
    versions: Mapping[str, str]
    note: str = ""
    start_rank: int | None = None

    def data(self) -> dict[Hashable, object]:
        """Return the fields sent in torchft's ``data`` argument."""
        return {
            "commits": self.position.commits,
            "lineage": self.position.lineage,
            "offer": self.position.offer,
            "nonce": self.nonce,
            "standing": self.active,
            "last": self.last,
            "shrink_only": self.shrink_only,
            "trained": self.trained,
            "versions": dict(self.versions),
            "note": self.note,
            "start_rank": self.start_rank,
        }


def peers_of(quorum: Quorum) -> dict[str, QuorumRequest]:
    """Parse a quorum's requests in the order of their names, skipping any that are unreadable."""
    peers: dict[str, QuorumRequest] = {}
    for member in sorted(quorum.participants, key=lambda member: rank_order(member.replica_id)):
        data = member.data or {}
        start_rank = data.get("start_rank")
        try:
            peers[member.replica_id] = QuorumRequest(
                name=member.replica_id,
                position=Position(
                    commits=int(str(data["commits"])),
                    lineage=str(data["lineage"]),
                    offer=int(str(data["offer"])),
                ),
                nonce=str(data["nonce"]),
                store=member.store_address,
                state=member.address,
                active=str(data["standing"]),
                last=str(data["last"]),
                shrink_only=bool(data["shrink_only"]),
                trained=bool(data["trained"]),
                versions=_parse_versions(data["versions"]),
                note=str(data["note"]),
                start_rank=None if start_rank is None else int(str(start_rank)),
            )
        except (KeyError, ValueError, TypeError) as error:
            _log.warning(
                "Ignoring quorum member %r, which is not a worker of this shoal version (%r).",
                member.replica_id,
                error,
            )
    return peers


def _parse_versions(value: object) -> dict[str, str]:
    if not isinstance(value, Mapping):
        raise TypeError("versions are not a mapping")
    return {str(key): str(item) for key, item in value.items()}


class QuorumClient:
    """A worker's connection to the coordinator."""

    def __init__(self, link: SupervisorClient, timing: ElasticTimeouts):
        self._link = link
        self._base_timing = timing
        self._heartbeat: ManagerServer | None = None
        self._client: LighthouseClient | None = None
        self._state = threading.Condition()
        self._reachable = False
        self._returned_at = float("-inf")
        self._stopped = False
        self._wake = threading.Event()
        self._prober: threading.Thread | None = None
        self._request: threading.Thread | None = None

    @property
    def _timing(self) -> ElasticTimeouts:
        return self._base_timing.for_fleet(self._link)

    @property
    def reachable(self) -> bool:
        """Whether the last probe succeeded."""
        return self._reachable

    def start(self) -> None:
        """Start heartbeats and probing. Raise ``ResumableStop`` if the coordinator stays unreachable."""
        self._prober = threads.start(self._probe, "shoal-coordinator")
        deadline = monotonic() + self._timing.patience_seconds
        self._wait_until_reachable(lambda: monotonic() >= deadline, lambda: None)

    def request_quorum(
        self,
        request: QuorumRequest,
        deadline: WaitDeadline,
        interrupt: Callable[[float], None],
        *,
        announce: bool,
    ) -> dict[str, QuorumRequest] | None:
        """Request one quorum. The call runs in a thread so that signal handlers keep working.

        Args:
            deadline: Limits the wait for an unreachable coordinator.
            interrupt: Called every ``announce_seconds`` with the elapsed time. May raise to cancel.
            announce: Whether to send the fleet a join request immediately.

        Returns:
            All members' requests, or None if the caller should retry.

        Raises:
            ResumableStop: The coordinator stayed unreachable.
        """
        self._wait_until_reachable(deadline.expired, lambda: interrupt(0.0))
        client = self._client
        assert client is not None
        reply: list[Quorum | BaseException] = []
        done = threading.Event()

        def send() -> None:
            try:
                reply.append(
                    client.quorum(
                        request.name,
                        timeout=timedelta(seconds=self._timing.quorum_request_seconds),
                        address=request.state,
                        store_address=request.store,
                        step=max(0, request.position.commits),
                        world_size=1,
                        # Members filter joiners themselves. The coordinator would permanently
                        # exclude a member whose heartbeat was late once.
                        shrink_only=False,
                        data=request.data(),
                    )
                )
            except BaseException as error:
                reply.append(error)
            done.set()

        self._request = threads.start(send, "shoal-quorum")
        asked = monotonic()
        if announce:
            # Announce second, so that the members find the request already waiting.
            self._link.announce()
        while not done.wait(self._timing.announce_seconds):
            interrupt(monotonic() - asked)
        outcome = reply[0]
        if isinstance(outcome, Quorum):
            return peers_of(outcome)
        if isinstance(outcome, TimeoutError):
            return None
        _log.info("Lost the coordinator during a quorum: %s", outcome)
        self._lost(client)
        return None

    def stop_heartbeats(self) -> None:
        """Stop heartbeats, so that the coordinator drops this worker after its timeout."""
        with self._state:
            self._stopped = True
            heartbeat, self._heartbeat = self._heartbeat, None
            self._state.notify_all()
        self._wake.set()
        if heartbeat is not None:
            heartbeat.shutdown()

    def close(self) -> None:
        """Stop heartbeats and probing. Idempotent."""
        self.stop_heartbeats()
        if self._prober is not None:
            self._prober.join(2 * self._timing.connect_seconds)
            self._prober = None
        if self._request is not None and self._request.is_alive():
            # Cancel the pending request, which would otherwise delay exit.
            port = urlsplit(self._link.coordinator).port
            for connection in connections_of(0, {port or 80}).items():
                shut_down(*connection)

    def _wait_until_reachable(
        self, expired: Callable[[], bool], interrupt: Callable[[], None]
    ) -> None:
        """Wait until the coordinator is up and has had time to collect heartbeats."""
        while True:
            with self._state:
                now = monotonic()
                ready_at = self._returned_at + self._timing.regather_seconds
                if self._stopped:
                    raise ResumableStop("The connection to the coordinator is closed.")
                if self._reachable and now >= ready_at:
                    return
                if expired():
                    raise ResumableStop(
                        f"The coordinator at {self._link.coordinator} was unreachable for "
                        f"{self._timing.patience_seconds:g} s. The run can be resumed."
                    )
                wait = self._timing.announce_seconds
                self._state.wait(min(wait, ready_at - now) if self._reachable else wait)
            interrupt()

    def _lost(self, client: LighthouseClient) -> None:
        with self._state:
            if self._client is client:
                self._reachable = False
        self._wake.set()

    def _probe(self) -> None:
        pause = self._timing.probe_seconds
        built_with: ElasticTimeouts | None = None
        answered_at, has_warned = monotonic(), False
        while not self._stopped:
            timing = self._timing
            try:
                if self._reachable and self._client is not None and timing == built_with:
                    self._client.heartbeat(
                        self._link.name, timedelta(seconds=timing.connect_seconds)
                    )
                else:
                    self._build(returned=built_with is not None)
                    built_with = timing
                if has_warned:
                    _log.warning("Reconnected to the coordinator at %s.", self._link.coordinator)
                answered_at, has_warned, pause = monotonic(), False, timing.probe_seconds
            except (RuntimeError, TimeoutError, OSError) as error:
                if self._reachable:
                    pause = 0.02
                # Short outages are normal, because a change of timeouts restarts the coordinator.
                if not has_warned and monotonic() - answered_at > timing.connect_seconds:
                    _log.warning("The coordinator is unreachable: %s", error)
                    has_warned = True
                with self._state:
                    self._reachable = False
                # Keep the backoff short, because training may be blocked on a quorum.
                pause = min(2 * pause, timing.probe_seconds)
            self._wake.wait(pause)
            self._wake.clear()

    def _build(self, *, returned: bool) -> None:
        """Connect and send a heartbeat before allowing requests."""
        address = self._link.coordinator
        parts = urlsplit(address)
        limit = self._timing.connect_seconds
        # torchft retries a refused connection until its timeout, so probe first.
        socket.create_connection((parts.hostname or "", parts.port or 80), limit).close()
        client = LighthouseClient(address, timedelta(seconds=limit))
        heartbeat = ManagerServer(
            self._link.name,
            address,
            "127.0.0.1",
            "127.0.0.1:0",
            "none",
            1,
            heartbeat_interval=timedelta(seconds=self._timing.heartbeat_seconds),
            connect_timeout=timedelta(seconds=limit),
            quorum_retries=0,
        )
        client.heartbeat(self._link.name, timedelta(seconds=limit))
        with self._state:
            old, self._heartbeat = self._heartbeat, heartbeat
            if self._stopped:
                old, self._heartbeat = heartbeat, None
            self._client = client
            self._reachable = True
            if returned:
                self._returned_at = monotonic()
            self._state.notify_all()
        if old is not None:
            old.shutdown()
