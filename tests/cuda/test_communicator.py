"""shoal's communicators on torch's own NCCL backend. Each member is a thread."""

import dataclasses
import gc
import os
import threading
from concurrent import futures

import pytest
import torch
import torch.distributed as dist

from shoal.distributed.elastic import nccl
from shoal.distributed.elastic.nccl_queue import KernelQueue
from shoal.errors import UsageError
from tests.cuda import stand_in
from tests.launcher.supervised import until

pytestmark = [pytest.mark.cuda, pytest.mark.cuda_core]
NAMES = ["w0", "w1"]
# No member's GPU is its rank.
DEVICES = [torch.device("cuda", 3), torch.device("cuda", 2)]


@pytest.fixture(params=["blocking", "non-blocking"])
def pool(request, monkeypatch, capfd):
    """Afterwards no communicator is left, and torch has printed nothing."""
    monkeypatch.setenv("TORCH_NCCL_USE_COMM_NONBLOCKING", str(int(request.param != "blocking")))
    monkeypatch.setenv("NCCL_RUNTIME_CONNECT", "0")
    for name in ("TORCH_NCCL_BLOCKING_WAIT", "TORCH_NCCL_ASYNC_ERROR_HANDLING"):
        monkeypatch.setenv(name, "")  # This undoes shoal's setting afterwards.
    for device in DEVICES:
        torch.zeros(1, device=device)
    gc.collect()
    capfd.readouterr()
    before = stand_in.count_communicators()
    with futures.ThreadPoolExecutor(2) as pool:
        yield pool
    until(lambda: stand_in.count_communicators() == before, "the aborts")
    gc.collect()
    assert capfd.readouterr().err == ""


def connect(store, rank, is_lost=lambda: False):
    return nccl.connect(store, NAMES, rank, DEVICES[rank], is_lost)


def connect_both(pool):
    return list(pool.map(connect, [dist.HashStore()] * 2, [0, 1]))


def abort_both(pool, members):
    list(pool.map(lambda member: member.abort(), members))


@pytest.mark.parametrize("is_queued", [False, True])
def test_only_its_own_limit_ends_the_wait_for_a_late_peer(pool, monkeypatch, is_queued):
    monkeypatch.setattr(nccl, "_CONNECT_SECONDS", 3.0)
    members = connect_both(pool)
    if is_queued:
        members = [KernelQueue(member.device).add(member) for member in members]
    tensors = [[torch.ones(4, device=device) for _ in range(2)] for device in DEVICES]
    first = members[0].all_reduce(tensors[0][0], 600)
    with pytest.raises(RuntimeError, match="the GPU reduction timed out"):
        dataclasses.replace(first, deadline=nccl.monotonic() + 4).wait(lambda: False)
    reductions = [first, members[0].all_reduce(tensors[0][1], 600)]
    reductions += [members[1].all_reduce(tensor, 600) for tensor in tensors[1]]
    for reduction in reductions:
        reduction.wait(lambda: False)
    assert [tensor.tolist() for own in tensors for tensor in own] == [[2] * 4] * 4
    abort_both(pool, members)


def test_an_abort_ends_a_reduction_and_the_members_connect_again(pool):
    members = connect_both(pool)
    reduction = members[0].all_reduce(torch.ones(4, device=DEVICES[0]), 600)
    abort_both(pool, members)
    with pytest.raises(RuntimeError, match="aborted"):
        reduction.wait(lambda: False)
    abort_both(pool, connect_both(pool))


@pytest.mark.parametrize("is_queued", [False, True])
def test_a_kernel_is_watched_while_another_thread_waits_for_the_device(
    pool, monkeypatch, is_queued
):
    monkeypatch.setattr(nccl, "_UNWATCHED_SECONDS", 0.0)
    monkeypatch.setattr(nccl, "_WATCH_SECONDS", 0.05)
    members = connect_both(pool)
    if is_queued:
        members = [KernelQueue(member.device).add(member) for member in members]
    tensors = [torch.ones(4, device=device) for device in DEVICES]
    watch = nccl.KernelWatch()
    reduction = members[0].all_reduce(tensors[0], 600)
    assert (tensors[0].new_ones(1) + 1).item() == 2, "Other kernels do not wait for it."
    pool.submit(torch.cuda.synchronize, DEVICES[0])
    until(lambda: stand_in.is_waiting_for_device(DEVICES[0].index), "the wait")
    polls = stand_in.read_counts().polls
    assert watch.read_state([reduction]) is nccl.KernelState.RUNNING
    reduction.deadline = nccl.monotonic()
    assert watch.read_state([reduction]) is nccl.KernelState.OVERDUE
    assert stand_in.read_counts().polls == polls
    members[1].all_reduce(tensors[1], 600).wait(lambda: False)
    until(lambda: watch.read_state([reduction]) is nccl.KernelState.IDLE, "the kernel's end")
    abort_both(pool, members)


@pytest.mark.parametrize("collective", ["all_gather", "reduce_scatter"])
def test_an_aborted_collective_of_a_replica_leaves_zeros_on_all_members(pool, collective):
    members = [KernelQueue(member.device).add(member) for member in connect_both(pool)]
    sizes, expected = {"all_gather": ((6, 3), [1] * 6), "reduce_scatter": ((3, 6), [2] * 3)}[
        collective
    ]
    tensors = [[torch.ones(size, device=device) for size in sizes] for device in DEVICES]

    def launch(rank):
        getattr(members[rank], collective)(*tensors[rank], 600)

    def read(rank):
        members[rank].zero_if_aborted(tensors[rank][0])
        return tensors[rank][0].tolist()

    launch(0)
    launch(1)
    assert [read(0), read(1)] == [expected] * 2
    launch(0)
    aborting = pool.submit(members[0].abort)
    assert read(0) == [0] * sizes[0]
    launch(1)  # This member does not know of the abort.
    assert read(1) == [0] * sizes[0]
    members[1].abort()
    aborting.result()


def test_the_stand_in_notices_if_the_queue_omits_its_wait(pool, monkeypatch, capfd):
    members = [KernelQueue(member.device).add(member) for member in connect_both(pool)]
    monkeypatch.setattr(torch.cuda.Stream, "wait_stream", lambda *_: None)
    # A race between the same two lines is reported once, so each of the test's cases has its own.
    is_blocking = os.environ["TORCH_NCCL_USE_COMM_NONBLOCKING"] == "0"
    write = torch.Tensor.zero_ if is_blocking else torch.Tensor.neg_
    tensors = [torch.ones(4, device=device) for device in DEVICES]
    for device in DEVICES:
        torch.cuda.synchronize(device)
    reductions = [
        member.all_reduce(write(tensor), 600)
        for member, tensor in zip(members, tensors, strict=True)
    ]
    for reduction in reductions:
        reduction.wait(lambda: False)
    abort_both(pool, members)
    (fault,) = stand_in.take_faults()
    assert "Race between streams: ncclAllReduce reads memory that" in fault
    assert "Race between streams" in capfd.readouterr().err


def test_an_aborted_membership_leaves_no_tensors_and_no_threads(pool):
    def count_resources():
        gc.collect()
        megabytes = torch.cuda.memory_allocated(DEVICES[0]) >> 20
        return megabytes, len(os.listdir("/proc/self/task"))

    abort_both(pool, connect_both(pool))
    megabytes, threads = count_resources()
    for _ in range(3):
        members = connect_both(pool)
        for member in (
            *members,
            members[0],
        ):  # Nothing waits for these, and the last has no partner.
            member.all_reduce(torch.ones(1 << 20, device=member.device), 600)
            if member is members[1]:
                torch.cuda.synchronize(DEVICES[0])
        abort_both(pool, members)
    del members, member
    assert count_resources()[0] == megabytes
    until(lambda: count_resources()[1] <= threads, "the end of the threads")


def test_a_connection_that_blocks_is_abandoned_and_launches_nothing_later(pool):
    store, is_lost = dist.HashStore(), threading.Event()
    store.set("gpu/1", "another GPU")
    first = pool.submit(connect, store, 0, is_lost.is_set)
    until(lambda: store.num_keys() > 2, "NCCL's id")
    is_lost.set()
    with pytest.raises(RuntimeError, match="a member was lost"):
        first.result()
    # The peer was only late. Its connection completes the first, but its test reduction finds no partner.
    deadline = nccl.monotonic() + 2
    with pytest.raises(RuntimeError):
        connect(store, 1, lambda: nccl.monotonic() > deadline)
    for device in DEVICES:
        torch.cuda.synchronize(device)


def test_a_second_member_on_one_gpu_is_told_why(pool):
    store = dist.HashStore()
    first, second = (
        pool.submit(nccl.connect, store, NAMES, rank, DEVICES[0], lambda: False) for rank in (0, 1)
    )
    with pytest.raises(UsageError, match="w0 already uses cuda:3"):
        second.result()
    with pytest.raises(RuntimeError, match="two members share a GPU"):
        first.result()


def test_a_joiner_whose_nccl_finds_no_network_is_told_why(pool, monkeypatch):
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "=missing0")
    with pytest.raises(
        UsageError, match=r"(?s)not work on cuda:3.*invalid usage.*NCCL_SOCKET_IFNAME"
    ):
        nccl.check_alone("w2", DEVICES[0])
