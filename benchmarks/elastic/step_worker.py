"""One of the workers that train the same model with shoal and with DDP, in alternating blocks.

Both sides share the processes, and use one thread and the same bucket size, data and optimizer.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

import shoal
from benchmarks.models import BUCKET_BYTES, LAYERS, LOCAL_BATCH, data, mlp


class ShoalTrainer:
    """A loop with ``fleet.backward``, advanced a block of steps at a time."""

    def __init__(self, sizes: tuple[int, ...], samples: int) -> None:
        self.model = mlp(sizes)
        optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.9)
        self.fleet = shoal.init(self.model, optimizer)
        self.data = data(sizes[0], samples)
        self.batches = self.train_forever()
        next(self.batches)

    def train_forever(self):
        for _ in self.fleet.epochs(1_000_000):
            for x, y in self.fleet.batches(self.data, local_batch=LOCAL_BATCH):
                yield
                self.fleet.backward(functional.cross_entropy(self.model(x), y))
                self.fleet.step()

    def time_block(self, steps: int) -> float:
        """Train and return the seconds per step."""
        start = time.perf_counter()
        for _ in range(steps):
            next(self.batches)
        return (time.perf_counter() - start) / steps


class DdpTrainer:
    """The same loop with DDP on Gloo. Each rank takes its share of each epoch's permutation."""

    def __init__(
        self,
        sizes: tuple[int, ...],
        samples: int,
        rank: int,
        store: Path,
        bucket_bytes: int,
        workers: int = 2,
    ) -> None:
        if not dist.is_initialized():
            dist.init_process_group(
                "gloo", store=dist.FileStore(str(store), workers), rank=rank, world_size=workers
            )
        self.rank = rank
        self.global_batch = workers * LOCAL_BATCH
        self.model = DistributedDataParallel(
            mlp(sizes), bucket_cap_mb=bucket_bytes / 2**20, gradient_as_bucket_view=True
        )
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.9)
        self.data = data(sizes[0], samples)
        self.order = torch.randperm(samples)
        self.cursor = 0

    def time_block(self, steps: int) -> float:
        """Train and return the seconds per step."""
        x, y = self.data
        start = time.perf_counter()
        for _ in range(steps):
            if self.cursor + self.global_batch > len(x):
                self.order, self.cursor = torch.randperm(len(x)), 0
            first = self.cursor + self.rank * LOCAL_BATCH
            indices = self.order[first : first + LOCAL_BATCH]
            self.cursor += self.global_batch
            self.optimizer.zero_grad()
            functional.cross_entropy(self.model(x[indices]), y[indices]).backward()
            self.optimizer.step()
        return (time.perf_counter() - start) / steps


def peak_bytes() -> int:
    """Return the peak resident size of this process."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", choices=sorted(LAYERS), required=True)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--pairs", type=int, default=40)
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--only", choices=("shoal", "ddp"))
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    sizes, samples = LAYERS[arguments.size], 1 << 14
    name = os.environ["SHOAL_WORKER"]
    store = arguments.out / f"store-{arguments.size}-{arguments.only}"
    result: dict[str, object] = {}
    if arguments.only == "ddp":
        # DDP has its own rendezvous and does not need the supervisor's start barrier.
        ddp = DdpTrainer(sizes, samples, int(name.lstrip("w")), store, BUCKET_BYTES)
        ddp.time_block(arguments.steps * 10)
        result = {"peak_bytes": peak_bytes()}
    elif arguments.only == "shoal":
        ours = ShoalTrainer(sizes, samples)
        ours.time_block(arguments.steps * 10)
        result = {"peak_bytes": peak_bytes()}
    else:
        ours = ShoalTrainer(sizes, samples)
        ddp = DdpTrainer(sizes, samples, ours.fleet.rank, store, BUCKET_BYTES, ours.fleet.workers)
        for side in (ours, ddp):
            side.time_block(3 * arguments.steps)
        pairs = []
        for i in range(arguments.pairs):
            first, second = (ours, ddp) if i % 2 else (ddp, ours)
            dist.barrier()
            a = first.time_block(arguments.steps)
            dist.barrier()
            b = second.time_block(arguments.steps)
            pairs.append((a, b) if i % 2 else (b, a))
        result = {"pairs": pairs, "workers": ours.fleet.workers}
    (arguments.out / f"{arguments.size}-{arguments.only}-{name}.json").write_text(
        json.dumps(result)
    )
    # Skip the graceful leave, because the other worker may have exited.
    os._exit(0)


if __name__ == "__main__":
    main()
