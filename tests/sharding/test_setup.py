"""The collectives that a script makes before training."""

from types import SimpleNamespace

import pytest
import torch

from shoal.distributed.control.setup_payloads import LARGE_BYTES, gather_by_reference
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.supervisor.server import ControlHandlers, ControlServer

TOKEN = "0123456789abcdef"
CALL = b"broadcast(float32[65536], src=0)\0"


def create_handlers():
    return ControlHandlers(WorkerRegistry(start=2, replica_size=2), dict, dict)


@pytest.fixture
def start_supervisor(monkeypatch, request):
    def start():
        handlers = create_handlers()
        server = ControlServer("127.0.0.1", 0, TOKEN, handlers)
        request.addfinalizer(handlers.payloads.close)
        request.addfinalizer(server.close)
        server.start()
        monkeypatch.setenv("SHOAL_CONTROL", f"127.0.0.1:{server.port}")
        monkeypatch.setenv("SHOAL_TOKEN", TOKEN)
        return handlers.payloads, f"127.0.0.1:{server.port}"

    return start


def test_a_later_worker_gets_a_large_tensor_also_from_a_successor(start_supervisor, caplog):
    payload = CALL + torch.randn(LARGE_BYTES // 4).numpy().tobytes()
    recorded = []

    def record(part):
        recorded.append(part)
        return recorded

    _, address = start_supervisor()
    assert gather_by_reference(record, payload, is_sharded=False) == [payload]
    assert len(recorded[0]) < 200
    assert gather_by_reference(lambda _: recorded, CALL, is_sharded=False) == [payload]

    successor, _ = start_supervisor()
    with pytest.raises(RuntimeError, match="lost with the first supervisor"):
        gather_by_reference(lambda _: recorded, CALL, is_sharded=False)
    (lost,) = gather_by_reference(lambda _: recorded, CALL, is_sharded=True)
    values = torch.frombuffer(bytearray(lost.removeprefix(CALL)), dtype=torch.float32)
    assert len(lost) == len(payload) and values.isnan().all()
    assert "gets NaN" in caplog.text

    assert successor.copy_from(address, TOKEN)
    assert gather_by_reference(lambda _: recorded, CALL, is_sharded=False) == [payload]


def test_a_large_tensor_needs_no_disk(start_supervisor, monkeypatch, tmp_path, caplog):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    start_supervisor()
    payload = CALL + bytes(LARGE_BYTES)
    assert gather_by_reference(lambda own: [own], payload, is_sharded=False) == [payload]
    assert "TMPDIR" in caplog.text


def test_an_additional_worker_is_not_rank_0_and_does_not_speak_for_another_shard(monkeypatch):
    monkeypatch.setattr("shoal.launcher.supervisor.server.WATCH_SECONDS", 0)
    handlers = create_handlers()
    names = [handlers.registry.add().name for _ in range(3)]
    ranks = [handlers.on_setup_position(name)["rank"] for name in names]
    assert ranks == [0, 1, 1]

    for name, rank in reversed(list(zip(names, ranks, strict=True))):
        reply = handlers.on_setup_gather("plan", rank, f"from {name}", [], name)
    assert reply["parts"] == ["from w0", "from w1"]


def test_the_supervisor_knows_whether_a_standby_has_all_large_tensors():
    handlers = create_handlers()
    handlers.payloads = SimpleNamespace(count=2)
    released = {"version": -1, "generation": "", "results": 0}
    handlers.on_orders([], agent="standby", copy=released)
    assert not handlers.is_standby_copying(since=0.0)
    for copied in 1, 2:
        copy = {**released, "payloads": copied}
        handlers.on_orders([], agent="standby", copy=copy)
        assert handlers.is_standby_copying(since=0.0) == (copied == 1)
        assert not handlers.is_standby_copying(since=handlers.standby_polled_at + 1)
