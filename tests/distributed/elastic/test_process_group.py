"""Connections of a group, with members that share one process."""

from __future__ import annotations

import itertools
import os
import threading
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest
from torch._C import _distributed_c10d as dist

from shoal.distributed.elastic.peers import PeerInfo, RendezvousError
from shoal.distributed.elastic.process_group import (
    GlooEndpoint,
    GroupResources,
    form_group,
    wait_for_reduction,
)
from shoal.distributed.elastic.state_server import StateServer
from shoal.distributed.elastic.store import RemoteStore
from shoal.distributed.transfer import sockets
from shoal.distributed.transfer.sockets import any_closed, shut_down


class Attempt:
    """Two members that connect to a group of ``size``."""

    def __init__(self, store: dist.Store, size: int, limit_seconds: float) -> None:
        self.endpoints = [GlooEndpoint("127.0.0.1", limit_seconds) for _ in range(2)]
        self.engines: list[object] = []
        self.failures: list[RendezvousError] = []
        self.threads = [
            threading.Thread(target=self._connect, args=(store, rank, size)) for rank in range(2)
        ]
        for thread in self.threads:
            thread.start()

    def _connect(self, store: dist.Store, rank: int, size: int) -> None:
        try:
            self.engines.append(self.endpoints[rank].connect(store, rank, size, lambda: None))
        except RendezvousError as error:
            self.failures.append(error)

    def connections(self) -> dict[int, str]:
        first, second = self.endpoints
        return first.connections({second.port}) | second.connections({first.port})

    def join(self) -> None:
        for thread in self.threads:
            thread.join(30)


def test_abandoned_attempt_does_not_affect_the_next_group() -> None:
    store = dist.HashStore()
    # Two members wait for a third until they time out.
    old = Attempt(dist.PrefixStore("old", store), 3, 1.0)
    new = Attempt(dist.PrefixStore("new", store), 2, 30.0)
    new.join()
    connections = new.connections()
    assert len(connections) == 2, "both ends are here"
    old.join()
    assert len(old.failures) == 2
    assert not any_closed(connections)


def test_failed_connection_raises() -> None:
    endpoint = GlooEndpoint("127.0.0.1", 0.2)
    with pytest.raises(RendezvousError, match="the members could not connect"):
        endpoint.connect(dist.HashStore(), 0, 2, lambda: None)
    assert endpoint.connections({endpoint.port}) == {}


@pytest.fixture
def owner():
    server = StateServer("127.0.0.1", "secret", 10.0)
    yield PeerInfo(name="b", nonce="n", state=f"127.0.0.1:{server.port}")
    server.close()


@pytest.mark.parametrize(
    ("seconds", "checks", "message"), [(3600.0, 2, "cancelled"), (0.05, 1000, "waiting for b")]
)
def test_the_wait_for_a_member_ends(owner, monkeypatch, seconds, checks, message) -> None:
    monkeypatch.setattr("shoal.distributed.elastic.peers.fetch_status", lambda *_, if_busy: if_busy)
    count = itertools.count()
    with pytest.raises(RendezvousError, match=message):
        form_group(
            resources=GroupResources("127.0.0.1", 0, "cpu"),
            members=[replace(owner, name="a"), owner],
            me="a",
            owner=owner,
            token="t",
            secret="secret",
            limit_seconds=seconds,
            cancelled=lambda: next(count) >= checks,
        )


def test_the_store_answers_torch_as_its_own_stores_do(owner) -> None:
    """A prefix store calls it from C++, as the backends do."""
    remote = RemoteStore(owner.state, "secret", "table", 10.0)
    answers = []
    for inner in (dist.HashStore(), remote):
        store = dist.PrefixStore("prefix", inner)
        store.set("bytes", b"\x00\xff")
        store.set("empty", "")
        store.wait(["bytes", "empty"])
        with pytest.raises(RuntimeError):
            store.wait(["missing"], timedelta(milliseconds=1))
        totals = [store.add("count", 2), store.add("count", -5), store.get("count")]
        checks = [store.check(["empty"]), store.check(["empty", "missing"])]
        answers.append([totals, checks, store.multi_get(["bytes", "empty"])])
    assert answers[0] == answers[1]
    remote.client.close()
    with pytest.raises(RuntimeError, match="token does not match"):
        RemoteStore(owner.state, "another secret", "table", 10.0).get("prefix/bytes")


def test_connections_are_found_where_sockets_have_no_inode(monkeypatch) -> None:
    monkeypatch.setattr(sockets, "os", system := SimpleNamespace(**vars(os)))
    system.fstat = lambda at: SimpleNamespace(st_mode=os.fstat(at).st_mode, st_ino=0)
    system.path = SimpleNamespace(isdir=lambda path: "/proc" not in path)
    attempt = Attempt(dist.HashStore(), 2, 30.0)
    attempt.join()
    connections = attempt.connections()
    assert len(connections) == 2 and not any_closed(connections)
    shut_down(*next(iter(connections.items())))
    assert any_closed(connections)


class Stuck:
    """A reduction that hangs, as Gloo's can when a peer disconnects."""

    def __init__(self) -> None:
        self.waits = 0

    def wait(self, timeout: timedelta) -> None:
        self.waits += 1
        raise RuntimeError("Operation timed out!")

    def is_completed(self) -> bool:
        return False


class Connections:
    """Connections that break at some time."""

    def __init__(self, lasts: int):
        self.lasts = lasts

    def broken(self) -> bool:
        self.lasts -= 1
        return self.lasts < 0


def test_stuck_reduction_fails_when_connections_break() -> None:
    pending = Stuck()
    with pytest.raises(RuntimeError):
        wait_for_reduction(pending, Connections(7).broken)
    assert pending.waits == 9, "seven healthy polls, the break, and one more wait"


class EndsMeanwhile(Stuck):
    """A reduction that completes just after a wait times out."""

    def wait(self, timeout: timedelta) -> None:
        if not self.waits:
            super().wait(timeout)

    def is_completed(self) -> bool:
        return self.waits > 0


def test_completion_just_after_a_poll_is_a_success() -> None:
    pending = EndsMeanwhile()
    wait_for_reduction(pending, Connections(7).broken)
    assert pending.waits == 1
