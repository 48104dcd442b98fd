"""The stream order and the abort of a sharded run's communicators, with stand-ins for CUDA and NCCL."""

import threading
from unittest import mock

import pytest
import torch

from shoal.distributed.elastic.nccl import NcclCommunicator
from shoal.distributed.elastic.nccl_queue import KernelQueue

GPU = torch.device("cuda", 0)


@pytest.fixture
def cuda(monkeypatch):
    recorder = mock.MagicMock()
    for name in ("Event", "Stream", "stream", "current_stream", "synchronize"):
        monkeypatch.setattr(torch.cuda, name, getattr(recorder, name))
    return recorder


def test_all_communicators_use_one_stream_and_the_host_never_waits(cuda):
    queue = KernelQueue(GPU)
    replica, holders = (
        queue.add(NcclCommunicator(one, GPU)) for one in (cuda.replica, cuda.holders)
    )
    cuda.reset_mock()
    replica.all_gather(torch.ones(2), torch.ones(1), 10)
    holders.all_reduce(torch.ones(1), 10)
    replica.reduce_scatter(torch.ones(1), torch.ones(2), 10)
    before = ["Stream().wait_stream", "stream().__enter__"]
    after = ["stream().__exit__", "Stream().record_event"]
    waits = "current_stream().wait_event"
    assert [name for name, _, _ in cuda.mock_calls if "." in name and "bool" not in name] == [
        *[*before, "replica.all_gather_single", "replica.allreduce", *after, waits],
        *[*before, "holders.allreduce", *after],
        *[*before, "replica.reduce_scatter_single", "replica.allreduce", *after, waits],
    ]
    assert cuda.stream.call_args_list == [mock.call(cuda.Stream.return_value)] * 3
    assert not cuda.holders.allreduce.call_args.args[1].asyncOp
    assert (cuda.Stream.call_count, cuda.synchronize.call_count) == (0, 0)


def test_communicators_are_aborted_at_the_same_time(cuda):
    queue = KernelQueue(GPU)
    together = threading.Barrier(3, timeout=30)
    backends = [mock.Mock(**{"abort.side_effect": together.wait}) for _ in range(3)]
    first, second, third = (queue.add(NcclCommunicator(backend, GPU)) for backend in backends)
    completed = second.all_gather(torch.ones(2), torch.ones(1), 10)
    first.abort()
    third.abort()
    assert [backend.abort.call_count for backend in backends] == [1, 1, 1] and not together.broken
    cuda.synchronize.assert_called_once()
    with pytest.raises(RuntimeError, match="aborted"):
        completed.wait(lambda: False)
    with pytest.raises(RuntimeError, match="aborted"):
        third.all_reduce(torch.ones(1), 10)
