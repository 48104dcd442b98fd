"""The server that hands a worker's state and status to its peers."""

from __future__ import annotations

import contextlib
import http.client
import socket
import threading
import time

import pytest
import torch

from shoal.distributed.base import Tree
from shoal.distributed.control.connection import Connection
from shoal.distributed.control.http import (
    listen,
)
from shoal.distributed.elastic.state_server import (
    StateServer,
    await_exchanges,
    fetch_state,
    fetch_status,
)
from shoal.distributed.transfer.serialization import (
    BLOCK_BYTES,
    TransferError,
    encode,
)
from tests.distributed.transfer.faulty_server import Fault, FaultyServer
from tests.distributed.transfer.test_serialization import same, state

TOKEN = "the run's secret"


@pytest.fixture
def server():
    server = StateServer("127.0.0.1", TOKEN, idle_seconds=0.3)
    yield server
    server.close()
    server.close()


def address(server: StateServer) -> str:
    return f"127.0.0.1:{server.port}"


def fetch(server: StateServer, key: str, token: str = TOKEN) -> Tree:
    return fetch_state(address(server), key, token, 2.0, expected_nonce="n1")


def test_a_published_state_is_fetched(server: StateServer) -> None:
    server.publish("key", state())
    assert same(fetch(server, "key"), state())


@pytest.mark.parametrize("shown", ["", "Bearer ", "Bearer wrong", TOKEN, f"bearer {TOKEN}", "é"])
@pytest.mark.parametrize("path", ["/state/key", "/where", "/ended/t/0", "/"])
def test_routes_require_the_token(server: StateServer, shown: str, path: str) -> None:
    server.publish("key", state())
    server.set_status({"nonce": "n1"})
    connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=5)
    headers = {"Authorization": shown.encode()} if shown else {}
    connection.request("GET", path, headers=headers)
    reply = connection.getresponse()
    assert reply.status == 403
    assert b"n1" not in reply.read()
    connection.close()


def test_wrong_token_raises_transfer_error(server: StateServer) -> None:
    server.publish("key", state())
    with pytest.raises(TransferError, match="token does not match"):
        fetch(server, "key", token="guess")
    assert fetch_status(address(server), "guess", 2.0) is None


def test_fetch_fails_once_the_source_has_moved_on(
    server: StateServer,
) -> None:
    server.set_status({"nonce": "n2"})
    server.publish("key", state())
    server.withdraw()
    for key in ("key", "other"):
        with pytest.raises(TransferError, match="404"):
            fetch(server, key)


def test_fetch_waits_until_the_state_is_ready(server: StateServer) -> None:
    server.set_status({"nonce": "n1"})
    asked = threading.Event()
    routes = server._server.routes
    get_state = routes["GET /state/"]
    routes["GET /state/"] = lambda request: (asked.set(), get_state(request))[1]
    publisher = threading.Thread(
        target=lambda: (asked.wait(5), time.sleep(0.5), server.publish("key", state()))
    )
    publisher.start()
    assert same(fetch(server, "key"), state())
    publisher.join()


def test_fetch_waits_for_checksums_after_the_source_has_moved_on(server: StateServer) -> None:
    waiting, prepare = threading.Event(), server._prepare
    server._prepare = lambda snapshot: (waiting.wait(30), prepare(snapshot))
    server.publish("key", state())
    server.set_status({"nonce": "n2"})
    tree = fetch_state(
        address(server), "key", TOKEN, 30.0, expected_nonce="n1", interrupt=waiting.set
    )
    assert same(tree, state())


def test_status_reports_the_last_request(server: StateServer) -> None:
    assert fetch_status(address(server), TOKEN, 2.0) == {}
    server.set_status({"nonce": "n7"})
    assert fetch_status(address(server), TOKEN, 2.0) == {"nonce": "n7"}


def test_a_peer_that_is_gone_is_an_error(server: StateServer) -> None:
    there = address(server)
    server.close()
    with pytest.raises(TransferError):
        fetch_state(there, "key", TOKEN, 1.0, expected_nonce="n1")
    assert fetch_status(there, TOKEN, 1.0) is None


def spoiled(server: StateServer, *faults: Fault) -> FaultyServer:
    """Put a faulty proxy in front of the weight server."""
    weights = server._weights
    assert weights is not None
    before = FaultyServer(weights.address, faults)
    weights.address = before.address
    return before


def test_a_damaged_state_is_fetched_again_and_a_broken_connection_resumed(
    server: StateServer,
) -> None:
    large = {"x": torch.arange(float(BLOCK_BYTES)), "step": 7}
    total = encode(large).length_bytes
    server.publish("key", large)
    cut = Fault(cut=2 * BLOCK_BYTES + BLOCK_BYTES // 2)
    with spoiled(server, cut, Fault(flip=BLOCK_BYTES)):
        assert same(fetch(server, "key"), large)
    assert server._weights is not None
    sent = server._weights.payload_bytes
    assert total < sent < 2 * total, "only what was missing or damaged is sent again"


def test_on_one_host_a_state_comes_through_shared_memory(server: StateServer) -> None:
    server.publish("key", state(), shared=True)
    assert same(fetch(server, "key"), state())
    assert server._weights is not None and server._weights.payload_bytes == 0


def test_a_large_state_is_not_copied_to_shared_memory(server: StateServer) -> None:
    large = {"weights": torch.ones(17 << 20)}
    server.publish("key", large, shared=True)
    assert same(fetch(server, "key"), large)
    assert server._weights.payload_bytes > 0


@pytest.mark.parametrize("cut", [0, 1, 20, 200])
def test_a_source_that_dies_in_the_transfer_is_an_error_not_a_hang(
    server: StateServer, cut: int
) -> None:
    server.publish("key", state())
    with spoiled(server, *[Fault(cut=cut)] * 9), pytest.raises(TransferError):
        fetch(server, "key")


def test_stalled_source_raises() -> None:
    with listen("127.0.0.1") as listening:
        port = listening.getsockname()[1]
        with pytest.raises(TransferError):
            fetch_state(f"127.0.0.1:{port}", "key", TOKEN, 0.1, expected_nonce="n1")


def test_older_checksums_do_not_mark_a_newer_state_ready(server: StateServer) -> None:
    server.set_status({"nonce": "n1"})
    for number in range(20):
        server.publish(f"key{number}", {"number": number})
    assert fetch(server, "key19") == {"number": 19}


def test_a_silent_connection_is_closed(server: StateServer, monkeypatch) -> None:
    monkeypatch.setattr(server._server, "idle_seconds", 0.2)
    for message in (b"", b"GET /where HTTP/1.1\r\nHost: x\r\n"):
        with socket.create_connection(("127.0.0.1", server.port), 10) as silent:
            silent.sendall(message)
            assert silent.recv(100) == b""


def test_connections_without_the_token_displace_only_each_other(server, monkeypatch) -> None:
    monkeypatch.setattr("shoal.distributed.control.http.MAX_CONNECTIONS", 4)
    monkeypatch.setattr("shoal.distributed.control.http.MAX_UNAUTHENTICATED", 4)
    monkeypatch.setattr(server._server, "idle_seconds", 600)
    with contextlib.ExitStack() as stack:
        member = stack.enter_context(Connection(address(server), TOKEN, 10))
        member.body(member.request("GET", "/where"))
        target = ("127.0.0.1", server.port)
        idle = [stack.enter_context(socket.create_connection(target, 10)) for _ in range(12)]
        assert [each.recv(1) for each in idle[:8]] == [b""] * 8
        assert fetch_status(address(server), TOKEN, 10.0) is not None
        assert member.request("GET", "/where").status == 200


def test_connections_are_limited(server: StateServer, monkeypatch) -> None:
    monkeypatch.setattr("shoal.distributed.control.http.MAX_CONNECTIONS", 8)
    with contextlib.ExitStack() as stack:
        for _ in range(8):
            stack.enter_context(Connection(address(server), TOKEN, 10)).request("GET", "/where")
        one_more = stack.enter_context(socket.create_connection(("127.0.0.1", server.port), 10))
        assert one_more.recv(100) == b""
    deadline = time.monotonic() + 10
    while fetch_status(address(server), TOKEN, 2.0) is None:
        assert time.monotonic() < deadline, "the connection slots were not released"


def test_waits_for_a_peer_to_finish_its_exchange(server: StateServer) -> None:
    def done(membership: str, count: int, seconds: float = 5.0) -> bool:
        return await_exchanges(address(server), membership, count, TOKEN, seconds)

    server._timeout_seconds = 60.0
    server.enter("t1")
    assert done("t0", 3), "a membership that is over"
    server.end_exchange()
    assert (done("t1", 1), done("t1", 2, 0.05)) == (True, False)
    waiting = threading.Timer(0.1, server.end_exchange)
    waiting.start()
    assert done("t1", 2)
    waiting.join()
    server.close()
    assert done("t1", 3), "a peer that is gone"
