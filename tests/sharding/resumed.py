"""A script with frozen weights and three kinds of registered DTensors. Each step trains on all samples."""

import os
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

import shoal

SAMPLES = 12


class Training:
    def __init__(self, *, is_sharded):
        self.model, self.average = (self._build(is_sharded) for _ in range(2))
        self.average.requires_grad_(False)
        self.optimizer = torch.optim.AdamW(self.model[1:].parameters(), 1e-2)
        self.sums = [torch.zeros_like(p) for p in self.model[1:].parameters()]
        self.late = [torch.zeros_like(p) for p in self.model[1:].parameters()]
        self.data = torch.arange(SAMPLES) * 401

    @staticmethod
    def _build(is_sharded):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(5003, 7), nn.Linear(7, 5), nn.Tanh(), nn.Linear(5, 1))
        model.double()[0].requires_grad_(False)
        return fully_shard(model) if is_sharded else model

    def step(self, tokens):
        (self.model(tokens).flatten() - tokens.double().sin()).square().mean().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        with torch.no_grad():
            averages = self.average[1:].parameters()
            trained = self.model[1:].parameters()
            for p, average, total, late in zip(
                trained, averages, self.sums, self.late, strict=True
            ):
                average.lerp_(p, 0.1)
                total.add_(p)
                late.sub_(p)

    def save(self):
        return {
            "sums": self.sums,
            "model": self.model.state_dict(),
            "optimizer": self.optimizer.state_dict(),
        }

    def load(self, state):
        self.sums = state["sums"]
        self.optimizer.load_state_dict(state["optimizer"])


def main():
    shoal.init_process_group()
    training = Training(is_sharded="SHOAL_REPLICA_SIZE" in os.environ)
    fleet = shoal.init(training.model, training.optimizer, batch_policy=shoal.Constant(SAMPLES))
    fleet.register("average", training.average)
    fleet.register("functions", save=training.save, load=training.load)
    print("rank", fleet.rank)  # This loads the run's state.
    fleet.register("late", training.late)
    fleet.save("start.safetensors")
    for epoch in fleet.epochs(int(os.environ.get("EPOCHS", "6"))):
        for tokens in fleet.batches(training.data, local_batch=SAMPLES):
            training.step(tokens)
        if epoch == 1:
            fleet.save("second.safetensors")
        if fleet.step_count == 3 and sys.argv[1:]:
            hold(fleet, Path(sys.argv[1]))
    training.model.load_state_dict(training.average.state_dict())
    fleet.save("average.safetensors")


def hold(fleet, directory):
    """Write a checkpoint, and wait until the test has injected its fault."""
    fleet.checkpoint()
    (directory / f"held-{fleet.rank}-{os.getpid()}").touch()
    while not (directory / "hurry").exists():
        time.sleep(0.05)


if __name__ == "__main__":
    main()
