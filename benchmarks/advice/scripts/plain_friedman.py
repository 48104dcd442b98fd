"""Fit Friedman's first regression function with SGD and momentum, at a constant rate."""

import torch
from small_data import read_batch
from torch import nn
from torch.nn import functional

import shoal


def draw_data(samples):
    generator = torch.Generator().manual_seed(0)
    x = torch.rand(10, samples, generator=generator)
    y = 10 * (torch.pi * x[0] * x[1]).sin() + 20 * (x[2] - 0.5) ** 2 + 10 * x[3] + 5 * x[4]
    y += torch.randn(samples, generator=generator)
    return (x.T - 0.5) * 12**0.5, (y[:, None] - 14) / 5


def score(model, batch):
    x, y = batch
    return {"loss": (functional.mse_loss(model(x), y, reduction="sum"), len(y))}


train, validation = zip(*(tensor.split(12288) for tensor in draw_data(16384)), strict=True)
model = nn.Sequential(nn.Linear(10, 48), nn.SiLU(), nn.Linear(48, 48), nn.SiLU(), nn.Linear(48, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.005, momentum=0.9)
fleet = shoal.init(model, optimizer)
for _ in fleet.epochs(2):
    for x, y in fleet.batches(train, local_batch=read_batch(8)):
        fleet.backward(functional.mse_loss(model(x), y))
        fleet.step()
    print(fleet.evaluate(validation, score, local_batch=4096))
