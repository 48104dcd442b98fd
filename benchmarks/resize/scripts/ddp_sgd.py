"""A CNN with BatchNorm under DDP, with momentum and a one-cycle schedule from ``len(loader)``."""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import shoal

local_batch, epochs = map(int, sys.argv[1:])
shoal.init_process_group()
dist.init_process_group("gloo")
train, (images, labels) = torch.load("images.pt")
network = nn.Sequential(
    nn.Conv2d(1, 16, 4, stride=2), nn.BatchNorm2d(16), nn.ReLU(), nn.Flatten(), nn.Linear(576, 10)
)
model = nn.parallel.DistributedDataParallel(network)
data = TensorDataset(*train)
sampler = DistributedSampler(data)
loader = DataLoader(data, local_batch, sampler=sampler)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=5e-4)
steps = epochs * len(loader)
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=steps)
fleet = shoal.init(model, optimizer, scheduler=scheduler, scheduler_steps=steps)
for epoch in fleet.epochs(epochs):
    sampler.set_epoch(epoch)
    for x, y in fleet.batches(loader):
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
if dist.get_rank() == 0:
    print("final loss", cross_entropy(network.eval()(images), labels).item())
dist.destroy_process_group()
