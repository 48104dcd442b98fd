"""Transfers between processes that are killed midway."""

from __future__ import annotations

import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

from shoal.distributed.control.connection import Connection
from shoal.distributed.control.http import split_address
from shoal.distributed.transfer import leftovers
from shoal.distributed.transfer.client import fetch
from shoal.distributed.transfer.serialization import BLOCK_BYTES
from shoal.distributed.transfer.server import WeightServer
from tests.distributed.transfer.faulty_server import Fault, FaultyServer
from tests.distributed.transfer.weights_worker import IN_SHARED_MEMORY, TOKEN, vector

pytestmark = pytest.mark.processes
NUMBERS = 3_000_000
N = 4 * NUMBERS + 8


class Worker:
    def __init__(self) -> None:
        self.process = subprocess.Popen(
            [sys.executable, str(Path(__file__).with_name("weights_worker.py"))],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._address = ""

    @property
    def address(self) -> str:
        if not self._address:
            self._address = self.answer()["address"]
        return self._address

    def tell(self, do: str, **more: object) -> None:
        assert self.address and self.process.stdin
        self.process.stdin.write(json.dumps({"do": do, **more}) + "\n")
        self.process.stdin.flush()

    def answer(self) -> dict:
        assert self.process.stdout
        line = self.process.stdout.readline()
        assert line, "the worker died"
        return json.loads(line)

    def ask(self, do: str, **more: object) -> dict:
        self.tell(do, **more)
        return self.answer()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(10)

    def close(self) -> None:
        assert self.process.stdin and self.process.stdout
        if self.process.poll() is None:
            self.kill()
        self.process.stdin.close()
        self.process.stdout.close()


@contextmanager
def own_shared_memory() -> Iterator[Path]:
    """Use a private shared-memory folder that other tests cannot sweep."""
    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as folder,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("WEIGHTS_WORKER_FOLDER", folder)
        for module in IN_SHARED_MEMORY:
            patch.setattr(module, "FOLDER", Path(folder))
        yield Path(folder)


@pytest.fixture
def start_workers() -> Iterator[Callable[[int], list[Worker]]]:
    workers: list[Worker] = []

    def make(count: int) -> list[Worker]:
        workers.extend(Worker() for _ in range(count))
        for worker in workers:
            assert worker.address
        return workers

    yield make
    for worker in workers:
        worker.close()


@pytest.mark.release_check
def test_followers_and_then_the_leader_are_killed_in_the_transfer(start_workers) -> None:
    leader, first, second, third = start_workers(4)
    leader.ask("publish", numbers=NUMBERS)
    with FaultyServer(leader.address, [Fault(pause=5 * BLOCK_BYTES)]) as slow:
        first.tell("relay", sources=[slow.address])
        second.tell("relay", sources=[first.address, leader.address])
        third.tell("relay", sources=[second.address, leader.address])
        assert slow.reached.wait(20)
        _wait_for_block(third.address, 2)
        first.kill()
        answers = [second.answer(), third.answer()]
        # The second follower kept the verified blocks, and the third was unaffected.
        assert [answer["source"] for answer in answers] == [leader.address, second.address]
        assert sum(answers[0]["payload_by_source"].values()) < N + BLOCK_BYTES
        assert answers[0]["payload_by_source"][leader.address] <= N - 3 * BLOCK_BYTES
        assert answers[1]["payload_by_source"] == {second.address: N}
        assert answers[0]["digest"] == answers[1]["digest"]

    # Kill the leader midway. A follower with the weights takes over.
    cut = random.Random(8).randrange(N)
    with FaultyServer(leader.address, [Fault(pause=cut)]) as slow:
        second.tell("fetch", sources=[slow.address, third.address])
        assert slow.reached.wait(20)
        leader.kill()
        slow.resume.set()
        answer = second.answer()
    assert answer["digest"] == answers[0]["digest"], f"killed at byte {cut}"
    assert answer["source"] == third.address

    # Without such a follower, the transfer fails.
    third.kill()
    answer = second.ask("fetch", sources=[leader.address, third.address])
    assert answer["error"] == "TransferError"


def _wait_for_block(address: str, block: int) -> None:
    """Wait until a worker relays a block."""
    byte = {"Range": f"bytes={block * BLOCK_BYTES}-{block * BLOCK_BYTES}"}
    with Connection(address, TOKEN, 10.0) as connection:
        head = connection.request("GET", "/weights/k", byte)
        assert (head.status, len(connection.body(head, 1))) == (206, 1)


def test_shared_memory_outlives_no_process(start_workers) -> None:
    with own_shared_memory() as folder:
        publisher, reader = start_workers(2)
        publisher.ask("publish", numbers=NUMBERS, shared=True)
        (file,) = folder.iterdir()
        assert file.stat().st_mode & 0o777 == 0o600 and file.stat().st_size == N
        answer = reader.ask("fetch", sources=[publisher.address])
        assert answer["shared"] and answer["payload_by_source"] == {}
        fetched = fetch([publisher.address], "k", TOKEN, idle_seconds=10.0)
        assert fetched.shared and torch.equal(fetched.tensors["w"], vector(NUMBERS)["w"])
        assert fetched.socket.received_bytes < 2000

        assert reader.ask("sweep")["removed"] == [], "its owner lives"
        publisher.kill()
        assert file.exists(), "a killed owner cannot clean up"
        assert leftovers.sweep("the secret of another run") == []
        assert reader.ask("sweep")["removed"] == [file.name]
        assert not file.exists()


@pytest.mark.release_check
def test_server_removes_stale_files_and_forks_keep_no_socket(start_workers) -> None:
    (publisher,) = start_workers(1)
    publisher.ask("publish", numbers=1000, shared=True)
    (file,) = _files(publisher)
    child = publisher.ask("fork")["child"]
    try:
        publisher.kill()
        WeightServer("127.0.0.1", TOKEN, idle_seconds=1.0).close()
        assert not file.exists()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(split_address(publisher.address), 5)
        os.kill(child, 0)
    finally:
        os.kill(child, signal.SIGKILL)


def _files(worker: Worker) -> list[Path]:
    """A process's files in shared memory."""
    return [
        path
        for path in Path("/dev/shm").glob("shoal-weights-*")
        if f"-{worker.process.pid}-" in path.name
    ]
