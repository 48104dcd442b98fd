"""Zero-copy shared tensors are never torn, stale or leaked."""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor

from shoal.distributed.transfer import leftovers, shm
from shoal.distributed.transfer.client import fetch, map_from_publisher
from shoal.distributed.transfer.serialization import TensorBytes
from shoal.distributed.transfer.server import WeightServer
from shoal.distributed.transfer.shm import (
    MIN_SHARED_BYTES,
    SharedTensorHandle,
    SharedTensorPool,
    map_shared_tensor,
)
from tests.distributed.transfer.test_processes import Worker, own_shared_memory

TOKEN = "the run's secret"
NUMBERS = MIN_SHARED_BYTES // 4 + 5


def vector(seed: int = 0) -> Tensor:
    return torch.randn(NUMBERS, generator=torch.Generator().manual_seed(seed))


@pytest.fixture
def shared_pool() -> Iterator[SharedTensorPool]:
    shared_pool = SharedTensorPool(TOKEN)
    yield shared_pool
    shared_pool.close()
    assert not files()


@pytest.fixture
def make_servers() -> Iterator[Callable[[int], list[WeightServer]]]:
    servers: list[WeightServer] = []

    def make(workers: int) -> list[WeightServer]:
        servers.extend(WeightServer("127.0.0.1", TOKEN, idle_seconds=2.0) for _ in range(workers))
        return servers

    yield make
    for server in servers:
        server.close()


def files() -> list[Path]:
    """This process's files in shared memory."""
    mark = f"-{os.getpid()}-"
    return [path for path in Path("/dev/shm").glob("shoal-weights-*") if mark in path.name]


def share(shared_pool: SharedTensorPool, tensor: Tensor) -> tuple[SharedTensorHandle, Tensor]:
    found = shared_pool.share(tensor)
    assert found is not None
    return found


def beside(server: WeightServer, source: WeightServer, key: str = "k") -> Tensor | None:
    return map_from_publisher(server, key, "x", source.address, TOKEN, idle_seconds=2.0)[0]


def test_followers_read_the_leaders_copy_and_receive_nothing(make_servers) -> None:
    leader, *followers = make_servers(4)
    weights = vector()
    held = leader.publish_copy("k", "x", weights)
    weights.zero_()  # training continues
    read = [beside(follower, leader) for follower in followers]
    for found in (held, *read):
        assert found is not None and torch.equal(found, vector())
    assert len(files()) == 1 and files()[0].stat().st_mode & 0o777 == 0o600
    assert leader.payload_bytes == 0

    # A remote worker can fetch from any of them and gets the same digest.
    far = [fetch([one.address], "k", TOKEN, idle_seconds=2.0) for one in (leader, followers[1])]
    assert all(torch.equal(one.tensors["x"], vector()) for one in far)
    assert far[0].digest == far[1].digest and not far[0].shared
    assert followers[1].drain(5.0) and followers[1].payload_bytes == 4 * NUMBERS


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64, torch.int64])
def test_every_dtype_can_be_shared(shared_pool: SharedTensorPool, dtype: torch.dtype) -> None:
    weights = (vector() * 100).to(dtype).view(-1, 1)
    location, held = share(shared_pool, weights)
    assert torch.equal(held, weights)
    assert torch.equal(map_shared_tensor(SharedTensorHandle.from_json(vars(location))), weights)


def test_a_copy_that_is_read_is_never_written_over(shared_pool: SharedTensorPool) -> None:
    location, held = share(shared_pool, vector(0))
    reader = map_shared_tensor(location)[1:]  # a view is enough
    del held
    for seed in range(1, 7):
        share(shared_pool, vector(seed))
    assert torch.equal(reader, vector(0)[1:])
    assert len(files()) == 2, "one mapped file and one reused file"
    del reader
    assert share(shared_pool, vector(7))[0].name == location.name


def test_stale_handle_is_rejected(shared_pool: SharedTensorPool) -> None:
    stale, _ = share(shared_pool, vector(0))
    _ = None
    fresh, _ = share(shared_pool, vector(1))
    assert fresh.name == stale.name
    with pytest.raises(OSError, match="overwritten"):
        map_shared_tensor(stale)
    assert torch.equal(map_shared_tensor(fresh), vector(1))


def test_reader_writes_stay_private(shared_pool: SharedTensorPool) -> None:
    location, held = share(shared_pool, vector())
    map_shared_tensor(location).zero_()
    assert torch.equal(held, vector()) and torch.equal(map_shared_tensor(location), vector())


@pytest.mark.parametrize(
    "harm",
    [
        {"boot": "another kernel"},
        {"name": "../etc/hostname"},
        {"name": "shoal-weights-none"},
        {"shape": (NUMBERS + 1,)},
        {"generation": "00" * 16},
    ],
)
def test_invalid_handle_is_rejected(shared_pool: SharedTensorPool, harm: dict[str, Any]) -> None:
    location, _ = share(shared_pool, vector())
    with pytest.raises(OSError):
        map_shared_tensor(replace(location, **harm))


def test_missing_shared_memory_falls_back_to_the_network(
    make_servers, monkeypatch, tmp_path: Path
) -> None:
    leader, follower = make_servers(2)
    for module in (shm, leftovers):
        monkeypatch.setattr(module, "FOLDER", tmp_path / "none")
    held = leader.publish_copy("k", "x", vector())
    assert torch.equal(held, vector()) and beside(follower, leader) is None
    assert torch.equal(fetch([leader.address], "k", TOKEN, idle_seconds=2.0).tensors["x"], held)


def test_full_shared_memory_leaves_no_file(shared_pool: SharedTensorPool, monkeypatch) -> None:
    def full(descriptor: int, start: int, length: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(shm.os, "posix_fallocate", full)
    assert shared_pool.share(vector()) is None and not files()


@pytest.mark.parametrize(("free", "fits"), [(0.45, False), (0.95, True)])
def test_space_is_reserved_for_data_loaders(
    free: float, fits: bool, shared_pool: SharedTensorPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocks = 4 * MIN_SHARED_BYTES // 4096
    there = SimpleNamespace(f_frsize=4096, f_blocks=blocks, f_bavail=int(free * blocks))
    monkeypatch.setattr(os, "statvfs", lambda _: there)
    assert (shared_pool.share(vector()) is not None) == fits
    flat = TensorBytes([vector()])
    with nullcontext() if fits else pytest.raises(OSError, match="too little free"):
        shm.SharedFile(flat, TOKEN).remove()


def test_idle_files_are_released(shared_pool: SharedTensorPool) -> None:
    share(shared_pool, vector())
    for _ in range(shm._MAX_IDLE_ROUNDS):
        shared_pool.turn()
    assert len(files()) == 1
    shared_pool.turn()
    assert not files()


def test_many_sizes_do_not_pile_up(shared_pool: SharedTensorPool) -> None:
    held = [share(shared_pool, vector()[: NUMBERS - size])[1] for size in range(8)]
    assert len(files()) == shm._MAX_FILES
    assert all(torch.equal(one, vector()[: len(one)]) for one in held)


@pytest.mark.processes
@pytest.mark.release_check
def test_locks_and_files_of_killed_processes_are_gone() -> None:
    """Kill a follower that holds a mapping, and a leader just before it writes the generation."""
    with own_shared_memory():
        reader, writer = Worker(), Worker()
        shared_pool = SharedTensorPool(TOKEN)
        try:
            location, held = share(shared_pool, vector())
            reader.ask("borrow", handle=vars(location))
            del held
            other, _ = share(shared_pool, vector(1))
            assert other.name != location.name, "it is read"
            _ = None
            reader.kill()
            names = {share(shared_pool, vector(seed))[0].name for seed in range(2)}
            assert names == {location.name}

            first = SharedTensorHandle.from_json(writer.ask("lend", numbers=NUMBERS)["lent"])
            assert len(map_shared_tensor(first)) == NUMBERS
            writer.tell("lend", numbers=NUMBERS, dies=True)
            assert writer.process.wait(20) == -signal.SIGKILL
            with pytest.raises(OSError, match="overwritten"):
                map_shared_tensor(first)
            assert first.name in leftovers.sweep(TOKEN)
        finally:
            shared_pool.close()
            reader.close()
            writer.close()


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_a_forked_child_keeps_no_lock(shared_pool: SharedTensorPool) -> None:
    location, held = share(shared_pool, vector())
    child = os.fork()
    if child == 0:
        signal.pause()
        os._exit(0)
    try:
        del held
        assert share(shared_pool, vector(1))[0].name == location.name
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.slow
def test_slow_copy_does_not_time_out_readers(
    is_shared: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    idle = 0.5
    leader, follower = (WeightServer("127.0.0.1", TOKEN, idle_seconds=idle) for _ in range(2))
    share = SharedTensorPool.share

    def late(shared_pool: SharedTensorPool, tensor: Tensor) -> Any:
        time.sleep(2 * idle)
        return share(shared_pool, tensor) if is_shared else None

    monkeypatch.setattr(SharedTensorPool, "share", late)
    with ThreadPoolExecutor(1) as training:
        held = training.submit(leader.publish_copy, "k", "x", vector())
        found = map_from_publisher(follower, "k", "x", leader.address, TOKEN, idle_seconds=idle)[0]
        if not is_shared:
            assert found is None
            found = fetch([leader.address], "k", TOKEN, idle_seconds=idle).tensors["x"]
        assert found is not None and torch.equal(found, held.result())
    for server in (leader, follower):
        server.close()


def test_silent_publisher_differs_from_one_without_shared_memory(make_servers) -> None:
    (server,) = make_servers(1)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(TimeoutError):
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        map_from_publisher(server, "k", "x", address, TOKEN, idle_seconds=0.3)
    with pytest.raises(TimeoutError, match="has not published k"):
        map_from_publisher(server, "k", "x", server.address, TOKEN, idle_seconds=0.3)
