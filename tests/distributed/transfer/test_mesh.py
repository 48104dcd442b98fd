"""The socket mesh between threads, on loopback."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from shoal.distributed.transfer.mesh import SocketMesh

LIMIT_SECONDS = 60.0


@pytest.fixture
def connect():
    meshes = []

    def connect(size, is_broken=lambda: False, before_connecting=lambda table: None):
        tables = []
        summed = threading.Barrier(size, lambda: before_connecting(sum(tables)))

        def all_reduce(table):
            tables.append(table.clone())
            summed.wait(LIMIT_SECONDS)
            table.copy_(sum(tables))

        meshes.extend(SocketMesh(rank, is_broken) for rank in range(size))
        on_all(
            meshes, lambda _, mesh: mesh.connect(["127.0.0.1"] * size, all_reduce, LIMIT_SECONDS)
        )
        return meshes

    yield connect
    for mesh in meshes:
        mesh.close()


def on_all(meshes, function):
    with ThreadPoolExecutor(len(meshes)) as pool:
        return list(pool.map(function, range(len(meshes)), meshes))


@pytest.mark.parametrize("periods", [(1, 1, 1), (1, 3, 50), (50, 50, 50)])
def test_a_member_reads_the_current_round_after_skipping_any_number(connect, periods):
    def take_part(rank, mesh):
        for number in range(1, 151):
            rows = [bytes([other, number]) * 200 for other in range(3)]
            if number % periods[rank]:
                mesh.send(rows[rank], LIMIT_SECONDS)
            else:
                assert mesh.all_gather(rows[rank], LIMIT_SECONDS) == rows

    on_all(connect(3), take_part)


def test_a_lost_peer_fails_the_next_read_but_no_send(connect):
    first, second = connect(2)
    second.close()
    for _ in range(3):
        first.send(b"row", LIMIT_SECONDS)
    with pytest.raises(ConnectionError):
        first.all_gather(b"row", LIMIT_SECONDS)


def test_a_wait_for_a_silent_peer_ends_with_the_group_or_the_limit(connect):
    broken = threading.Event()
    first, _ = connect(2, broken.is_set)
    with pytest.raises(TimeoutError):
        first.all_gather(b"row", 0.0)
    broken.set()
    with pytest.raises(ConnectionError, match="process group"):
        first.all_gather(b"row", LIMIT_SECONDS)


def test_a_connection_without_the_key_takes_no_rank(connect):
    def intrude(table):
        with socket.create_connection(("127.0.0.1", int(table[0, 0]))) as connection:
            connection.sendall(bytes(16) + (1).to_bytes(8, "little"))

    meshes = connect(2, before_connecting=intrude)
    gathered = on_all(meshes, lambda rank, mesh: mesh.all_gather(bytes([rank]), LIMIT_SECONDS))
    assert gathered == [[b"\0", b"\1"]] * 2
