"""The supervisor's routes for quorums. :mod:`shoal.distributed.control.quorum` has the rule."""

from __future__ import annotations

import json
import math
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Set
from typing import Any, NamedTuple

from shoal.distributed.control.http import HttpRequest
from shoal.distributed.control.quorum import GROUPS, QuorumRule, worker_of


class PeerRequest(NamedTuple):
    """A peer is done with the exchanges of ``membership``, because one ``has_failed`` or in due course."""

    membership: str
    has_failed: bool


class _Waiter:
    def __init__(self, entry: dict[str, Any], reply: bytes = b"{}") -> None:
        self.entry = entry
        self.reply = reply  # without a quorum
        self.done = threading.Event()


class QuorumService:
    """Forms the quorums of one run. Thread-safe.

    Args:
        live_workers: Returns the workers that a quorum may wait for, or None to form none yet. It is
            called with ``lock`` held. Call :meth:`update` when its result may have changed.
        expects_joiners: Returns whether a quorum of connected members should wait for more newcomers.
        join_seconds: The ``--join-timeout``.
        recent_workers: Returns those that may be live although their heartbeat is late. New workers wait
            for them too, because they would otherwise start a second history beside one that is loading
            its checkpoint.

    Attributes:
        heard_at: When each worker last called, on ``clock``.
        admitted: The participants that have been in a quorum.
    """

    def __init__(
        self,
        live_workers: Callable[[], Set[str] | None],
        lock: threading.Condition,
        clock: Callable[[], float] = time.monotonic,
        expects_joiners: Callable[[], bool] = lambda: False,
        join_seconds: float = math.inf,
        recent_workers: Callable[[], Set[str]] = frozenset,
    ) -> None:
        self.live_workers = live_workers
        self.recent_workers = recent_workers
        self.lock = lock
        self.clock = clock
        self.expects_joiners = expects_joiners

        self.join_seconds = join_seconds
        self.heard_at: dict[str, float] = {}
        self.admitted: set[str] = set()
        self._rules: dict[str, QuorumRule] = defaultdict(lambda: QuorumRule(self.join_seconds))
        self._waiters: dict[str, dict[str, _Waiter]] = defaultdict(dict)
        self._last_replies: dict[str, bytes] = {}
        self._connections: dict[tuple[str, str], HttpRequest] = {}
        self._awaited: dict[str, dict[PeerRequest, float]] = defaultdict(dict)

    def on_attend(self, request: HttpRequest, quorum: str, name: str) -> None:
        """The participant attends until this connection closes.

        The kernel keeps it open while the worker is busy, and closes it when the worker dies.
        """
        request.idle_seconds = None
        # Keep-alive probes detect a lost machine.
        request.connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        with self.lock:
            self.heard_at[worker_of(name)] = self.clock()
            self._rules[quorum].attend(name)
            if self._connections.get((quorum, name)) is not request:
                self._connections[quorum, name] = request
                request.on_close.callback(self._leave, request, quorum, name)
                self._form(quorum)

    def on_quorum(
        self, quorum: str, name: str, members: list[str], entry: dict[str, Any], seconds: float
    ) -> bytes:
        """Wait up to ``seconds`` for a quorum, and return its ``entries`` if one forms."""
        waiter = _Waiter(entry)
        with self.lock:
            self.heard_at[worker_of(name)] = self.clock()
            self._dismiss(quorum, name)
            self._waiters[quorum][name] = waiter
            self._rules[quorum].ask(name, self.clock(), members)
            self._note_awaited(quorum, name, members, entry)
            self._form(quorum)
        if not waiter.done.wait(min(seconds, threading.TIMEOUT_MAX)):
            with self.lock:
                if not waiter.done.is_set():
                    self._dismiss(quorum, name)
        return waiter.reply

    def _note_awaited(
        self, quorum: str, name: str, members: list[str], entry: dict[str, Any]
    ) -> None:
        self._awaited.pop(name, None)
        if quorum == GROUPS:  # Another group may train for any length of time.
            return
        # A round of a sync rule can outlast a failure, since not all of it needs the process group.
        has_failed = not (entry.get("active") or entry.get("note"))
        request = PeerRequest(str(entry.get("last", "")), has_failed)
        for member in members:
            if member not in self._waiters[quorum] and (quorum, member) in self._connections:
                self._awaited[member].setdefault(request, self.clock())

    def list_awaited(self) -> dict[str, dict[PeerRequest, float]]:
        """Return the workers that have not followed a peer's request for a quorum, and since when."""
        with self.lock:
            return {name: dict(requests) for name, requests in self._awaited.items()}

    def on_last_quorum(self, quorum: str) -> bytes:
        """Return the ``entries`` of the last quorum, from which a worker learns where the members are."""
        return self._last_replies.get(quorum, b"{}")

    def update(self) -> None:
        """Form the quorums that no longer have to wait."""
        with self.lock:
            for quorum in self._waiters:
                self._form(quorum)

    def forget(self, worker: str) -> None:
        """Drop what is known about a worker that has exited."""
        with self.lock:
            self.heard_at.pop(worker, None)
            self.admitted -= {name for name in self.admitted if worker_of(name) == worker}
            for rule in self._rules.values():
                rule.forget(worker)

    def restart(self) -> None:
        """Forget everything and end all requests, as a change of supervisor does."""
        with self.lock:
            for quorum, waiters in self._waiters.items():
                for name in list(waiters):
                    self._dismiss(quorum, name)
            self._rules.clear()
            self._last_replies.clear()

    def _leave(self, request: HttpRequest, quorum: str, name: str) -> None:
        with self.lock:
            if self._connections.get((quorum, name)) is request:  # it may have reconnected
                del self._connections[quorum, name]
                self._awaited.pop(name, None)
                self._rules[quorum].leave(name)
                self._dismiss(quorum, name)
                self._form(quorum)

    def _dismiss(self, quorum: str, name: str) -> None:
        if waiter := self._waiters[quorum].pop(name, None):
            self._rules[quorum].withdraw(name)
            waiter.done.set()

    def _form(self, quorum: str) -> None:
        if not self._waiters[quorum] or (live := self.live_workers()) is None:
            return
        entries = (waiter.entry for waiter in self._waiters[quorum].values())
        if self.expects_joiners() and any(entry.get("active") for entry in entries):
            return
        rule = self._rules[quorum]
        awaited = live | self.recent_workers() if rule.are_all_new else live
        names = rule.form(lambda name: worker_of(name) in awaited, self.clock())
        self.admitted |= names
        waiters = [self._waiters[quorum].pop(name) for name in names]
        reply = json.dumps({"entries": [waiter.entry for waiter in waiters]}).encode()
        if waiters:
            self._last_replies[quorum] = reply
        for waiter in waiters:
            waiter.reply = reply
            waiter.done.set()
