"""Classify Fashion-MNIST with a gated MLP under DDP, with a constant SGD rate times the world size."""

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
train, validation = load_images(14400, 3000)
layers = nn.Sequential(nn.Flatten(), nn.Linear(784, 48), nn.GLU(), nn.Linear(24, 10))
model = nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.SGD(model.parameters(), 0.005 * dist.get_world_size(), momentum=0.9)
fleet = shoal.init(model, optimizer)
for _ in fleet.epochs(2):
    for x, y in fleet.batches(train, local_batch=read_batch(16)):
        optimizer.zero_grad()
        functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    print(fleet.evaluate(validation, score, local_batch=1500))
