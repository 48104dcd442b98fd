"""Routing, authentication and failure reporting of the shared HTTP code."""

from __future__ import annotations

import contextlib
import http.client
import json

import pytest

from shoal.distributed.control.connection import request
from shoal.distributed.control.http import (
    MAX_BODY_BYTES,
    TOKEN_HEADER,
    HttpServer,
    join_address,
    listen,
    split_address,
)
from shoal.errors import UsageError

TOKEN = "the run's secret"


@pytest.fixture
def server():
    routes = {"GET /echo/": lambda r: r.argument.encode(), "POST /json": lambda r: r.json()}
    server = HttpServer(listen("127.0.0.1"), TOKEN, routes)
    yield server
    server.close(disconnect=True)


def test_request_tells_busy_from_unreachable(server: HttpServer) -> None:
    address = f"127.0.0.1:{server.port}"
    with pytest.raises(TimeoutError):
        request(address, "/echo/a", TOKEN, 0.05)
    server.start()
    assert request(address, "/echo/a/b", TOKEN, 30) == (200, "a/b")
    with pytest.raises(ConnectionError, match="token does not match"):
        request(address, "/echo/a", "wrong", 30)
    server.close()
    with pytest.raises(ConnectionError):
        request(address, "/echo/a", TOKEN, 30)


@pytest.mark.parametrize(
    ("path", "body", "length", "status"),
    [
        ("/other", b"{}", 2, 404),
        ("/json", b"{", 1, 400),
        ("/json", b"[]", 2, 400),
        ("/json", b"", MAX_BODY_BYTES + 1, 413),
        ("/json", b"", "-1", 413),
    ],
)
def test_bad_request_does_not_affect_the_next(server, path, body, length, status) -> None:
    server.start()
    headers = {TOKEN_HEADER: TOKEN}
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.port)) as client:
        client.request("POST", path, body, {**headers, "Content-Length": length})
        reply = client.getresponse()
        assert (reply.status, list(json.load(reply))) == (status, ["error"])
        client.request("POST", "/json", b'{"a": 1}', headers)
        assert json.load(client.getresponse()) == {"a": 1}


def test_addresses() -> None:
    assert split_address("example.org:80") == ("example.org", 80)
    assert split_address(join_address("::1", 5)) == ("::1", 5)
    with pytest.raises(UsageError, match=r"192\.0\.2\.1.*not an address of this machine"):
        listen("192.0.2.1")
