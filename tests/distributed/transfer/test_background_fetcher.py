"""Fetching in the background."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import pytest
import torch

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
def puller() -> Iterator[BackgroundFetcher]:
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
    assert fetched is not None, puller.pulls()
    return fetched


def test_snapshot_is_taken_once(server: WeightServer, puller: BackgroundFetcher) -> None:
    assert puller.take() is None
    puller.request([server.address], publish(server, 1))
    fetched = taken(puller)
    assert fetched.key == "r1" and bool((fetched.tensors["x"] == 1).all())
    assert puller.take() is None
    pulls = puller.pulls()
    assert (pulls.asked, pulls.arrived, pulls.failures) == (1, 1, 0)
    assert pulls.payload_bytes == 1_600_000 < pulls.socket.received_bytes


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
            assert held is not None
            places.add(held.tensors["x"].data_ptr())
    assert 2 <= len(places) <= 3
    assert puller.pulls().overtaken == 4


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
    server: WeightServer, puller: BackgroundFetcher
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
    pulls = puller.pulls()
    assert (pulls.asked, pulls.replaced, pulls.arrived, pulls.overtaken) == (4, 2, 2, 1)


def test_failures_are_counted_and_change_nothing(
    server: WeightServer, puller: BackgroundFetcher
) -> None:
    puller.request([server.address], publish(server, 1))
    wait_until(lambda: not puller.busy)
    for i in range(2, 5):
        publish(server, i)
    puller.request([server.address], "r1")
    wait_until(lambda: not puller.busy)
    puller.request(["127.0.0.1:1"], "r4")
    wait_until(lambda: not puller.busy)
    puller.request([], "r4")
    fetched = taken(puller)
    assert fetched.key == "r1" and bool((fetched.tensors["x"] == 1).all())
    pulls = puller.pulls()
    assert (pulls.arrived, pulls.failures, pulls.superseded) == (1, 3, 1)
    assert "sources" in pulls.last_error
    puller.request([server.address], "r4")
    assert taken(puller).key == "r4"


def test_close_cancels_a_download(server: WeightServer) -> None:
    with FaultyServer(server.address, [Fault(stall=500_000)]) as silent:
        puller = BackgroundFetcher(TOKEN, idle_seconds=60)
        puller.request([silent.address], publish(server, 1))
        assert silent.reached.wait(10)
        assert puller.close(10)
    assert puller.take() is None


def test_download_has_a_deadline(server: WeightServer) -> None:
    with FaultyServer(server.address, [Fault(trickle=True)]) as slow:
        puller = BackgroundFetcher(TOKEN, idle_seconds=60, pull_seconds=0.3)
        puller.request([slow.address], publish(server, 1))
        wait_until(lambda: not puller.busy)
        assert "deadline" in puller.pulls().last_error
        assert puller.close(10)
