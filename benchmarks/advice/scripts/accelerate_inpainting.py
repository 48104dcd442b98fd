"""Predict the lower half of an image from the upper one, under Accelerate, with plain SGD and no decay."""

import torch
from small_data import load_images, read_batch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader

from shoal.integrations.accelerate import Accelerator


def compute_loss(images):
    upper, lower = functional.avg_pool2d(images, 2).flatten(1).chunk(2, 1)
    return functional.mse_loss(model(upper), lower)


(train, _), (validation, _) = load_images(16384, 3000)
accelerator = Accelerator()
model = nn.Sequential(nn.Linear(98, 64), nn.LeakyReLU(), nn.Linear(64, 98))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = DataLoader(train, read_batch(32), shuffle=True)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
for _ in accelerator.epochs(4):
    for batch in loader:
        accelerator.backward(compute_loss(batch))
        optimizer.step()
        optimizer.zero_grad()
    with torch.no_grad():
        accelerator.log({"val_loss": compute_loss(validation)})
accelerator.end_training()
