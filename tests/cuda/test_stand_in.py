"""The stand-in behaves as NVIDIA's documentation says. These tests use plain torch, and nothing of shoal."""

import ctypes
import os
import signal
import sys
from concurrent import futures
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from tests.cuda import stand_in
from tests.cuda.commands import run
from tests.launcher.supervised import until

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


def is_garbage(tensor):
    return tensor[0].isnan() and 1e20 < tensor[2] < torch.inf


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
    assert not work.is_completed()
    synchronizing = pool.submit(torch.cuda.synchronize, 0)
    assert is_blocked(synchronizing)
    aborting = pool.submit(backends[0].abort)
    synchronizing.result()
    assert is_blocked(aborting), "All ranks must abort."
    backends[1].abort()
    aborting.result()
    assert is_garbage(tensors[0])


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
    assert is_garbage(tensors[0])
    work = backends[0].allreduce([torch.ones(5, device="cuda:0")])
    assert not work.is_completed()
    synchronizing = pool.submit(torch.cuda.synchronize, 0)
    assert is_blocked(synchronizing)
    backends[0].abort()
    futures.wait([synchronizing, aborting])


def test_a_poll_blocks_while_another_thread_waits_for_the_device(pool):
    backends = list(pool.map(connect, [dist.HashStore()] * 2, [0, 1], [0, 1]))
    tensors = [torch.ones(3, device=f"cuda:{rank}") for rank in range(2)]
    list(pool.map(lambda backend, tensor: backend.allreduce([tensor]).wait(), backends, tensors))
    events = [torch.cuda.current_stream(rank).record_event() for rank in range(2)]
    # torch's own poll would hold the GIL.
    query = ctypes.CDLL(None).cudaEventQuery
    works = [backends[0].allreduce([tensors[0]])]
    pool.submit(torch.cuda.synchronize, 0)
    until(lambda: stand_in.is_waiting_for_device(0), "the wait")
    polls = [pool.submit(query, ctypes.c_void_p(event.cuda_event)) for event in events]
    polls[1].result()
    assert is_blocked(polls[0])
    works.append(backends[1].allreduce([tensors[1]]))
    polls[0].result()
    abort_all(pool, backends)


def test_the_host_queues_copies_behind_a_collective_but_blocks_at_a_kernel(pool):
    """A GPU would queue the kernel too. This is a limit of the stand-in."""
    backends = list(pool.map(connect, [dist.HashStore()] * 2, [0, 1], [0, 1]))
    tensors = [torch.ones(3, device=f"cuda:{rank}") for rank in range(2)]
    list(pool.map(lambda backend, tensor: backend.allreduce([tensor]).wait(), backends, tensors))
    options = dist.AllreduceOptions()
    options.asyncOp = False
    on_host = torch.zeros(3, pin_memory=True)
    backends[0].allreduce([tensors[0]], options)
    on_host.copy_(tensors[0], non_blocking=True)
    kernel = pool.submit(tensors[0].neg)
    assert is_blocked(kernel)
    backends[1].allreduce([tensors[1]]).wait()
    assert kernel.result().tolist() == [-4] * 3 and on_host.tolist() == [4] * 3
    abort_all(pool, backends)


# Two ranks on GPUs 1 and 2, without torch. The main thread has selected no device.
RANKS = """
import ctypes
from concurrent import futures

library = ctypes.CDLL(None)

class UniqueId(ctypes.Structure):
    _fields_ = [("bytes", ctypes.c_char * 128)]

def connect(rank):
    communicator = ctypes.c_void_p()
    library.cudaSetDevice(rank + 1)
    assert library.ncclCommInitRank(ctypes.byref(communicator), 2, unique_id, rank) == 0
    return communicator

unique_id = UniqueId()
library.ncclGetUniqueId(ctypes.byref(unique_id))
pool = futures.ThreadPoolExecutor(2)
first, second = pool.map(connect, [0, 1])
pool.submit(library.ncclCommAbort, first)
"""


def test_an_abort_opens_a_context_on_the_device_of_its_thread(tmp_path):
    show = "print(bin(library.stand_in_read_context_mask()))\n"
    script = f"{RANKS}{show}library.ncclCommAbort(second)\n{show}"
    assert run([sys.executable, "-c", script], tmp_path, 3).split() == ["0b110", "0b111"]


def test_two_threads_must_not_abort_one_communicator(tmp_path):
    script = f"{RANKS}library.ncclCommAbort(first)"
    run([sys.executable, "-c", script], tmp_path, 3, exit_code=-signal.SIGABRT)
    (fault,) = stand_in.take_faults()
    assert fault.endswith("ncclCommAbort got a communicator that another thread is freeing.")


ASSERTION = """
import torch
for call in lambda: torch.zeros(2).cuda()[torch.tensor([5]).cuda()], torch.cuda.synchronize:
    try:
        call()
    except torch.AcceleratorError:
        print("failed")
"""


def test_every_call_fails_after_a_device_side_assertion(tmp_path):
    assert run([sys.executable, "-c", ASSERTION], tmp_path, 1).count("failed") == 2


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


def test_an_lstm_has_the_gradients_that_it_has_on_the_cpu():
    def differentiate(device):
        torch.manual_seed(0)
        model = torch.nn.LSTM(3, 4).to(device)
        model(torch.randn(5, 2, 3).to(device))[0].square().sum().backward()
        return [parameter.grad.cpu() for parameter in model.parameters()]

    torch.testing.assert_close(differentiate("cuda"), differentiate("cpu"))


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


@pytest.mark.parametrize(
    ("visible", "count"),
    [
        ("2,0", 2),
        ("0,3,1", 1),
        ("GPU-03000000-0000-0000-0000-000000000000,GPU-01", 2),
        ("GPU-01,GPU-04,GPU-02", 1),
        ("GPU-0", 0),
    ],
)
def test_visible_devices_end_at_the_first_entry_that_names_no_single_gpu(tmp_path, visible, count):
    script = (
        "from ctypes import *; n = c_int(); CDLL(None).cudaGetDeviceCount(byref(n)); print(n.value)"
    )
    output = run([sys.executable, "-S", "-c", script], tmp_path, 3, CUDA_VISIBLE_DEVICES=visible)
    assert int(output) == count


PROCESS = """
import ctypes, os, pytest, torch

assert torch.cuda.device_count() == 1
assert str(torch.cuda.get_device_properties(0).uuid).startswith("02000000-")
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
    variables = {"CUDA_STAND_IN_MEMORY_BYTES": 64 << 20, "CUDA_VISIBLE_DEVICES": "GPU-0200"}
    output = run([sys.executable, "-c", PROCESS], tmp_path, 2, exit_code=-11, **variables)
    assert output.endswith("reading a device address" + os.linesep)
