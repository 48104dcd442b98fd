"""Sums in shared memory, between members that are threads."""

from __future__ import annotations

import errno
import os
import stat
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch

from shoal.distributed.elastic.peers import PeerInfo
from shoal.distributed.elastic.process_group import GroupResources, form_group
from shoal.distributed.elastic.state_server import StateServer
from shoal.distributed.transfer import shared_sums, shm

LIMIT_SECONDS = 60.0


def on_all(items, function):
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(function, range(len(items)), items))


@pytest.fixture
def connect(monkeypatch):
    """Return a function that forms a process group and returns each member's end."""
    monkeypatch.setattr(shared_sums, "CHUNK_BYTES", 256)
    monkeypatch.setattr(shared_sums, "ONE_ROUND_BYTES", 256)
    monkeypatch.setattr("shoal.distributed.elastic.peers.fetch_status", lambda *_, if_busy: if_busy)
    server = StateServer("127.0.0.1", "secret", 10.0)
    groups = []

    def connect(size, unwilling=None):
        address = f"127.0.0.1:{server.port}"
        members = [PeerInfo(name=f"w{rank}", nonce="n", state=address) for rank in range(size)]

        def join(rank, member):
            resources = GroupResources("127.0.0.1", 0, "cpu")
            resources.shares_memory = rank != unwilling
            return form_group(
                resources=resources,
                members=members,
                me=member.name,
                owner=members[0],
                token=str(len(groups)),
                secret="secret",
                limit_seconds=LIMIT_SECONDS,
            )

        groups.extend(on_all(members, join))
        return groups[-size:]

    yield connect
    for group in groups:
        group.close()
    server.close()


def add(group, value, limit_seconds=LIMIT_SECONDS):
    tensor = torch.full((4,), float(value))
    group.all_reduce(tensor, limit_seconds)()
    return tensor.tolist()


@pytest.mark.parametrize("size", [2, 3, 5])
def test_all_members_get_the_bits_of_a_sum_in_rank_order(connect, size):
    torch.manual_seed(0)
    terms = [
        (100 * torch.randn(size, *shape)).to(dtype)
        for dtype in (torch.float32, torch.float64, torch.bfloat16, torch.int64)
        for shape in [(), (0,), (3,), (64,), (65,), (7, 43)]
    ]

    def take_part(rank, group):
        assert group.shared is not None
        own = [each[rank].clone() for each in terms]
        for wait in [group.all_reduce(tensor, LIMIT_SECONDS) for tensor in own]:
            wait()
        return own

    expected = [sum(each.unbind()) for each in terms]
    torch.testing.assert_close(on_all(connect(size), take_part), [expected] * size, rtol=0, atol=0)


def test_the_file_never_has_a_name_and_only_its_owner_may_open_it(connect, monkeypatch):
    seen = []
    map_file = shared_sums._map_file

    def inspect(pid, descriptor, *rest, **options):
        status = os.stat(f"/proc/{pid}/fd/{descriptor}")
        seen.append((status.st_nlink, stat.S_IMODE(status.st_mode), f" {status.st_ino} "))
        return map_file(pid, descriptor, *rest, **options)

    monkeypatch.setattr(shared_sums, "_map_file", inspect)
    groups = connect(2)
    ((links, mode, inode),) = set(seen)
    assert (links, mode) == (0, 0o600)

    def count_mappings():
        lines = Path("/proc/self/maps").read_text().splitlines()
        return sum(inode in line and "/dev/shm" in line for line in lines)

    on_all(groups, lambda rank, group: add(group, rank))
    assert count_mappings() == 2
    for group in groups:
        group.close()
    assert count_mappings() == 0


def fill_up(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize("cause", ["missing", "small", "full", "container", "unwilling"])
def test_all_members_fall_back_to_gloo_together(connect, monkeypatch, tmp_path, cause):
    if cause == "missing":
        monkeypatch.setattr(shm, "FOLDER", tmp_path / "missing")
    elif cause == "small":
        monkeypatch.setattr(shared_sums, "CHUNK_BYTES", 2**50)
    elif cause == "full":
        monkeypatch.setattr(os, "posix_fallocate", fill_up)
    elif cause == "container":
        # One member finds a file with the right number and size, but other contents.
        errors = [0, 0, 1]
        map_file = shared_sums._map_file
        monkeypatch.setattr(
            shared_sums, "_map_file", lambda *a, **k: map_file(*a[:3], a[3] + errors.pop(), **k)
        )
    groups = connect(3, unwilling=2 if cause == "unwilling" else None)
    assert [group.shared for group in groups] == [None] * 3
    assert on_all(groups, lambda rank, group: add(group, rank)) == [[3.0] * 4] * 3


def test_a_peer_that_is_lost_between_two_chunks_fails_the_sum(connect):
    groups = connect(3)
    mesh = groups[2].shared._mesh
    all_gather = mesh.all_gather

    def pass_one_barrier(*arguments):
        mesh.all_gather = lambda *_: fill_up()
        return all_gather(*arguments)

    def take_part(rank, group):
        with pytest.raises(RuntimeError, match="shared memory failed"):
            group.all_reduce(torch.ones(1000), LIMIT_SECONDS)()

    mesh.all_gather = pass_one_barrier
    on_all(groups, take_part)


def test_members_with_different_tensors_get_an_error(connect):
    def take_part(rank, group):
        with pytest.raises(RuntimeError, match="different sizes"):
            group.all_reduce(torch.ones(1 + rank), LIMIT_SECONDS)()

    on_all(connect(2), take_part)


def test_a_frozen_reader_finds_its_terms_intact_after_the_peer_gave_up(connect):
    first, frozen = connect(2)
    mesh = frozen.shared._mesh
    all_gather = mesh.all_gather
    woken = threading.Event()
    mesh.all_gather = lambda *arguments: (all_gather(*arguments), woken.wait(LIMIT_SECONDS))[0]
    with ThreadPoolExecutor(1) as pool:
        late = pool.submit(add, frozen, 1)
        assert add(first, 2) == [3.0] * 4
        for _ in range(2):  # The second would write to the half that the reader has yet to read.
            with pytest.raises(RuntimeError):
                add(first, 100, limit_seconds=0.0)
        woken.set()
        assert late.result() == [3.0] * 4


def test_a_late_writer_cannot_reach_the_sums_of_the_next_group(connect, monkeypatch):
    frozen, *others = connect(3)
    for group in others:
        group.close()
    add_up = shared_sums._add_up
    is_awake = threading.Lock()

    def wake_between_barrier_and_read(terms, total):
        if is_awake.acquire(blocking=False):
            with pytest.raises(RuntimeError):
                add(frozen, 100)
        add_up(terms, total)

    monkeypatch.setattr(shared_sums, "_add_up", wake_between_barrier_and_read)
    assert on_all(connect(2), lambda _, group: add(group, 1)) == [[2.0] * 4] * 2
    assert is_awake.locked()
