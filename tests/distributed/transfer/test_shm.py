"""Snapshots copied through shared memory, and the fallback to the network."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor

from shoal.distributed.transfer import leftovers, shm
from shoal.distributed.transfer.client import FetchedSnapshot, fetch
from shoal.distributed.transfer.serialization import BLOCK_BYTES, SharedLocation
from shoal.distributed.transfer.server import WeightServer
from shoal.distributed.transfer.snapshot_store import Snapshot

# Shared memory is listed by token, and other tests may run at the same time.
TOKEN = secrets.token_hex(8)


def vector() -> dict[str, Tensor]:
    return {
        "w": torch.randn(700_000, generator=torch.Generator().manual_seed(0)),
        "n": torch.arange(3),
    }


@pytest.fixture
def server() -> Iterator[WeightServer]:
    server = WeightServer("127.0.0.1", TOKEN, idle_seconds=2.0)
    yield server
    server.close()


def get(server: WeightServer) -> FetchedSnapshot:
    fetched = fetch([server.address], "k", TOKEN, idle_seconds=2.0)
    assert torch.equal(fetched.tensors["w"], vector()["w"])
    return fetched


def file_of(snapshot: Snapshot) -> Path:
    location = snapshot.prepare().location
    assert location is not None
    return Path("/dev/shm") / location.name


@pytest.mark.parametrize("wire", ["fp32", "bf16"])
def test_no_payload_crosses_the_network(server: WeightServer, wire: str) -> None:
    server.publish("k", vector(), shared=True, wire=wire)
    fetched = fetch([server.address], "k", TOKEN, idle_seconds=2.0)
    assert fetched.shared and fetched.source == server.address
    assert fetched.payload_bytes == (2_800_024 if wire == "fp32" else 1_400_024)
    assert server.payload_bytes == 0 and fetched.socket.received_bytes < 2000
    expected = vector()["w"] if wire == "fp32" else vector()["w"].bfloat16().float()
    assert torch.equal(fetched.tensors["w"], expected)


def test_shared_memory_is_opt_in(server: WeightServer) -> None:
    snapshot = server.publish("k", vector())
    assert snapshot.prepare().location is None and not get(server).shared


def test_a_damaged_file_is_repaired_from_the_network(server: WeightServer, caplog) -> None:
    with file_of(server.publish("k", vector(), shared=True)).open("r+b") as file:
        file.seek(BLOCK_BYTES + 3)
        file.write(b"\x00\x01\x02")
    fetched = get(server)
    assert (caplog.text.count("failed its checksum"), fetched.shared) == (1, False)
    assert fetched.payload_by_source == {server.address: BLOCK_BYTES}


@pytest.mark.parametrize("harm", ["gone", "short", "link"])
def test_mismatched_file_is_ignored(
    server: WeightServer, harm: str, tmp_path: Path, caplog
) -> None:
    file = file_of(server.publish("k", vector(), shared=True))
    if harm == "short":
        with file.open("r+b") as opened:
            opened.truncate(1000)
    else:
        raw = file.read_bytes()
        file.unlink()
        if harm == "link":
            (tmp_path / "elsewhere").write_bytes(raw)
            file.symlink_to(tmp_path / "elsewhere")
    fetched = get(server)
    assert not fetched.shared and "failed its checksum" not in caplog.text
    assert fetched.payload_by_source == {server.address: fetched.payload_bytes}


@pytest.mark.parametrize(
    "name", ["../etc/hostname", "shoal-weights-/../x", "other", "shoal-weights-\0"]
)
def test_no_other_file_is_read(name: str) -> None:
    with pytest.raises(OSError):
        shm.SharedReader(SharedLocation(boot=shm.boot_identity(), name=name), 1)


def test_remote_host_uses_the_network(server: WeightServer, monkeypatch) -> None:
    snapshot = server.publish("k", vector(), shared=True)
    manifest = snapshot.prepare()
    assert manifest.location is not None
    elsewhere = replace(manifest, location=replace(manifest.location, boot="another kernel"))
    monkeypatch.setattr(snapshot, "prepare", lambda: elsewhere)
    assert not get(server).shared


def test_missing_shared_memory_falls_back_to_the_network(
    server: WeightServer, monkeypatch, tmp_path
) -> None:
    for module in (shm, leftovers):
        monkeypatch.setattr(module, "FOLDER", tmp_path / "none")
    server.publish("k", vector(), shared=True)
    assert not get(server).shared
    assert leftovers.sweep() == []


def test_full_shared_memory_leaves_no_file(server: WeightServer, monkeypatch) -> None:
    def full(descriptor: int, data: object) -> int:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(shm.os, "write", full)
    snapshot = server.publish("k", vector(), shared=True)
    before = set(Path("/dev/shm").glob(f"*{leftovers.run_id(TOKEN)}*"))
    assert snapshot.prepare().location is None
    assert set(Path("/dev/shm").glob(f"*{leftovers.run_id(TOKEN)}*")) == before


def test_files_are_removed_with_their_snapshots(server: WeightServer) -> None:
    files = [file_of(server.publish(f"r{i}", vector(), keep=2, shared=True)) for i in range(3)]
    assert [file.exists() for file in files] == [False, True, True]
    server.withdraw("r1")
    assert [file.exists() for file in files] == [False, False, True]
    server.close()
    assert not files[2].exists()


def test_a_snapshot_dropped_before_it_was_asked_for_leaves_no_file(server: WeightServer) -> None:
    snapshot = server.publish("k", vector(), shared=True)
    server.withdraw("k")
    assert not file_of(snapshot).exists()
