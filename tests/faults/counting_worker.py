"""A training script whose weights record which samples they were trained on.

Usage: ``counting_worker.py DIRECTORY MODE EPOCHS``. Steps are slow until ``DIRECTORY/hurry`` exists.
"""

import os
import sys
import time
from pathlib import Path

import torch
from torch import nn

import shoal
from shoal import sync
from shoal.control.supervisor_client import HttpSupervisorClient

SAMPLES, LOCAL_BATCH, PERIOD = 200, 4, 4
MODES = {
    "all-reduce": {},
    "powersgd": {"sync": sync.PowerSGD()},
    "local-sgd": {"sync": sync.LocalSGD(sync_every=PERIOD)},
    "diloco-total-count": {"sync": sync.DiLoCo(sync_every=PERIOD), "trigger": "total-count"},
    "leader": {"sync": sync.Leader(sync_every=PERIOD)},
    "leader-background": {"sync": sync.Leader(sync_every=PERIOD), "trigger": "background"},
    "parameter-server": {"sync": sync.Downpour(sync_every=PERIOD), "trigger": "background"},
    "groups": {"sync": sync.LocalSGD(sync_every=PERIOD)},
}


class Counter(nn.Module):
    """Has two weights for each sample of each epoch. Averaging leaves a positive weight positive."""

    def __init__(self, size):
        super().__init__()
        self.trained = nn.Parameter(torch.zeros(size))
        self.repeated = nn.Parameter(torch.zeros(size))

    def forward(self, indices):
        return (self.trained[indices] + self.repeated[indices]).mean()


class CountingOptimizer(torch.optim.SGD):
    """Adds 1 to ``trained`` for each sample of a step, and its earlier value to ``repeated``."""

    @torch.no_grad()
    def step(self, closure=None):
        trained, repeated = self.param_groups[0]["params"]
        if trained.grad is not None and trained.grad.any():
            counts = (trained.grad / trained.grad[trained.grad > 0].min()).round()
            repeated += counts * trained
            trained += counts


def main(directory, mode, epochs):
    if (directory / "ignore-remote-leaves").exists() and os.environ["SHOAL_WORKER"][0] == "x":
        HttpSupervisorClient.is_stopping = False
        HttpSupervisorClient.leave_requested = lambda self: False
    model = Counter(epochs * SAMPLES)
    fleet = shoal.init(model, CountingOptimizer(model.parameters(), lr=1.0), **MODES[mode])
    with (directory / "steps").open("a", buffering=1) as log:
        for _ in fleet.epochs(epochs):
            for batch in fleet.batches(torch.arange(SAMPLES), local_batch=LOCAL_BATCH):
                time.sleep(0.0 if (directory / "hurry").exists() else 0.25)
                fleet.backward(model(batch + fleet.epoch * SAMPLES))
                if fleet.step():
                    log.write(f"{os.getppid()} {os.getpid()}\n")
    which = "center" if mode == "parameter-server" else None
    fleet.save(directory / "counts.safetensors", which=which)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
