"""A fine-tuning under DDP, and its port through a failure: ``frozen_worker.py ddp|shoal MODEL``.

Each worker that finishes writes its peak bytes on the GPU, and what it has copied after building its model.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from benchmarks.step_cost import WORKERS
from benchmarks.step_cost.models import build, compute_loss
from tests.cuda import stand_in

LOCAL_BATCH = 2
STEPS = 8
KILLED_AT_STEP = 3


def main() -> None:
    system, name = sys.argv[1:]
    if system == "shoal":
        import shoal

        shoal.init_process_group()
    gpu = int(os.environ["LOCAL_RANK"])
    torch.cuda.set_device(gpu)
    dist.init_process_group("nccl")
    model, data = build(name, STEPS * LOCAL_BATCH * WORKERS)
    loader = DataLoader(data, LOCAL_BATCH, sampler=DistributedSampler(data), pin_memory=True)
    # By default, DDP would itself copy a base in buffers before every forward pass.
    options = {"broadcast_buffers": False} if system == "ddp" else {}
    model = nn.parallel.DistributedDataParallel(model.to(gpu), device_ids=[gpu], **options)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-4)

    # Quantizing and DDP's first broadcast have peaks of their own, which would hide a smaller one.
    torch.cuda.reset_peak_memory_stats()
    before = stand_in.read_counts()
    fleet = shoal.init(model, optimizer) if system == "shoal" else None
    role = "survivor" if os.environ.get("SHOAL_WORKER", "w0") in ("w0", "w1") else "joiner"
    for _ in fleet.epochs(1) if fleet else range(1):
        for x, y in fleet.batches(loader) if fleet else loader:
            optimizer.zero_grad()
            loss = compute_loss(model, x.to(gpu), y.to(gpu))
            if fleet and os.environ["SHOAL_WORKER"] == "w1" and fleet.step_count == KILLED_AT_STEP:
                os.kill(os.getpid(), signal.SIGKILL)
            loss.backward()
            optimizer.step()
            after = stand_in.read_counts()
    if fleet:
        fleet.close()
    result = {
        "peak": torch.cuda.max_memory_allocated(),
        "bytes_to_device": after.bytes_to_device - before.bytes_to_device,
        "bytes_to_host": after.bytes_to_host - before.bytes_to_host,
    }
    Path(f"{role}-{gpu}.json").write_text(json.dumps(result))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
