"""Predict the tip of an arm with four joints, with a Huber loss, AdamW and a cosine decay."""

import torch
from small_data import read_batch
from torch import nn
from torch.nn import functional

import shoal


def draw_data(samples):
    generator = torch.Generator().manual_seed(0)
    angles = 3 * torch.rand(samples, 4, generator=generator) - 1.5
    tips = torch.view_as_real((1j * angles.cumsum(1)).exp().sum(1))
    return angles, tips + 0.1 * torch.randn(samples, 2, generator=generator)


def score(model, batch):
    x, y = batch
    return {"loss": (functional.huber_loss(model(x), y) * len(y), len(y))}


train, validation = zip(*(tensor.split(12800) for tensor in draw_data(16800)), strict=True)
model = nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 2))
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3, fused=True)
fleet = shoal.init(model, optimizer, schedule=shoal.schedules.cosine(warmup_samples=800))
for _ in fleet.epochs(2):
    for x, y in fleet.batches(train, local_batch=read_batch(16)):
        fleet.backward(functional.huber_loss(model(x), y))
        fleet.step()
    print(fleet.evaluate(validation, score, local_batch=4000))
