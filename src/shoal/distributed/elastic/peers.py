"""Liveness checks of peers during a rendezvous and during an exchange."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from time import monotonic

from shoal.distributed.elastic.state_server import fetch_status
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.errors import ShoalError

_POLL_SECONDS = 0.1
# Polling every peer at once would swamp a rendezvous of a hundred workers.
_PEERS_PER_POLL = 8


class RendezvousError(ShoalError):
    """The members of a quorum failed to connect, so a new quorum is needed."""


@dataclass(frozen=True, kw_only=True)
class PeerInfo:
    """A member's name, last request nonce, and the ``HOST:PORT`` of its store and state server."""

    name: str
    nonce: str
    store: str
    state: str


class RendezvousMonitor:
    """Ends a rendezvous early when it can no longer succeed."""

    def __init__(self, secret: str, cancelled: Callable[[], bool]):
        self._secret, self._cancelled = secret, cancelled
        self._next = monotonic() + _POLL_SECONDS
        self._turn = 0

    @property
    def is_due(self) -> bool:
        """Whether :meth:`check` would poll now."""
        return monotonic() >= self._next

    def check(self, members: Sequence[PeerInfo]) -> None:
        """Poll a few members in turn. Raise ``RendezvousError`` if one has died or moved on."""
        if self._cancelled():
            raise RendezvousError("the rendezvous was cancelled")
        if not self.is_due:
            return
        count = min(_PEERS_PER_POLL, len(members))
        asked = [members[(self._turn + i) % len(members)] for i in range(count)]
        self._turn += count
        for member in asked:
            # Slow replies are normal while many workers connect. The caller enforces the timeout.
            as_before = {"nonce": member.nonce}
            status = fetch_status(member.state, self._secret, 1.0, if_busy=as_before)
            if status is None:
                raise RendezvousError(f"{member.name} is gone")
            if status.get("nonce") != member.nonce:
                raise RendezvousError(f"{member.name} is asking for another quorum")
        self._next = monotonic() + _POLL_SECONDS


def has_new_request(member: PeerInfo, secret: str, answer_seconds: float) -> bool:
    """Return whether a member has made another quorum request since its last membership."""
    status = fetch_status(member.state, secret, answer_seconds)
    return status is not None and status.get("nonce", member.nonce) != member.nonce


def first_alive(
    members: Sequence[PeerInfo], secret: str, answer_seconds: float, *, busy: bool = False
) -> str:
    """Return the first member that responds and has not left, or "".

    With ``busy``, skip the members that are waiting in a rendezvous.
    """
    if not members:
        return ""

    def is_there(member: PeerInfo) -> bool:
        status = fetch_status(member.state, secret, answer_seconds)
        return status is not None and "left" not in status and not (busy and "waiting" in status)

    # Poll in parallel, because each worker of a lost host takes the full timeout.
    with ThreadPoolExecutor(len(members)) as threads:
        found = zip(members, threads.map(is_there, members), strict=True)
        return next((member.name for member, there in found if there), "")


class PeerMonitor:
    """Detects lost hosts and suspended processes during a long exchange.

    These do not close their connections, and the reduction timeout must be long to allow for slow
    peers. A thread therefore polls the peers and calls ``on_silent`` with any that has not
    responded for ``silent_peer_seconds``. A peer whose training hangs still responds, and is left
    to the supervisor.
    """

    def __init__(self, secret: str, timing: ElasticTimeouts, on_silent: Callable[[str], None]):
        self._secret = secret
        self._timeout_seconds = timing.silent_peer_seconds
        self._period = min(1.0, timing.silent_peer_seconds / 3)
        self._on_silent_peer = on_silent
        self._peers: Sequence[PeerInfo] = ()
        self._since: float | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="shoal-peers", daemon=True)
        self._thread.start()

    def exchange_begins(self, peers: Sequence[PeerInfo]) -> None:
        self._peers = peers
        self._since = monotonic()

    def exchange_ends(self) -> None:
        self._since = None

    def close(self) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        exchange: float | None = None
        heard: dict[str, float] = {}
        while not self._stop.wait(self._period):
            since = self._since
            if since is None or monotonic() - since < self._period:
                continue
            if since != exchange:
                exchange, heard = since, {}
            for peer in self._peers:
                answer = fetch_status(peer.state, self._secret, self._period)
                if self._stop.is_set() or self._since != since:
                    break
                now = monotonic()
                if answer is not None:
                    heard[peer.name] = now
                elif now - heard.setdefault(peer.name, since) > self._timeout_seconds:
                    self._since = None
                    self._on_silent_peer(peer.name)
                    break
