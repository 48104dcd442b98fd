"""Classify pooled Fashion-MNIST with gated units and Nesterov momentum, and validate by step count."""

import torch
from small_data import load_images, read_batch
from torch import nn
from torch.nn import functional

import shoal

STEPS = 6144


def score(model, batch):
    x, y = batch
    return {"loss": (functional.cross_entropy(model(x), y, reduction="sum"), len(y))}


train, validation = load_images(16384, 3000)
model = nn.Sequential(
    nn.AvgPool2d(2), nn.Flatten(), nn.Linear(196, 96), nn.GLU(), nn.Linear(48, 10)
)
optimizer = torch.optim.SGD(model.parameters(), lr=0.005, momentum=0.9, nesterov=True)
fleet = shoal.init(model, optimizer, schedule=shoal.schedules.cosine(warmup_samples=600))
for x, y in fleet.steps(train, local_batch=read_batch(2), max_steps=STEPS):
    fleet.backward(functional.cross_entropy(model(x), y))
    if fleet.step() and fleet.step_count % (STEPS // 3) == 0:
        print(fleet.evaluate(validation, score, local_batch=3000))
print(fleet.evaluate(validation, score, local_batch=3000))
