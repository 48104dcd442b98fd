"""An FSDP2 script that trains until it is stopped, and records each step's end and its peak memory."""

from __future__ import annotations

import argparse
import itertools
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import shoal

LAYERS = 12
SAMPLES = 3072


def read_mebibytes(field: str) -> float:
    return int(Path("/proc/self/status").read_text().partition(f"{field}:")[2].split()[0]) / 1024


def build_model(width: int, replica_size: int) -> nn.Module:
    replicas = dist.get_world_size() // replica_size
    if replicas > 1:
        names = ("replicate", "shard")
        mesh = init_device_mesh("cpu", (replicas, replica_size), mesh_dim_names=names)
    else:
        mesh = init_device_mesh("cpu", (replica_size,))
    with torch.device("meta"):
        blocks = [nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(LAYERS)]
    model = nn.Sequential(*blocks)
    for module in (*blocks, model):
        fully_shard(module, mesh=mesh)
    model.to_empty(device="cpu")
    torch.manual_seed(dist.get_rank() % replica_size)
    for parameter in model.parameters():
        parameter.detach().to_local().normal_(0, width**-0.5)
    return model


def warm_up() -> None:
    """Load the libraries that any training needs, so that they count as the baseline."""
    layer = nn.Linear(4, 4)
    layer(torch.ones(4)).sum().backward()
    torch.optim.AdamW(layer.parameters()).step()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--system", choices=("shoal", "torch"), required=True)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--width", type=int, required=True)
    parser.add_argument("--local-batch", type=int, required=True)
    parser.add_argument("--shards", type=int, required=True)
    parser.add_argument("--checkpoint-seconds", type=float, default=1e6)
    arguments = parser.parse_args()
    if arguments.system == "shoal":
        shoal.init_process_group()
    else:
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    data = torch.randn(SAMPLES, arguments.width)
    warm_up()
    baseline = read_mebibytes("VmRSS")

    model = build_model(arguments.width, arguments.shards)
    optimizer = torch.optim.AdamW(model.parameters())

    def train(x: torch.Tensor) -> None:
        model(x).square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()

    def record(step: int, workers: int) -> None:
        peak = read_mebibytes("VmHWM") - baseline
        row = {"time": time.time(), "step": step, "workers": workers, "peak": peak}
        with (arguments.out / f"{os.getpid()}.jsonl").open("a") as file:
            file.write(json.dumps(row) + "\n")

    if arguments.system == "torch":
        batches = data[dist.get_rank() :: dist.get_world_size()].split(arguments.local_batch)
        for step, x in enumerate(itertools.cycle(batches), 1):
            train(x)
            record(step, dist.get_world_size())
    fleet = shoal.init(model, optimizer, checkpoint_seconds=arguments.checkpoint_seconds)
    for _ in fleet.epochs(1_000_000):
        for (x,) in fleet.batches((data,), local_batch=arguments.local_batch):
            before = fleet.step_count
            train(x)
            if fleet.step_count > before:
                record(fleet.step_count, fleet.workers)


if __name__ == "__main__":
    main()
