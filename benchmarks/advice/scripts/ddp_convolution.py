"""Train a small CNN under DDP, with Nesterov momentum, a step decay and a rate times the world size."""

import torch
import torch.distributed as dist
from small_data import load_images, read_batch
from torch import nn
from torch.nn import functional

import shoal


def score(model, batch):
    x, y = batch
    return {"loss": (functional.cross_entropy(model(x), y, reduction="sum"), len(y))}


shoal.init_process_group()
dist.init_process_group("gloo")
train, validation = load_images(16384, 3000)
layers = nn.Sequential(nn.Conv2d(1, 12, 4, 4), nn.ReLU(), nn.Flatten(), nn.Linear(588, 10))
model = nn.parallel.DistributedDataParallel(layers)
lr = 0.01 * dist.get_world_size()
optimizer = torch.optim.SGD(model.parameters(), lr, momentum=0.9, nesterov=True)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.1)
fleet = shoal.init(model, optimizer)
for _ in fleet.epochs(2):
    for x, y in fleet.batches(train, local_batch=read_batch(16)):
        optimizer.zero_grad()
        functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    scheduler.step()
    print(fleet.evaluate(validation, score, local_batch=1500))
