"""The token is proven, not sent, and TLS is verified."""

import contextlib
import os
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from unittest.mock import Mock

import pytest

from shoal.distributed.control import compression, http, security
from shoal.distributed.control.connection import AuthenticationFailed, Connection, request
from shoal.distributed.control.http import TOKEN_HEADER, HttpServer, listen, split_address
from shoal.errors import UsageError

TOKEN = "the secret of this run"


class PromptServer(HttpServer):
    """Notices at once that it is closed."""

    def serve_forever(self, poll_interval):
        super().serve_forever(0.002)


@contextlib.contextmanager
def serve(identity="", host="127.0.0.1"):
    server = PromptServer(listen(host), TOKEN, {"GET /hello": lambda _: b"hello"})
    server.identity = identity
    server.start()
    try:
        yield http.join_address(host, server.port)
    finally:
        server.close(disconnect=True)


def connect_plainly(address):
    """Open a client that knows nothing of shoal."""
    return contextlib.closing(HTTPConnection(address, timeout=30))


def greet(client, headers):
    client.request("GET", "/hello", headers=headers)
    reply = client.getresponse()
    reply.read()
    return reply


def make_certificate(directory, name="run", issuer=None):
    """Write a certificate and its key to one file. Without an issuer it is self-signed."""
    path = directory / f"{name}.pem"
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=shoal -keyout - -out -"
    arguments = command.split()
    if issuer:
        arguments += ["-subj", f"/CN={name}", "-CA", issuer]
    path.write_bytes(subprocess.run(arguments, capture_output=True, check=True).stdout)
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


def test_the_servers_proof_does_not_admit_a_caller_without_the_token():
    with serve() as address, connect_plainly(address) as client:
        answer = greet(client, {security.CHALLENGE_HEADER: "anything"})
        assert answer.status == 403 and not answer.will_close
        proof = answer.headers[security.PROOF_HEADER]
        assert greet(client, {security.PROOF_HEADER: proof}).status == 403


def test_the_proofs_are_the_halves_of_an_hmac():
    """The expected value is from `openssl dgst -sha512 -hmac token`."""
    assert security.compute_proofs("token", "listener", "client", "server") == (
        "2249d3e757aa499629ce083e29531d39045d3bc0fab7ca37e92e49b91808ba9f",
        "cb8bbf962c493e9f710ac85dd2980dcd970f197899f725609a9751df2313c611",
    )


def test_the_server_never_repeats_a_challenge():
    with serve() as address, connect_plainly(address) as client:
        answers = [greet(client, {security.CHALLENGE_HEADER: "the same"}) for _ in range(2)]
    first, second = (answer.headers[security.CHALLENGE_HEADER] for answer in answers)
    assert first != second and len(bytes.fromhex(first)) >= 16


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({TOKEN_HEADER: TOKEN}, 200),
        ({"Authorization": f"Bearer {TOKEN}"}, 200),
        ({}, 403),
        ({TOKEN_HEADER: TOKEN[:-1]}, 403),
        ({"Authorization": f"Basic {TOKEN}"}, 403),
        ({security.PROOF_HEADER: ""}, 403),
    ],
)
def test_a_users_client_sends_the_token_or_is_disconnected(headers, status):
    with serve() as address, connect_plainly(address) as client:
        reply = greet(client, headers)
    assert (reply.status, reply.will_close) == (status, status == 403)


def test_both_ends_agree_on_an_ipv6_address():
    try:
        listen("::1").close()
    except (OSError, UsageError):
        pytest.skip("needs IPv6 on the loopback interface")
    with serve(host="::1") as address:
        assert request(address, "/hello", TOKEN, 30.0) == (200, "hello")


def test_only_the_supervisor_is_known_by_a_name_instead_of_its_address():
    with serve(security.SUPERVISOR) as address:
        with Connection(address, TOKEN, 30.0, listener=security.SUPERVISOR) as connection:
            assert connection.request("GET", "/hello").status == 200
        with pytest.raises(AuthenticationFailed, match="port must not be forwarded"):
            Connection(address, TOKEN, 30.0)
        with pytest.raises(AuthenticationFailed, match=r"--token-file\.$"):
            Connection(address, "another token", 30.0, listener=security.SUPERVISOR)


@pytest.mark.parametrize(
    ("header", "message"),
    [("Server", "not a shoal endpoint"), (security.CHALLENGE_HEADER, "token does not match")],
)
def test_a_listener_without_a_proof_is_refused(header, message):
    with listen("127.0.0.1") as other, ThreadPoolExecutor() as pool:
        client = pool.submit(Connection, f"127.0.0.1:{other.getsockname()[1]}", TOKEN, 30.0)
        with other.accept()[0] as connection:
            assert connection.recv(4096).startswith(b"GET / HTTP/1.1")
            reply = f"HTTP/1.1 200 OK\r\n{header}: 1\r\nContent-Length: 0\r\n\r\n"
            connection.sendall(reply.encode())
            with pytest.raises(ConnectionError, match=message):
                client.result()


@pytest.mark.parametrize(("wanted", "is_remote"), [(True, True), (True, False), (False, True)])
def test_the_handshake_agrees_on_compression_between_machines(monkeypatch, wanted, is_remote):
    if is_remote:
        monkeypatch.setattr(compression, "is_remote", lambda _: True)
    with serve() as address, Connection(address, TOKEN, 30.0, compresses=wanted) as connection:
        assert connection.body(connection.request("GET", "/hello")) == b"hello"
        assert (connection._stream is not None) == (wanted and is_remote)

        def cancel():
            connection.check = Mock(side_effect=InterruptedError)

        with pytest.raises(InterruptedError):
            connection.request("GET", "/hello", on_sent=cancel)


@pytest.mark.parametrize(("maximum", "open_files"), [(2, 1000), (2, -1), (1000, 9)])
def test_strangers_displace_only_each_other(monkeypatch, maximum, open_files):
    """In each case there is room for two connections that have not shown the token."""
    monkeypatch.setattr(http, "MAX_UNAUTHENTICATED", maximum)
    monkeypatch.setattr(http, "MAX_CONNECTIONS", 2)
    monkeypatch.setattr(os, "sysconf", {"SC_OPEN_MAX": open_files}.__getitem__)
    challenge = {security.CHALLENGE_HEADER: "anything"}
    with serve() as address, contextlib.ExitStack() as stack:
        member, oldest, *others = (stack.enter_context(connect_plainly(address)) for _ in range(4))
        assert greet(member, {TOKEN_HEADER: TOKEN}).status == 200
        for stranger in oldest, *others:
            greet(stranger, challenge)
        with pytest.raises(ConnectionError):
            greet(oldest, challenge)
        assert [greet(stranger, challenge).status for stranger in others] == [403, 403]
        assert greet(member, {TOKEN_HEADER: TOKEN}).status == 200


def test_connections_with_the_token_are_limited_too(monkeypatch):
    monkeypatch.setattr(http, "MAX_CONNECTIONS", 1)
    with serve() as address, connect_plainly(address) as first, connect_plainly(address) as second:
        assert greet(first, {TOKEN_HEADER: TOKEN}).status == 200
        with pytest.raises(ConnectionError):
            greet(second, {TOKEN_HEADER: TOKEN})


def test_tls_options_reach_workers_in_any_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for variable in security.TLS_VARIABLES:
        monkeypatch.setenv(variable, "")
    both = make_certificate(tmp_path).read_text()
    start = both.index("-----BEGIN CERTIFICATE")
    key, cert = Path("key.pem"), Path("cert.pem")
    key.write_text(both[:start])
    cert.write_text(both[start:])
    with pytest.raises(UsageError, match="its key"):
        security.enable_tls(cert, None, None)
    with pytest.raises(UsageError, match=r"missing\.pem"):
        security.enable_tls(cert, key, Path("missing.pem"))
    security.enable_tls(cert, key, cert)
    assert os.environ["SHOAL_TLS_KEY"] == str(tmp_path / key)
    with serve() as address, Connection(address, TOKEN, 30.0) as connection:
        assert connection.request("GET", "/hello").status == 200
        assert not connection.socket.session.has_ticket


def test_the_runs_certificate_is_trusted_without_its_issuer(tmp_path, monkeypatch):
    certificate = make_certificate(tmp_path, issuer=make_certificate(tmp_path, "authority"))
    monkeypatch.setenv("SHOAL_TLS_CERT", str(certificate))
    with serve() as address:
        assert request(address, "/hello", TOKEN, 30.0) == (200, "hello")


def test_tls_before_1_3_is_refused(tmp_path, monkeypatch):
    certificate = make_certificate(tmp_path)
    monkeypatch.setenv("SHOAL_TLS_CERT", str(certificate))
    context = ssl.create_default_context(cafile=certificate)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    with (
        serve() as address,
        socket.create_connection(split_address(address)) as connection,
        pytest.raises(ssl.SSLError, match="PROTOCOL_VERSION"),
    ):
        context.wrap_socket(connection, server_hostname="shoal")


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
