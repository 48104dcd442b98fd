"""Classify pooled Fashion-MNIST with a residual MLP, SGD with momentum and a one-cycle schedule."""

import torch
from small_data import load_images, read_batch
from torch import nn
from torch.nn import functional

import shoal


class Residual(nn.Sequential):
    def forward(self, x):
        return x + super().forward(x)


def score(model, batch):
    x, y = batch
    return {"loss": (functional.cross_entropy(model(x), y, reduction="sum"), len(y))}


train, validation = load_images(16384, 4000)
block = Residual(nn.LayerNorm(48), nn.Linear(48, 64), nn.ReLU(), nn.Linear(64, 48))
model = nn.Sequential(nn.AvgPool2d(2), nn.Flatten(), nn.Linear(196, 48), block, nn.Linear(48, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, weight_decay=1e-4)
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=2048)
fleet = shoal.init(model, optimizer)
for _ in fleet.epochs(1):
    for x, y in fleet.batches(train, local_batch=read_batch(8)):
        fleet.backward(functional.cross_entropy(model(x), y))
        if fleet.step():
            scheduler.step()
    print(fleet.evaluate(validation, score, local_batch=4000))
