"""Factorize a matrix of noisy ratings with AdamW and a cosine decay."""

import torch
from small_data import read_batch
from torch import nn

import shoal


def draw_data(samples):
    generator = torch.Generator().manual_seed(0)
    factors = torch.randn(400, 8, generator=generator) / torch.arange(1, 9) ** 0.5
    pairs = torch.randint(200, (samples, 2), generator=generator) + torch.tensor([0, 200])
    return pairs, factors[pairs].prod(1).sum(1) + 0.3 * torch.randn(samples, generator=generator)


def compute_errors(pairs, ratings):
    users, items = model(pairs).unbind(1)
    return ((users * items).sum(1) - ratings).square()


def score(_model, batch):
    return {"loss": (compute_errors(*batch).sum(), len(batch[1]))}


train, validation = zip(*(tensor.split(48000) for tensor in draw_data(56000)), strict=True)
model = nn.Embedding(400, 12)
nn.init.normal_(model.weight, std=0.1)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
fleet = shoal.init(model, optimizer, schedule=shoal.schedules.cosine(warmup_samples=1000))
for _ in fleet.epochs(1):
    for pairs, ratings in fleet.batches(train, local_batch=read_batch(16)):
        fleet.backward(compute_errors(pairs, ratings).mean())
        fleet.step()
    print(fleet.evaluate(validation, score, local_batch=8000))
