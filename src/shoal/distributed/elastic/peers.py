"""How the members of a membership to be find each other, and whether it is worth while to wait for them."""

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
# With all of them at a time, a hundred workers that connect would do little else than answer each other.
_PEERS_PER_POLL = 8


class RendezvousError(ShoalError):
    """The members of a quorum did not all meet; another quorum has to be asked for."""


@dataclass(frozen=True, kw_only=True)
class PeerInfo:
    """What is needed to meet a member.

    Args:
        name: its name.
        nonce: the word of its last quorum request.
        store: ``HOST:PORT`` of its store.
        state: ``HOST:PORT`` of its state server.
    """

    name: str
    nonce: str
    store: str
    state: str


class RendezvousMonitor:
    """Looks, now and then, whether it is worth while to wait for members.

    Args:
        secret: the run's token, for asking them where they are.
        given_up: whether this worker has given the membership up itself.
    """

    def __init__(self, secret: str, cancelled: Callable[[], bool]):
        self._secret, self._cancelled = secret, cancelled
        self._next = monotonic() + _POLL_SECONDS
        self._turn = 0

    @property
    def is_due(self) -> bool:
        """Whether :meth:`for_all` would ask now."""
        return monotonic() >= self._next

    def check(self, members: Sequence[PeerInfo]) -> None:
        """Raise FormFailed if a member is gone, or somebody has given this membership up.

        They are asked in turn, a few each time.
        """
        if self._cancelled():
            raise RendezvousError("the membership is not wanted any more")
        if not self.is_due:
            return
        count = min(_PEERS_PER_POLL, len(members))
        asked = [members[(self._turn + i) % len(members)] for i in range(count)]
        self._turn += count
        for member in asked:
            # Many that connect keep a machine busy: how long that may last is limited elsewhere.
            as_before = {"nonce": member.nonce}
            status = fetch_status(member.state, self._secret, 1.0, if_busy=as_before)
            if status is None:
                raise RendezvousError(f"{member.name} is gone")
            if status.get("nonce") != member.nonce:
                raise RendezvousError(f"{member.name} is asking for another quorum")
        self._next = monotonic() + _POLL_SECONDS


def has_new_request(member: PeerInfo, secret: str, answer_seconds: float) -> bool:
    """Whether a member answers, and asks for another quorum than its last one."""
    status = fetch_status(member.state, secret, answer_seconds)
    return status is not None and status.get("nonce", member.nonce) != member.nonce


def first_alive(members: Sequence[PeerInfo], secret: str, answer_seconds: float) -> str:
    """The first of these whose process answers, and has not left; "" if there is none."""
    if not members:
        return ""

    def is_there(member: PeerInfo) -> bool:
        status = fetch_status(member.state, secret, answer_seconds)
        return status is not None and "left" not in status

    # At once: those of a machine that has vanished would each let this wait to the end.
    with ThreadPoolExecutor(len(members)) as threads:
        found = zip(members, threads.map(is_there, members), strict=True)
        return next((member.name for member, there in found if there), "")


class PeerMonitor:
    """Asks the peers of an exchange that lasts.

    Args:
        secret: the run's token.
        timing: ``silent_peer_seconds`` is how long a peer may stay silent.
        give_up: called, in the watching thread, with the name of a silent peer.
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
        """An exchange with ``peers`` begins now; costs two assignments."""
        self._peers = peers
        self._since = monotonic()

    def exchange_ends(self) -> None:
        """Nobody is waited for."""
        self._since = None

    def close(self) -> None:
        """Stop watching. Harmless when called twice."""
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
