"""A registered object keeps a best score on rank 0. With ``forgets``, it does not load it."""

import sys

import torch
from torch.utils.data import DataLoader

from shoal.integrations.accelerate import Accelerator


class KeepBest:
    def __init__(self):
        self.scores = {"best": 0.0}

    def state_dict(self):
        return dict(self.scores)

    def load_state_dict(self, state):
        if "forgets" not in sys.argv:
            self.scores.update(state)


accelerator, model, keeper = Accelerator(cpu=True), torch.nn.Linear(4, 1), KeepBest()
accelerator.register_for_checkpointing(keeper)
model, optimizer, loader = accelerator.prepare(
    model, torch.optim.SGD(model.parameters(), 0.05), DataLoader(torch.randn(32, 4), 4)
)
for epoch in accelerator.epochs(3):
    for batch in loader:
        accelerator.backward(model(batch).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    if accelerator.is_main_process:
        keeper.scores["best"] = max(keeper.scores["best"], [0.9, 0.5, 0.7][epoch])
accelerator.end_training()
