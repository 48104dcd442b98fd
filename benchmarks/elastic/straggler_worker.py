"""One of four workers, of which the last runs at half speed. Blocks of shoal and DDP steps alternate.

Both sides train four micro-batches per worker on average, and DDP accumulates them with ``no_sync``.
Each forward pass sleeps to imitate a device, so that four workers fit on two cores.
"""

from __future__ import annotations

import argparse
import json
import time
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

import shoal
from benchmarks.models import LAYERS, LOCAL_BATCH, data, mlp, sharded_batches

WORKERS = 4
MICRO_BATCHES = 4
SLEEP_SECONDS = 0.02
BLOCK_STEPS = 10
WARM_UP_BLOCKS = 8  # shoal measures the speeds in these, and DDP warms up after the last.


class Comparison:
    """Times shoal's blocks, and runs one of DDP after each."""

    def __init__(self, rank: int, samples: tuple[Tensor, Tensor], store: Path) -> None:
        dist.init_process_group(
            "gloo", store=dist.FileStore(str(store), WORKERS), rank=rank, world_size=WORKERS
        )
        self._sleep_seconds = SLEEP_SECONDS * (2 if rank == WORKERS - 1 else 1)
        self._model = DistributedDataParallel(mlp(LAYERS["351k"]), gradient_as_bucket_view=True)
        self._optimizer = torch.optim.SGD(self._model.parameters(), lr=0.01, momentum=0.9)
        self._batches = sharded_batches(samples, LOCAL_BATCH, rank, WORKERS)
        self._started = 0.0
        self.pairs: list[tuple[float, float]] = []

    def forward(self, model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
        time.sleep(self._sleep_seconds)
        return functional.cross_entropy(model(x), y)

    def end_block(self, number: int) -> None:
        ours = self._lap()
        if number >= WARM_UP_BLOCKS:
            for _ in range(BLOCK_STEPS):
                self._step_ddp()
            self.pairs.append((ours, self._lap()))

    def _lap(self) -> float:
        """Return the seconds per step since the last call."""
        dist.barrier()
        started = self._started
        self._started = time.perf_counter()
        return (self._started - started) / BLOCK_STEPS

    def _step_ddp(self) -> None:
        self._optimizer.zero_grad()
        for index in range(MICRO_BATCHES):
            with self._model.no_sync() if index < MICRO_BATCHES - 1 else nullcontext():
                (self.forward(self._model, *next(self._batches)) / MICRO_BATCHES).backward()
        self._optimizer.step()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--pairs", type=int, required=True)
    arguments = parser.parse_args()
    model = mlp(LAYERS["351k"])
    samples = data(LAYERS["351k"][0], 1 << 16)
    fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9))
    comparison = Comparison(fleet.rank, samples, arguments.out / "straggler-store")
    sizes = {"local_batch": MICRO_BATCHES * LOCAL_BATCH, "micro_batch": LOCAL_BATCH}
    steps = (WARM_UP_BLOCKS + arguments.pairs) * BLOCK_STEPS
    for x, y in fleet.steps(samples, max_steps=steps, balance=True, **sizes):
        fleet.backward(comparison.forward(model, x, y))
        if fleet.step() and fleet.step_count % BLOCK_STEPS == 0:
            comparison.end_block(fleet.step_count // BLOCK_STEPS)
    if fleet.is_primary:
        (arguments.out / "straggler.json").write_text(json.dumps(comparison.pairs[1:]))
    fleet.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
