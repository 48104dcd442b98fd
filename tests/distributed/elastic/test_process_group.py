"""Connections of a group, with members that share one process."""

from __future__ import annotations

import threading
from datetime import timedelta

import pytest
from torch._C import _distributed_c10d as dist

from shoal.distributed.elastic.peers import PeerInfo, RendezvousError
from shoal.distributed.elastic.process_group import (
    GlooEndpoint,
    GroupResources,
    form_group,
    wait_for_reduction,
)
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.transfer.sockets import any_closed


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


def test_a_slow_store_connection_gets_the_whole_timeout_and_can_be_cancelled(monkeypatch) -> None:
    resources = GroupResources("127.0.0.1", "cpu", ElasticTimeouts())
    members = [PeerInfo(name=n, nonce="", store=resources.store_address, state="") for n in "ab"]
    timeouts, released = [], threading.Event()

    def slow_store(*_, timeout, **__):
        timeouts.append(timeout.total_seconds())
        released.wait(30)

    monkeypatch.setattr(dist, "TCPStore", slow_store)
    monkeypatch.setattr("shoal.distributed.elastic.peers.fetch_status", lambda *_, if_busy: if_busy)
    with pytest.raises(RendezvousError, match="cancelled"):
        form_group(
            resources=resources,
            members=members,
            me="a",
            owner=members[1],
            token="t",
            secret="s",
            limit_seconds=20,
            cancelled=lambda: bool(timeouts),
        )
    released.set()
    assert timeouts == [20]


def test_a_new_store_outlasts_several_lost_dns_queries() -> None:
    resources = GroupResources("127.0.0.1", "cpu", ElasticTimeouts())
    assert resources.store.timeout > 3 * timedelta(seconds=5)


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
