"""Predict a character from two on each side, with Accelerate, AdamW and a linear decay."""

import torch
from small_data import load_text, read_batch
from torch import nn
from torch.utils.data import DataLoader

from shoal.integrations.accelerate import Accelerator


def compute_loss(batch):
    return nn.functional.cross_entropy(model(batch[:, [0, 1, 3, 4]]), batch[:, 2])


train, validation = load_text(5, 20480, 6000)
accelerator = Accelerator()
model = nn.Sequential(
    nn.Embedding(96, 12), nn.Flatten(), nn.Linear(48, 64), nn.SiLU(), nn.Linear(64, 96)
)
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3, fused=True)
loader = DataLoader(train, read_batch(4), shuffle=True)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, len(loader))
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
for _ in accelerator.epochs(1):
    for batch in loader:
        accelerator.backward(compute_loss(batch))
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    with torch.no_grad():
        accelerator.log({"val_loss": compute_loss(validation)})
accelerator.end_training()
