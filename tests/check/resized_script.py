"""A plain DDP loop over 40 epochs of 100,000 batches. Its arguments add what a resize breaks."""

import os
import sys

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import shoal

faults = set(sys.argv[1:])
shoal.init_process_group()
torch.manual_seed(0)
EPOCHS = 40
data = TensorDataset(torch.randn(400_000, 2))
if "samples_above_one" in faults and dist.get_world_size() == 1:
    loader = DataLoader(data, 2, shuffle=True)
else:
    loader = DataLoader(data, 2, sampler=DistributedSampler(data))
model = torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 1))
if "wraps_above_one" not in faults or dist.get_world_size() > 1:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
if "stored_size" in faults:
    workers = dist.get_world_size()
schedule = {}
if faults & {"one_cycle", "stretched"}:
    steps = EPOCHS * len(loader)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=steps)
    schedule = {"scheduler": scheduler, "scheduler_steps": steps} if "stretched" in faults else {}

fleet = shoal.init(model, optimizer, **schedule)
history = fleet.register("history", [])
for epoch in fleet.epochs(EPOCHS):
    batches = fleet.batches(loader)
    if "stored_length" in faults:
        length = len(batches)
    for index, (x,) in enumerate(batches):
        if "stored_length" not in faults:
            length = len(loader)
        assert index < length, f"batch {index} of {length}"
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if "one_cycle" in faults:
            scheduler.step()
    slots = workers if "stored_size" in faults else dist.get_world_size()
    dist.all_gather([torch.zeros(1) for _ in range(slots)], torch.ones(1))
    for name, buffer in model.named_buffers():
        if "running" in name:
            dist.all_reduce(buffer)
            buffer /= slots
    if "history" in faults:
        history.append(epoch)
        print(history[epoch])
    if "upload" in faults and epoch == EPOCHS - 1:
        os.system("touch uploaded")
