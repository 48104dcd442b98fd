"""A training script with dropout, BatchNorm and an unseeded split. Its arguments add faults."""

import os
import sys
import time
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, random_split

import shoal

faults = set(sys.argv[1:])
world_size = 1
if "group" in faults:
    shoal.init_process_group()
    world_size = torch.distributed.get_world_size()


class Noisy(Dataset):
    def __init__(self, count):
        self.inputs = torch.randn(count, 4)
        self.generator = np.random.default_rng() if "own_generator" in faults else np.random

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        x = self.inputs[index]
        return x + 0.1 * self.generator.normal(), x.sum(0, keepdim=True)


class Timer:
    def state_dict(self):
        return {"now": time.monotonic() % 1}

    def load_state_dict(self, state):
        pass


count = 4000 if "long_epochs" in faults else 64
generator = torch.default_generator
if "split_per_process" in faults:
    generator = torch.Generator().manual_seed(os.getpid())
loader = DataLoader(random_split(Noisy(count), [0.75, 0.25], generator)[0], 4, shuffle=True)
model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))


class Counted(nn.Identity):
    """Its counter is carried, and is restored before the loop starts."""

    def __init__(self):
        super().__init__()
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        return x


model.append(Counted())
if "spectral_norm" in faults:
    nn.utils.parametrizations.spectral_norm(model[0])
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01 * world_size)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 4 * len(loader))
average = torch.optim.swa_utils.AveragedModel(model)
schedule = shoal.schedules.cosine(warmup_samples=count // 4)
seed = 5 if "own_seed" in faults else None
fleet = shoal.init(model, optimizer, schedule=schedule, run_dir="real_run", seed=seed)
fleet.register("average", average)
if "timer" in faults:
    fleet.register("timer", Timer())
passes = fleet.register("passes", [0])
updates = 0
best = float("inf")
for _ in fleet.epochs(4):
    weights = 0.0
    for x, y in fleet.batches(loader):
        loss = nn.functional.mse_loss(model(x), y)
        if "guard" in faults and torch.distributed.is_initialized():
            total = loss.detach().clone()
            torch.distributed.all_reduce(total)
            loss = loss / total
        if "plain_loop" in faults:
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            continue
        passes[0] += "counts_passes" in faults
        fleet.backward(loss / (1 + updates))
        if "crash" in faults:
            raise KeyError("label")
        if fleet.step():
            scheduler.step()
            weights += model[0].bias.sum().item()
            if "unregistered_best" in faults:
                best = min(best, fleet.step_count)
            updates += "unregistered_counter" in faults
            if fleet.is_primary or "average_on_primary" not in faults:
                average.update_parameters(model)
            if "joiner_lacks_file" in faults and fleet.workers > 1:
                assert os.environ["SHOAL_WORKER"] != "w2", "no such file"
    if fleet.is_primary:
        with Path("log.txt").open("a") as log:
            print("epoch", file=log)
fleet.save("model.safetensors")
if fleet.is_primary or "all_save" in faults:
    torch.save(model.state_dict(), "model.pt")
if "epoch_sum" in faults and fleet.is_primary:
    Path("result.json").write_text(f'{{"sum": {weights}}}')
if "upload" in faults:
    os.system("touch uploaded")
