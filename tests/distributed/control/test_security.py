"""The token is proven, not sent, and TLS is verified."""

import contextlib
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from shoal.distributed.control import security
from shoal.distributed.control.connection import AuthenticationFailed, Connection, request
from shoal.distributed.control.http import HttpServer, listen
from shoal.errors import UsageError

TOKEN = "the-secret-of-this-run"


@contextlib.contextmanager
def serve():
    server = HttpServer(listen("127.0.0.1"), TOKEN, {"GET /hello": lambda _: b"hello"})
    server.start()
    try:
        yield f"127.0.0.1:{server.port}"
    finally:
        server.close(disconnect=True)


def make_certificate(directory, name="run"):
    """Write a self-signed certificate and its key to one file."""
    path = directory / f"{name}.pem"
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=shoal -keyout - -out -"
    path.write_bytes(subprocess.run(command.split(), capture_output=True, check=True).stdout)
    return path


def test_a_listener_that_relays_the_challenge_is_refused_and_learns_nothing():
    with serve() as address, listen("127.0.0.1") as relay, ThreadPoolExecutor() as pool:
        client = pool.submit(Connection, f"127.0.0.1:{relay.getsockname()[1]}", TOKEN, 30.0)
        target = "127.0.0.1", int(address.rpartition(":")[2])
        with relay.accept()[0] as near, socket.create_connection(target) as far:
            far.sendall(seen := near.recv(4096))
            near.sendall(far.recv(4096))
            assert isinstance(client.exception(), AuthenticationFailed)
            assert near.recv(4096) == b""
    assert TOKEN.encode() not in seen


def test_a_proof_holds_for_one_connection():
    with serve() as address, Connection(address, TOKEN, 30.0) as first:
        assert first.body(first.request("GET", "/hello")) == b"hello"
        with Connection(address, TOKEN, 30.0) as second:
            assert second.request("GET", "/hello", first._headers).status == 403


def test_tls(tmp_path, monkeypatch):
    monkeypatch.setenv("SHOAL_TLS_CERT", str(make_certificate(tmp_path)))
    with serve() as address:
        assert request(address, "/hello", TOKEN, 30.0) == (200, "hello")
        with pytest.raises(AuthenticationFailed, match="token"):
            Connection(address, "another token", 30.0)
        monkeypatch.setenv("SHOAL_TLS_CERT", str(make_certificate(tmp_path, "other")))
        with pytest.raises(AuthenticationFailed, match="not trusted"):
            Connection(address, TOKEN, 30.0)
        monkeypatch.delenv("SHOAL_TLS_CERT")
        with pytest.raises(AuthenticationFailed, match="The run uses TLS"):
            Connection(address, TOKEN, 30.0)


@pytest.mark.parametrize("variable", security.TLS_VARIABLES)
def test_unusable_tls_files_are_refused(tmp_path, monkeypatch, variable):
    monkeypatch.setenv(variable, str(tmp_path / "missing.pem"))
    with pytest.raises(UsageError, match=r"missing\.pem"):
        security.enable_tls(None, None, None)
