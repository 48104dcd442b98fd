"""Fit a Poisson regression on features of unequal scales, with plain SGD and an exponential decay."""

import torch
from small_data import read_batch
from torch import nn
from torch.nn import functional

import shoal


def draw_data(samples):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(samples, 100, generator=generator) / torch.arange(1, 101) ** 0.5
    weights = 0.3 * torch.randn(100, 4, generator=generator)
    return x, torch.poisson((x @ weights).exp(), generator)


def compute_loss(x, counts):
    return functional.poisson_nll_loss(model(x), counts, full=True)


def score(_model, batch):
    return {"loss": (compute_loss(*batch) * len(batch[1]), len(batch[1]))}


train, validation = zip(*(tensor.split(20000) for tensor in draw_data(25000)), strict=True)
model = nn.Linear(100, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
fleet = shoal.init(model, optimizer)
for _ in fleet.epochs(1):
    for x, counts in fleet.batches(train, local_batch=read_batch(8)):
        fleet.backward(compute_loss(x, counts))
        if fleet.step():
            scheduler.step()
    print(fleet.evaluate(validation, score, local_batch=5000))
