"""Make one mistake after the other, and print what shoal says. The last one ends the run."""

from contextlib import contextmanager

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

import shoal


@contextmanager
def printing_error():
    try:
        yield
    except shoal.UsageError as error:
        print(error)


def init(model, **options):
    return shoal.init(model, torch.optim.SGD(model.parameters(), 0.1), **options)


shoal.init_process_group()
mesh = dist.init_device_mesh("cpu", (1, 2), mesh_dim_names=("data", "tensor"))
with printing_error():
    fully_shard(nn.Linear(2, 2), mesh=mesh["data"])
with printing_error():
    init(parallelize_module(nn.Linear(2, 2), mesh["tensor"], ColwiseParallel()))
with printing_error():
    init(nn.Linear(2, 2))
with printing_error():
    init(nn.Sequential(fully_shard(nn.Linear(2, 2), mesh=mesh), nn.Linear(2, 2)))
dist.barrier()
init(fully_shard(nn.Linear(2, 2), mesh=mesh), sync=shoal.sync.LocalSGD(sync_every=2))
