"""Worker script for E13r and E14r: train on digits with Leader SGD.

    shoal run --workers 3 process_worker.py DIRECTORY STEPS [--pace SECONDS] [--misled NAME ...] [--await NAME]

Each worker saves its batches and final weights to ``DIRECTORY/NAME.pt``. ``--misled`` workers train
on random labels, so they do not lead. With ``--await``, training continues until the named worker
has joined and taken a few steps.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn

import shoal
from shoal._support.worker_env import worker_env
from shoal.study.workloads.load import load_workload
from shoal.study.workloads.workload import cross_entropy
from shoal.sync import Leader

SEED = 98_500
SGD: dict[str, Any] = {"lr": 0.05, "momentum": 0.9}
LOCAL_BATCH = 4
SYNC_EVERY = 5
WORKLOAD = "digits_mlp"
EPOCHS = 1000
"""An upper bound that no run reaches."""
ARRIVAL_STEPS = 10
AWAIT_SECONDS = 90.0


def leader() -> Leader:
    return Leader(sync_every=SYNC_EVERY, global_sync_every=SYNC_EVERY, pull=0.1)


def main() -> None:
    """Train for the requested number of steps."""
    parser = argparse.ArgumentParser()
    parser.add_argument("directory", type=Path)
    parser.add_argument("steps", type=int)
    parser.add_argument("--misled", nargs="*", default=[])
    parser.add_argument("--await", dest="awaited", default="")
    parser.add_argument("--pace", type=float, default=0.0)
    options = parser.parse_args()
    torch.set_num_threads(1)
    name = worker_env.name
    workload = load_workload(WORKLOAD)
    x, y = workload.split("train")
    data = (x, y, torch.arange(len(x)))
    model = workload.build(SEED)
    optimizer = torch.optim.SGD(model.parameters(), **SGD)
    arrived = options.directory / f"{options.awaited}.arrived"
    started = time.monotonic()

    def is_over(steps: int) -> bool:
        if name == options.awaited and steps == ARRIVAL_STEPS:
            arrived.touch()
        if steps < options.steps:
            return False
        late = time.monotonic() - started > AWAIT_SECONDS
        return not options.awaited or arrived.exists() or late

    fleet = shoal.init(model, optimizer, sync=leader(), seed=SEED, device="cpu")
    trained: list[list[int]] = []
    # Read inside the loop, because afterwards the model holds the leader's weights.
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    for _ in fleet.epochs(EPOCHS):
        for inputs, targets, rows in fleet.batches(data, local_batch=LOCAL_BATCH):
            if name in options.misled:
                targets = torch.randint_like(targets, 10)
            fleet.backward(cross_entropy(model(inputs), targets).mean())
            fleet.step()
            # Slow the steps down so that the launcher can inject a fault at the scripted step.
            time.sleep(options.pace)
            trained.append(rows.tolist())
            weights = nn.utils.parameters_to_vector(model.parameters()).detach()
            if is_over(len(trained)):
                break
        if is_over(len(trained)):
            break
    torch.save({"trained": trained, "weights": weights}, options.directory / f"{name}.pt")


if __name__ == "__main__":
    main()
