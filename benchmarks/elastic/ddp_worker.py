"""The baseline for ``shoal_worker.py``: the same model and data under DDP and torchrun.

It loads no checkpoint after a restart, which favors the baseline. In ``SHOAL_BENCH_SIGNAL_DIR`` it
obeys ``pause``, writes its pid to ``pid-RANK``, and writes the time of its first step to
``first-RANK``. Every few steps, rank 0 writes the step and the time to ``mark``.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

from benchmarks.models import BUCKET_BYTES, LAYERS, LOCAL_BATCH, data, mlp

MARK_STEPS = 10


def write_atomically(path: Path, value: object) -> None:
    temporary = path.with_suffix(".draft")
    temporary.write_text(repr(value))
    temporary.rename(path)


def main() -> None:
    torch.set_num_threads(1)
    signal_dir = Path(os.environ["SHOAL_BENCH_SIGNAL_DIR"])
    pause = str(signal_dir / "pause")
    dist.init_process_group("gloo")
    rank, workers = dist.get_rank(), dist.get_world_size()
    sizes = LAYERS[os.environ["SHOAL_BENCH_SIZE"]]
    model = DistributedDataParallel(
        mlp(sizes), bucket_cap_mb=BUCKET_BYTES / 2**20, gradient_as_bucket_view=True
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    x, y = data(sizes[0], 1 << 14)
    write_atomically(signal_dir / f"pid-{rank}", os.getpid())
    steps = 0
    while True:
        order = torch.randperm(len(x), generator=torch.Generator().manual_seed(steps))
        for batch in range(len(x) // (workers * LOCAL_BATCH)):
            while os.path.exists(pause):
                time.sleep(0.02)
            first = (batch * workers + rank) * LOCAL_BATCH
            indices = order[first : first + LOCAL_BATCH]
            optimizer.zero_grad()
            functional.cross_entropy(model(x[indices]), y[indices]).backward()
            optimizer.step()
            steps += 1
            if steps == 1:
                write_atomically(signal_dir / f"first-{rank}", time.time())
            if rank == 0 and steps % MARK_STEPS == 0:
                write_atomically(signal_dir / "mark", (steps, time.time()))


if __name__ == "__main__":
    main()
