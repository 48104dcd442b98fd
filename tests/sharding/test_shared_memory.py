"""FSDP's two collectives in shared memory, for tensors that need several rounds."""

import mmap
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch

from shoal.distributed.transfer import shared_sums


@pytest.mark.parametrize("workers", [2, 3])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_reduce_scatter_and_a_gather_make_a_sum(monkeypatch, workers, dtype):
    monkeypatch.setattr(shared_sums, "CHUNK_BYTES", 64)
    memory = mmap.mmap(-1, 2 * workers * 64)
    barrier = threading.Barrier(workers)
    terms = torch.randint(50, (workers, workers * 101)).to(dtype)

    def exchange_labels(label, seconds):
        barrier.wait(seconds)
        return [label]

    def run(rank):
        mesh = SimpleNamespace(all_gather=exchange_labels, close=barrier.abort)
        sums = shared_sums.SharedMemorySums(memory, mesh, rank, workers)
        total = torch.empty_like(terms[rank])
        own = total.chunk(workers)[rank]  # FSDP gathers from a part of the output too.
        sums.reduce_scatter(own, terms[rank], 30)
        sums.all_gather(total, own, 30)
        return total

    with ThreadPoolExecutor(workers) as pool:
        assert all(torch.equal(total, terms.sum(0)) for total in pool.map(run, range(workers)))
