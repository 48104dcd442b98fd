"""Shard only a frozen teacher, which needs no --replica-size."""

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import shoal

shoal.init_process_group()
teacher = nn.Linear(4, 4)
expected = teacher(torch.ones(2, 4))
fully_shard(teacher, mesh=dist.init_device_mesh("cpu", (2,))).requires_grad_(False)
model = nn.Linear(4, 4)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), 0.1))
for _ in fleet.epochs(1):
    for batch in fleet.batches(torch.ones(8, 4), local_batch=2):
        target = teacher(batch)
        torch.testing.assert_close(target, expected)
        fleet.backward((model(batch) - target).square().mean())
        fleet.step()
