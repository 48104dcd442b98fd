"""The stand-in behaves as NVIDIA's documentation says. These tests use plain torch, and nothing of shoal."""

import os
import sys
from concurrent import futures
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from tests.cuda import stand_in
from tests.cuda.commands import run

pytestmark = [pytest.mark.cuda, pytest.mark.cuda_core]


@pytest.fixture
def pool(monkeypatch):
    """Each rank is a thread. An abort must not make torch end the process."""
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "0")
    monkeypatch.setenv("TORCH_NCCL_BLOCKING_WAIT", "1")
    with futures.ThreadPoolExecutor(4) as pool:
        yield pool


def connect(store, rank, gpu):
    device = torch.device("cuda", gpu)
    options = dist.ProcessGroupNCCL.Options()
    options._timeout = timedelta(seconds=300)
    torch.zeros(1, device=device)
    if torch.__version__ >= "2.15":
        return dist.ProcessGroupNCCL(store, rank, 2, options, device)
    backend = dist.ProcessGroupNCCL(store, rank, 2, options)
    backend.eager_connect_single_device(device)
    return backend


def is_blocked(future):
    return not futures.wait([future], timeout=0.5).done


def abort_all(pool, backends):
    list(pool.map(lambda backend: backend.abort(), backends))


def test_a_connection_blocks_until_all_ranks_arrive(pool):
    store = dist.HashStore()
    first = pool.submit(connect, store, 0, 0)
    assert is_blocked(first)
    backends = [pool.submit(connect, store, 1, 1).result(), first.result()]
    abort_all(pool, backends)


def test_two_ranks_cannot_share_a_gpu(pool):
    store = dist.HashStore()
    for attempt in [pool.submit(connect, store, rank, 0) for rank in range(2)]:
        with pytest.raises(RuntimeError, match="invalid usage"):
            attempt.result()


def test_a_collective_waits_for_a_missing_peer_until_an_abort_spoils_it(pool):
    store = dist.HashStore()
    backends = list(pool.map(connect, [store] * 2, [0, 1], [0, 1]))
    tensors = [torch.ones(3, device=f"cuda:{rank}") for rank in range(2)]
    list(pool.map(lambda backend, tensor: backend.allreduce([tensor]).wait(), backends, tensors))
    assert [tensor.tolist() for tensor in tensors] == [[2, 2, 2]] * 2

    work = backends[0].allreduce([tensors[0]])
    synchronizing = pool.submit(torch.cuda.synchronize, 0)
    assert is_blocked(synchronizing) and not work.is_completed()
    aborting = pool.submit(backends[0].abort)
    synchronizing.result()
    assert is_blocked(aborting), "All ranks must abort."
    backends[1].abort()
    aborting.result()
    assert tensors[0].min() > 1e20


def test_a_collective_after_a_spoiled_one_waits_for_the_peer_that_aborted(pool):
    store = dist.HashStore()
    backends = list(pool.map(connect, [store] * 2, [0, 1], [0, 1]))
    tensors = [torch.ones(3, device=f"cuda:{rank}") for rank in range(2)]
    list(pool.map(lambda backend, tensor: backend.allreduce([tensor]).wait(), backends, tensors))
    backends[1].allreduce([tensors[1]])
    synchronizing = pool.submit(torch.cuda.synchronize, 1)
    assert is_blocked(synchronizing)
    aborting = pool.submit(backends[1].abort)
    synchronizing.result()

    backends[0].allreduce([tensors[0]]).wait()
    assert tensors[0].min() > 1e20
    work = backends[0].allreduce([torch.ones(5, device="cuda:0")])
    synchronizing = pool.submit(torch.cuda.synchronize, 0)
    assert is_blocked(synchronizing) and not work.is_completed()
    backends[0].abort()
    futures.wait([synchronizing, aborting])


def test_a_copy_to_pinned_memory_arrives_only_with_a_wait():
    source = torch.arange(4.0, device="cuda")
    target = torch.zeros(4, pin_memory=True)
    before = stand_in.read_counts()
    target.copy_(source, non_blocking=True)
    assert target.tolist() == [0, 0, 0, 0]
    torch.cuda.current_stream().synchronize()
    assert target.tolist() == source.cpu().tolist() == [0, 1, 2, 3]
    after = stand_in.read_counts()
    assert after.waits - before.waits == 2
    assert after.bytes_to_host - before.bytes_to_host == 32


def test_operands_must_share_a_device():
    for other in ("cpu", "cuda:1"):
        with pytest.raises(RuntimeError, match="same device"):
            torch.ones(2, device="cuda:0") + torch.ones(2, device=other)
    targets = [torch.zeros(1, device=device) for device in ("cuda:0", "cpu")]
    torch._foreach_copy_(targets, [torch.ones(1), torch.ones(1, device="cuda:1")])
    assert [target.item() for target in targets] == [1, 1]


@pytest.mark.parametrize(
    "compute",
    [
        lambda x: x & 15,
        lambda x: x[0] & 15,
        lambda x: 15 ^ x,
        lambda x: (x >> 4) | 1,
        lambda x: x.clone().bitwise_and_(15),
        lambda x: torch.bitwise_left_shift(1, x % 8),
        lambda x: torch.remainder(1000.5, x),
        lambda x: torch.xlogy(x, 3),
    ],
)
def test_an_operator_takes_a_number_in_place_of_a_tensor(compute):
    packed = torch.tensor([0x12, 0xF7], dtype=torch.uint8)
    torch.testing.assert_close(compute(packed.cuda()).cpu(), compute(packed), rtol=0, atol=0)


PROCESS = """
import ctypes, os, pytest, torch

assert torch.cuda.device_count() == 1
kept = torch.empty(48 << 20, dtype=torch.uint8, device="cuda")
with pytest.raises(torch.OutOfMemoryError):
    torch.empty(48 << 20, dtype=torch.uint8, device="cuda")
del kept
kept = torch.ones(48 << 20, dtype=torch.uint8, device="cuda")

if os.fork() == 0:
    os._exit(ctypes.CDLL(None).cudaSetDevice(0))
assert os.waitstatus_to_exitcode(os.wait()[1]) == 3, "cudaErrorInitializationError"

print("reading a device address", flush=True)
ctypes.string_at(kept.data_ptr(), 1)
"""


def test_memory_is_limited_and_a_device_is_not_the_host(tmp_path):
    variables = {"CUDA_STAND_IN_MEMORY_BYTES": 64 << 20, "CUDA_VISIBLE_DEVICES": "1"}
    output = run([sys.executable, "-c", PROCESS], tmp_path, 2, exit_code=-11, **variables)
    assert output.endswith("reading a device address" + os.linesep)
