"""Fetching in the background, for rounds in which nobody waits."""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from time import monotonic

from torch import Tensor

from shoal.errors import ShoalError
from shoal.transfer.counting import SocketBytes
from shoal.transfer.fetch import Fetched, Superseded, fetch

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Pulls:
    """What a puller did so far.

    Args:
        asked: requests.
        replaced: those of them that a later one replaced before they began.
        arrived: snapshots that arrived whole.
        overtaken: those of them that a later one replaced before they were taken.
        failures: requests that failed.
        superseded: those of them that failed because the source had moved on to a newer snapshot.
        payload_bytes: payload of what arrived, as it travelled.
        socket: what the kernel counted for what arrived.
        last_error: why the last failure failed, ``""`` without one.
    """

    asked: int = 0
    replaced: int = 0
    arrived: int = 0
    overtaken: int = 0
    failures: int = 0
    superseded: int = 0
    payload_bytes: int = 0
    socket: SocketBytes = field(default_factory=SocketBytes)
    last_error: str = ""


class Puller:
    """One thread that fetches snapshots, one at a time, into spare memory.

    At most three buffers exist: one that is being filled, one that waits to be taken, one that the
    caller has. No call but :meth:`close` blocks.

    Args:
        token: the run's token.
        idle_seconds: the longest silence of a source.
        pull_seconds: the longest time for one snapshot, None for any.
    """

    def __init__(self, token: str, *, idle_seconds: float, pull_seconds: float | None = None):
        self._token, self._idle, self._longest = token, idle_seconds, pull_seconds
        self._changed = threading.Condition()
        self._wanted: tuple[tuple[str, ...], str] | None = None
        self._ready: Fetched | None = None
        self._taken: Fetched | None = None
        self._spare: list[Mapping[str, Tensor]] = []
        self._busy = False
        self._closed = False
        self._pulls = Pulls()
        self._thread = threading.Thread(target=self._work, name="shoal-pull", daemon=True)
        self._thread.start()

    def request(self, sources: Sequence[str], key: str) -> None:
        """Ask for ``key``; a request that has not begun yet is replaced.

        Args:
            sources: ``HOST:PORT`` as for :func:`~shoal.transfer.fetch.fetch`.
            key: the snapshot's name.
        """
        with self._changed:
            replaced = self._wanted is not None
            self._wanted = tuple(sources), key
            self._count(asked=1, replaced=int(replaced))
            self._changed.notify_all()

    def take(self) -> Fetched | None:
        """The snapshot that arrived last, None if there is none since the last call.

        Its tensors are the caller's until a later call returns another one, which makes them spare
        memory for the snapshots to come.
        """
        with self._changed:
            if self._ready is None:
                return None
            if self._taken is not None:
                self._spare.append(self._taken.tensors)
            self._taken, self._ready = self._ready, None
            return self._taken

    @property
    def busy(self) -> bool:
        """Whether a request is under way or waits."""
        with self._changed:
            return self._busy or self._wanted is not None

    def pulls(self) -> Pulls:
        """What it did so far."""
        with self._changed:
            return self._pulls

    def close(self, seconds: float = 5.0) -> bool:
        """Give up what is under way and end the thread. Harmless when repeated.

        Args:
            seconds: the longest wait; the thread is in the way of nobody if it needs more.

        Returns:
            Whether the thread has ended.
        """
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._thread.join(seconds)
        return not self._thread.is_alive()

    def _work(self) -> None:
        while True:
            with self._changed:
                self._busy = False
                self._changed.wait_for(lambda: self._closed or self._wanted is not None)
                if self._closed or self._wanted is None:
                    return
                (sources, key), self._wanted = self._wanted, None
                self._busy = True
                spare = self._spare.pop() if self._spare else None
            self._pull(sources, key, spare)

    def _pull(self, sources: tuple[str, ...], key: str, spare: Mapping[str, Tensor] | None) -> None:
        deadline = None if self._longest is None else monotonic() + self._longest
        try:
            fetched = fetch(
                sources,
                key,
                self._token,
                spare,
                idle_seconds=self._idle,
                deadline=deadline,
                stop=lambda: self._closed,
            )
        except Exception as error:
            # A failed pull is a pull that did not happen: the worker trains on. Its spare memory is let go,
            # for that may be what did not fit.
            ours = isinstance(error, ShoalError)
            _log.log(logging.INFO if ours else logging.ERROR, "%s", error, exc_info=not ours)
            with self._changed:
                self._count(failures=1, superseded=int(isinstance(error, Superseded)))
                self._pulls = replace(self._pulls, last_error=str(error) or repr(error))
            return
        with self._changed:
            overtaken = self._ready
            if overtaken is not None:
                self._spare.append(overtaken.tensors)
            self._ready = fetched
            self._count(
                arrived=1,
                overtaken=int(overtaken is not None),
                payload_bytes=fetched.payload_bytes,
                socket=fetched.socket,
            )

    def _count(self, **more: int | SocketBytes) -> None:
        now = {name: getattr(self._pulls, name) + value for name, value in more.items()}
        self._pulls = replace(self._pulls, **now)
