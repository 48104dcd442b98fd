"""Worker w0 trains until it is stopped. Every other worker kills itself after a few steps."""

from __future__ import annotations

import os
import signal
import time

import torch

import shoal

STEPS_PER_LIFE = 12


def main() -> None:
    model = torch.nn.Linear(64, 64)
    fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9))
    data = (torch.ones(1 << 14, 64),)
    steps = 0
    for _ in fleet.epochs(1_000_000):
        for (x,) in fleet.batches(data, local_batch=4):
            fleet.backward(model(x).square().mean())
            steps += 1
            if steps > STEPS_PER_LIFE and os.environ["SHOAL_WORKER"] != "w0":
                os.kill(os.getpid(), signal.SIGKILL)
            fleet.step()
            if fleet.workers == 1:
                time.sleep(0.02)  # leaves the processor to the replacement


if __name__ == "__main__":
    main()
