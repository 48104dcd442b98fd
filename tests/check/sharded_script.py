"""An FSDP2 script with a sharded average, which it registers if its argument says so."""

import sys

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

import shoal

shoal.init_process_group()
torch.manual_seed(0)
data = torch.randn(72, 3)
model = nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 1))
fully_shard(model)
average = {"weight": model[0].weight.detach().clone()}
fleet = shoal.init(model, torch.optim.Adam(model.parameters(), lr=0.01))
if "register" in sys.argv:
    fleet.register("average", save=average.copy, load=average.update)
for _ in fleet.epochs(5):
    for batch in fleet.batches(data, local_batch=4):
        fleet.backward((model(batch) - batch[:, :1]).square().mean())
        if fleet.step():
            average["weight"].lerp_(model[0].weight.detach(), 0.1)
