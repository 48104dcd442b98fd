"""Compress pooled images to 12 numbers, under Accelerate, with AdamW at a constant rate."""

import torch
from small_data import load_images, read_batch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader

from shoal.integrations.accelerate import Accelerator


def compute_loss(images):
    pixels = functional.avg_pool2d(images, 3).flatten(1)
    return functional.l1_loss(model(pixels), pixels)


(train, _), (validation, _) = load_images(9600, 3000)
accelerator = Accelerator()
model = nn.Sequential(nn.Linear(81, 12), nn.Linear(12, 64), nn.ReLU(), nn.Linear(64, 81))
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3, fused=True)
loader = DataLoader(train, read_batch(16), shuffle=True)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
for _ in accelerator.epochs(2):
    for batch in loader:
        accelerator.backward(compute_loss(batch))
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        accelerator.log({"val_loss": compute_loss(validation)})
accelerator.end_training()
