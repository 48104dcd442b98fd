"""A worker's client follows the run to its next supervisor."""

import json
import socket

import pytest

from shoal._support.worker_env import SUPERVISOR_FILE_VARIABLE
from shoal.distributed.control.client import ControlClient
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.supervisor.server import ControlHandlers, ControlServer

TOKEN = "a token"


@pytest.fixture
def serve():
    servers = []

    def start(name):
        handlers = ControlHandlers(WorkerRegistry(start=1), lambda: {"name": name}, dict)
        servers.append(ControlServer("127.0.0.1", 0, TOKEN, handlers))
        servers[-1].start()
        return f"127.0.0.1:{servers[-1].port}"

    yield start
    for server in servers:
        server.close(disconnect=True)


@pytest.fixture
def move_to(tmp_path, monkeypatch):
    path = tmp_path / "supervisor.json"
    monkeypatch.setenv(SUPERVISOR_FILE_VARIABLE, str(path))
    monkeypatch.setenv("SHOAL_TOKEN", TOKEN)
    return lambda address: path.write_text(json.dumps({"address": address}))


def test_a_long_poll_is_abandoned_for_the_next_supervisor(serve, move_to):
    first, second = serve("first"), serve("second")
    client = ControlClient(first, TOKEN)
    assert client.call("status") == {"name": "first"}
    with pytest.raises(ConnectionAbortedError, match="new supervisor"):
        client.call("watch", {"name": "w0", "seen": 0}, on_sent=lambda: move_to(second))
    assert client.call("status") == {"name": "second"}
    move_to(first)
    assert client.call("status") == {"name": "first"}
    client.close()


def test_a_frozen_supervisor_is_abandoned(serve, move_to):
    second = serve("second")
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        client = ControlClient(f"127.0.0.1:{frozen.getsockname()[1]}", TOKEN, 3600.0)
        checks = iter(range(1000))
        with pytest.raises(ConnectionAbortedError, match="new supervisor"):
            client.call("status", while_waiting=lambda: next(checks) == 2 and move_to(second))
    assert client.call("status") == {"name": "second"}
    client.close()


def test_a_client_of_another_run_does_not_follow(serve, move_to, monkeypatch):
    move_to(serve("own"))
    monkeypatch.setenv("SHOAL_TOKEN", "the token of the worker's own run")
    client = ControlClient(serve("other"), TOKEN)
    assert client.call("status") == {"name": "other"}
    client.close()
