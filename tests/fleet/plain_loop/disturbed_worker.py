"""A ported DDP script with accumulation, a scaler, a scheduler, BatchNorm and a validation of its own."""

import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import shoal

EPOCHS = 8
SAMPLES = 1500
ACCUMULATION = 3

if __name__ == "__main__":
    shoal.init_process_group()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    inputs = torch.randn(SAMPLES + 240, 4)
    labels = (inputs[:, 0] > inputs[:, 1]).long()
    data = TensorDataset(inputs[:SAMPLES], labels[:SAMPLES])
    held_out = TensorDataset(inputs[SAMPLES:], labels[SAMPLES:])
    sampler = DistributedSampler(data)
    loader = DataLoader(data, batch_size=8, sampler=sampler)
    model = nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 2))
    model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)
    scaler = torch.amp.GradScaler("cpu")
    fleet = shoal.init(model, optimizer)
    for epoch in fleet.epochs(EPOCHS):
        sampler.set_epoch(epoch)
        model.train()
        for i, (x, y) in enumerate(fleet.batches(loader)):
            loss = nn.functional.cross_entropy(model(x), y)
            scaler.scale(loss / ACCUMULATION).backward()
            time.sleep(0.01)
            if (i + 1) % ACCUMULATION == 0:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
        scheduler.step()
        model.eval()
        totals = torch.zeros(2)
        with torch.no_grad():
            for x, y in DataLoader(held_out, 16, sampler=DistributedSampler(held_out)):
                totals += torch.tensor([(model(x).argmax(1) == y).sum(), len(y)])
        dist.all_reduce(totals)
        row = {
            "epoch": epoch,
            "accuracy": float(totals[0] / totals[1]),
            "checksum": sum(float(value.double().sum()) for value in model.state_dict().values()),
            "lr": scheduler.get_last_lr()[0],
        }
        with Path(f"{os.environ['SHOAL_WORKER']}.jsonl").open("a") as log:
            print(json.dumps(row), file=log)
    dist.destroy_process_group()
