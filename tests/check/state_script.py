"""A plain loop with state in many places. Its arguments name the state that it fails to register."""

import copy
import sys
import time

import counters
import torch

import shoal

faults = set(sys.argv[1:])
shoal.init_process_group()
torch.manual_seed(0)
inputs = torch.randn(32, 4)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.05)


class Average:
    """It lists its own tensors and the model's at the first update, and reuses those aliases."""

    def __init__(self):
        self.module = copy.deepcopy(model)
        self.pairs = None

    @torch.no_grad()
    def update(self):
        self.pairs = self.pairs or [*zip(self.module.parameters(), model.parameters(), strict=True)]
        for own, trained in self.pairs:
            own.lerp_(trained, 0.5)


def make_counter():
    calls = 0

    def count(added):
        nonlocal calls
        calls += added
        return calls

    return count


average = Average()
count = make_counter()
scores = {}
noise = torch.Generator().manual_seed(torch.distributed.get_rank())
durations = []
printed = 0
loss = None
fleet = shoal.init(model, optimizer)
fleet.ignore_state("printed")
fleet.register("noise", noise, per_rank=True)
if "ema" not in faults:
    fleet.register("ema", average.module)
if "closure" not in faults:
    fleet.register("calls", save=lambda: count(0), load=lambda saved: count(saved - count(0)))
if "other_module" not in faults:
    fleet.register(
        "updates",
        save=lambda: [counters.updates],
        load=lambda s: vars(counters).update(updates=s[0]),
    )
if "best" not in faults:
    fleet.register("scores", scores, per_rank="shared_best" not in faults)

for epoch in fleet.epochs(3):
    total = 0.0
    for batch in fleet.batches(inputs, local_batch=4, drop_last=True):
        start = time.perf_counter()
        for part in batch.chunk(2 if "two_passes" in faults else 1):
            loss = (model(part) - torch.rand(1, generator=noise)).square().mean()
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        average.update()
        count(1)
        counters.updates += 1
        printed += 1
        total += loss.item()
        durations.append(time.perf_counter() - start)
    if fleet.is_primary:
        scores["best"] = max(scores.get("best", 0), [0.9, 0.5, 0.7][epoch])
