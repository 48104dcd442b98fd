"""Classify five noisy spirals with SGD and momentum, at a constant rate."""

import torch
from small_data import read_batch
from torch import nn
from torch.nn import functional

import shoal


def draw_data(samples):
    generator = torch.Generator().manual_seed(0)
    labels = torch.randint(5, (samples,), generator=generator)
    radii = 2 * torch.rand(samples, generator=generator)
    angles = 0.4 * torch.pi * labels + 2.5 * radii + 0.3 * torch.randn(samples, generator=generator)
    return torch.view_as_real(torch.polar(radii, angles)), labels


def score(model, batch):
    x, y = batch
    return {"loss": (functional.cross_entropy(model(x), y, reduction="sum"), len(y))}


train, validation = zip(*(tensor.split(16000) for tensor in draw_data(20000)), strict=True)
model = nn.Sequential(nn.Linear(2, 40), nn.Tanh(), nn.Linear(40, 40), nn.ReLU(), nn.Linear(40, 5))
optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
fleet = shoal.init(model, optimizer)
for _ in fleet.epochs(2):
    for x, y in fleet.batches(train, local_batch=read_batch(16)):
        fleet.backward(functional.cross_entropy(model(x), y))
        fleet.step()
    print(fleet.evaluate(validation, score, local_batch=4000))
