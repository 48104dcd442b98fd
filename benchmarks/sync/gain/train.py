"""Train a script of the gain benchmark on real workers, to confirm a simulated loss.

shoal run --workers 3 --sync diloco -m benchmarks.sync.gain.train mnist --updates 1000
"""

from __future__ import annotations

import argparse

import torch
from torch.utils.data import TensorDataset

import shoal
from benchmarks.sync.gain.scripts import SCRIPTS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("script", choices=SCRIPTS)
    parser.add_argument("--updates", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    script, updates = SCRIPTS[arguments.script], arguments.updates
    workload = script.load()
    model = workload.build(arguments.seed)
    optimizer = script.optimizer.spec.build(model.named_parameters())
    schedule = script.create_schedule(updates).resolve(updates)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, schedule)
    data = TensorDataset(*workload.split("train"))
    with shoal.init(model, optimizer, seed=arguments.seed) as fleet:
        fleet.register("scheduler", scheduler)
        for x, y in fleet.steps(data, local_batch=script.local_batch, max_steps=updates):
            fleet.backward(workload.loss(model(x), y).mean())
            fleet.step()
            scheduler.step()
        if fleet.is_primary:
            print(f"Held-out loss: {workload.mean_loss(model.eval(), 'val'):.4f}")


if __name__ == "__main__":
    main()
