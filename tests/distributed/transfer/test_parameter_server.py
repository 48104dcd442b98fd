"""The parameter server protocol, and keep-alive replies from a busy server."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
import torch

from shoal.distributed.transfer import server as weights_server
from shoal.distributed.transfer.client import fetch
from shoal.distributed.transfer.parameter_server import (
    ParameterServerConnection,
    ParameterServerState,
    Push,
)
from shoal.distributed.transfer.serialization import TransferError
from shoal.distributed.transfer.server import WeightServer
from tests.distributed.transfer.faulty_server import Fault, FaultyServer

TOKEN = "the run's secret"
IDLE_SECONDS = 1.0


class Kept:
    """A minimal served variable."""

    def __init__(self) -> None:
        self.held = ParameterServerState(value=torch.zeros(1, 4), version=0)

    def view(self) -> ParameterServerState:
        return self.held

    def add(self, push: Push) -> int:
        self.held = ParameterServerState(
            value=self.held.value + push.change, version=1, counted={push.sender: push.number}
        )
        return 1

    def accept_handover(self, view: ParameterServerState, term: int) -> None:
        self.held = view


def late(call: Callable[..., Any]) -> Callable[..., Any]:
    """Delay a function by twice the idle timeout."""

    def called(*arguments: object) -> object:
        time.sleep(2 * IDLE_SECONDS)
        return call(*arguments)

    return called


@pytest.fixture
def server() -> Iterator[WeightServer]:
    server = WeightServer("127.0.0.1", TOKEN, idle_seconds=IDLE_SECONDS)
    server.variable = Kept()
    yield server
    server.close()


def connect(server: WeightServer | FaultyServer) -> closing[ParameterServerConnection]:
    return closing(
        ParameterServerConnection(server.address, TOKEN, wire="fp32", idle_seconds=IDLE_SECONDS)
    )


@pytest.mark.slow
def test_slow_variable_checksum_does_not_time_out(
    server: WeightServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(weights_server, "checksum", late(weights_server.checksum))
    with connect(server) as client:
        assert client.push(Push(sender="a", number=3, change=torch.ones(1, 4))) == 1
        view = client.fetch(torch.empty(1, 4))
    assert (view.value.tolist(), view.version, view.counted) == ([[1.0] * 4], 1, {"a": 3})


@pytest.mark.slow
def test_slow_snapshot_checksum_does_not_time_out(
    server: WeightServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(weights_server, "build_manifest", late(weights_server.build_manifest))
    server.publish("k", {"x": torch.arange(5.0)})
    fetched = fetch([server.address], "k", TOKEN, idle_seconds=IDLE_SECONDS)
    assert torch.equal(fetched.tensors["x"], torch.arange(5.0))


def test_a_variable_is_handed_over_whole(server: WeightServer) -> None:
    given = ParameterServerState(value=torch.rand(1, 4), version=3, counted={"b": 2})
    with connect(server) as client:
        client.hand_over(given, term=1)
        view = client.fetch(torch.empty(1, 4))
    assert torch.equal(view.value, given.value)
    assert (view.version, view.counted) == (3, {"b": 2})


def test_hung_server_times_out(server: WeightServer) -> None:
    with (
        FaultyServer(server.address, [Fault(stall=0)]) as silent,
        connect(silent) as client,
        pytest.raises(TransferError, match="silent for 1 s"),
    ):
        client.fetch(torch.empty(1, 4))
