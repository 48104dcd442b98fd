"""Fetching in the background."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import pytest
import torch

from shoal.distributed.transfer import client
from shoal.distributed.transfer.client import BackgroundFetcher, FetchedSnapshot
from shoal.distributed.transfer.server import WeightServer
from tests.distributed.transfer.faulty_server import Fault, FaultyServer

TOKEN = "the run's secret"


@pytest.fixture
def server() -> Iterator[WeightServer]:
    server = WeightServer("127.0.0.1", TOKEN, idle_seconds=2.0)
    yield server
    server.close()


@pytest.fixture
def downloads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The keys whose download has started."""
    keys, fetch = [], client.fetch

    def record(sources, key, **options):
        keys.append(key)
        return fetch(sources, key, **options)

    monkeypatch.setattr(client, "fetch", record)
    return keys


@pytest.fixture
def puller(downloads: list[str]) -> Iterator[BackgroundFetcher]:
    puller = BackgroundFetcher(TOKEN, idle_seconds=2.0)
    yield puller
    assert puller.close()
    assert puller.close()


def publish(server: WeightServer, i: int) -> str:
    server.publish(f"r{i}", {"x": torch.full((400_000,), float(i))})
    return f"r{i}"


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 10
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def taken(puller: BackgroundFetcher) -> FetchedSnapshot:
    wait_until(lambda: not puller.busy)
    fetched = puller.take()
    assert fetched is not None, puller.last_error
    return fetched


def test_snapshot_is_taken_once(server: WeightServer, puller: BackgroundFetcher) -> None:
    assert puller.take() is None
    puller.request([server.address], publish(server, 1))
    fetched = taken(puller)
    assert fetched.key == "r1" and bool((fetched.tensors["x"] == 1).all())
    assert puller.take() is None
    assert not puller.last_error
    assert fetched.payload_bytes == 1_600_000 < fetched.socket.received_bytes


def test_buffers_are_reused_except_the_callers(
    server: WeightServer, puller: BackgroundFetcher
) -> None:
    places: set[int] = set()
    held = None
    for i in range(12):
        puller.request([server.address], publish(server, i))
        wait_until(lambda: not puller.busy)
        if held is not None:
            assert bool((held.tensors["x"] == float(held.key[1:])).all())
        if i % 3 != 1:
            held = puller.take()
            assert held is not None and held.key == f"r{i}"
            places.add(held.tensors["x"].data_ptr())
    assert 2 <= len(places) <= 3


def test_shape_change_recovers_on_the_next_request(
    server: WeightServer, puller: BackgroundFetcher
) -> None:
    for i in range(2):
        puller.request([server.address], publish(server, i))
        taken(puller)
    server.publish("other", {"x": torch.ones(7), "m": torch.ones(7)})
    puller.request([server.address], "other")
    wait_until(lambda: not puller.busy)
    assert puller.take() is None, "the spare memory is for other tensors"
    puller.request([server.address], "other")
    assert set(taken(puller).tensors) == {"x", "m"}


def test_latest_request_wins_without_blocking(
    server: WeightServer, puller: BackgroundFetcher, downloads: list[str]
) -> None:
    keys = [publish(server, i) for i in range(1)]
    with FaultyServer(server.address, [Fault(pause=500_000)]) as slow:
        puller.request([slow.address], keys[0])
        assert slow.reached.wait(10)
        for i in range(1, 4):
            puller.request([server.address], publish(server, i))
        assert puller.take() is None and puller.busy
        slow.resume.set()
        fetched = taken(puller)
    assert fetched.key == "r3"
    assert downloads == ["r0", "r3"] and not puller.last_error


def test_failures_are_reported_and_change_nothing(
    server: WeightServer, puller: BackgroundFetcher
) -> None:
    puller.request([server.address], publish(server, 1))
    wait_until(lambda: not puller.busy)
    for i in range(2, 5):
        publish(server, i)
    puller.request([server.address], "r1")
    wait_until(lambda: not puller.busy)
    assert "410" in puller.last_error
    closed = WeightServer("127.0.0.1", TOKEN, idle_seconds=2.0)
    closed.close()
    puller.request([closed.address], "r4")
    wait_until(lambda: not puller.busy)
    assert "refused" in puller.last_error
    puller.request([], "r4")
    fetched = taken(puller)
    assert fetched.key == "r1" and bool((fetched.tensors["x"] == 1).all())
    assert "sources" in puller.last_error
    puller.request([server.address], "r4")
    assert taken(puller).key == "r4"


def test_close_cancels_a_download(server: WeightServer) -> None:
    with FaultyServer(server.address, [Fault(stall=500_000)]) as silent:
        puller = BackgroundFetcher(TOKEN, idle_seconds=60)
        puller.request([silent.address], publish(server, 1))
        assert silent.reached.wait(10)
        assert puller.close(10)
    assert puller.take() is None
