"""A DDP script and its port: ``worker.py ddp|shoal MODEL/LOOP...``. Each rank writes its counts."""

from __future__ import annotations

import gc
import json
import os
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from benchmarks.step_cost import WORKERS
from benchmarks.step_cost.models import build, compute_loss
from tests.cuda import stand_in

LOCAL_BATCH = 2
# The epoch's last step has a vote, so it is not counted. The checkpoint precedes it.
COUNTED_STEPS = 20
_LEFT_BYTES = 2**12
_MAX_POLLS = 50
_GLOO_METHODS = (
    "allreduce allgather alltoall_base barrier broadcast gather reduce scatter send recv"
)


def count_gloo_calls() -> Counter[str]:
    """Return a counter of the calls that Python makes to any Gloo group from now on."""
    calls: Counter[str] = Counter()

    def wrap(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            calls[name] += 1
            return method(*args, **kwargs)

        return call

    for name in _GLOO_METHODS.split():
        setattr(dist.ProcessGroupGloo, name, wrap(name, getattr(dist.ProcessGroupGloo, name)))
    return calls


def train(system: str, case: str, gpu: int, gloo_calls: Counter[str]) -> dict[str, Any]:
    name, _, loop = case.partition("/")
    model, data = build(name, (COUNTED_STEPS + 1) * LOCAL_BATCH * WORKERS)
    loader = DataLoader(data, LOCAL_BATCH, sampler=DistributedSampler(data), pin_memory=True)
    model = nn.parallel.DistributedDataParallel(model.to(gpu), device_ids=[gpu])
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    # With this scale no step overflows, so all steps make an update.
    scaler = torch.amp.GradScaler(init_scale=16.0, enabled=loop == "scaler")
    fleet: Any = None
    if system == "shoal":
        import shoal

        fleet = shoal.init(model, optimizer)
    total = fleet.register("total", 0.0, per_rank=True) if loop == "per_rank" else None
    totals: list[dict[str, int]] = []
    peaks: dict[str, int] = {}
    for _ in fleet.epochs(1) if fleet else range(1):
        for x, y in fleet.batches(loader) if fleet else loader:
            x, y = x.to(gpu, non_blocking=True), y.to(gpu, non_blocking=True)
            if loop == "backward":
                fleet.backward(compute_loss(model, x, y))
                fleet.clip_grad_norm_(1.0)
                fleet.step()
            else:
                optimizer.zero_grad()
                with torch.autocast("cuda", torch.float16, enabled=loop == "scaler"):
                    loss = compute_loss(model, x, y)
                scaler.scale(loss).backward()
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                scaler.step(optimizer)
                scaler.update()
                if total is not None:
                    total.value += loss.detach()
            totals.append(stand_in.read_counts()._asdict() | {"gloo_calls": gloo_calls.total()})
            if len(totals) == COUNTED_STEPS:
                peaks["training"] = torch.cuda.max_memory_allocated()
                torch.cuda.reset_peak_memory_stats()
                if fleet:
                    fleet.checkpoint()
                elif dist.get_rank() == 0:
                    torch.save([model.state_dict(), optimizer.state_dict()], "checkpoint.pt")
                peaks["checkpoint"] = torch.cuda.max_memory_allocated()
    if fleet:
        fleet.close()
    # A step lasts from the end of one loop body to the end of the next. Polls depend on timing.
    names = [name for name in totals[0] if name != "polls"]
    steps = {
        step: {name: totals[step][name] - totals[step - 1][name] for name in names}
        for step in range(1, COUNTED_STEPS)
    }
    return {**peaks, "steps": steps}


def count_left_bytes(gpu: int) -> int:
    """Collect the garbage, and return the most memory that any rank still has allocated."""
    dist.all_reduce(torch.zeros(1, device=gpu))
    torch.cuda.synchronize()
    gc.collect()
    torch.cuda.empty_cache()
    left_bytes = torch.tensor([torch.cuda.memory_allocated()], device=gpu)
    dist.all_reduce(left_bytes, dist.ReduceOp.MAX)
    return int(left_bytes)


def free_memory(gpu: int) -> None:
    """Release all of the previous case.

    NCCL's backend keeps a bucket until its watchdog thread has seen the all-reduce end, which it checks
    every 0.1 s, and a later collective has started.
    """
    polls = 0
    while (left_bytes := count_left_bytes(gpu)) > _LEFT_BYTES:
        polls += 1
        if polls > _MAX_POLLS:
            raise RuntimeError(f"An earlier case still holds {left_bytes} bytes.")
        time.sleep(0.1)
    torch.cuda.reset_peak_memory_stats()


def main() -> None:
    system, *cases = sys.argv[1:]
    gloo_calls = count_gloo_calls()
    if system == "shoal":
        import shoal

        shoal.init_process_group()
    gpu = int(os.environ["LOCAL_RANK"])
    torch.cuda.set_device(gpu)
    dist.init_process_group("nccl")
    results = {}
    for case in cases:
        free_memory(gpu)
        results[case] = train(system, case, gpu, gloo_calls)
    Path(f"counts-{gpu}.json").write_text(json.dumps(results))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
