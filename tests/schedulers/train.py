"""Counts in weight i how often sample i was trained, and reads its data in a loader process.

It ends with the epoch in which the file ``finish`` appears.
"""

import platform
import time
from pathlib import Path

import torch

import shoal

SAMPLES = 200


class Counter(torch.optim.SGD):
    @torch.no_grad()
    def step(self, closure=None):
        (weight,) = self.param_groups[0]["params"]
        weight += (weight.grad / weight.grad[weight.grad > 0].min()).round()


class Numbers(torch.utils.data.Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return index


def main():
    model = torch.nn.Embedding.from_pretrained(torch.zeros(SAMPLES, 1), freeze=False)
    fleet = shoal.init(model, Counter(model.parameters(), lr=1.0))
    loader = torch.utils.data.DataLoader(Numbers(), batch_size=2, num_workers=1)
    for _ in fleet.epochs(1000):
        for indices in fleet.batches(loader):
            time.sleep(0.0 if Path("finish").exists() else 0.3)
            fleet.backward(model(indices).mean())
            if fleet.step():
                with open("steps", "a") as log:
                    log.write(f"{fleet.step_count} {fleet.workers} {platform.node()}\n")
        if Path("finish").exists():
            fleet.stop()


if __name__ == "__main__":
    main()
