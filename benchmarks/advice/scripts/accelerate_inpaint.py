"""Predict an image's lower half from its upper one, with Accelerate, RMSprop and a decay by epoch."""

import torch
from small_data import load_images
from torch import nn
from torch.utils.data import DataLoader

from shoal.integrations.accelerate import Accelerator


def compute_loss(images):
    upper, lower = nn.functional.avg_pool2d(images, 2).flatten(1).chunk(2, 1)
    return nn.functional.smooth_l1_loss(model(upper), lower)


(train, _), (validation, _) = load_images(2048, 2000)
accelerator = Accelerator()
model = nn.Sequential(nn.Linear(98, 64), nn.LayerNorm(64), nn.GELU(), nn.Linear(64, 98))
optimizer = torch.optim.RMSprop(model.parameters(), lr=2e-3)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.5)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(train, 16, True))
for _ in accelerator.epochs(4):
    for images in loader:
        accelerator.backward(compute_loss(images))
        optimizer.step()
        optimizer.zero_grad()
    scheduler.step()
    with torch.no_grad():
        accelerator.log({"val_loss": compute_loss(validation)})
accelerator.end_training()
