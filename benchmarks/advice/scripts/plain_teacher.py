"""Learn labels that a random network samples, with plain SGD and a rate that halves in each epoch."""

import torch
from small_data import read_batch
from torch import nn
from torch.nn import functional

import shoal


def draw_data(samples):
    generator = torch.Generator().manual_seed(0)
    x, first, second = (
        torch.randn(shape, generator=generator) for shape in ((samples, 24), (24, 16), (16, 12))
    )
    logits = 1.5 * (x @ first / 24**0.5).relu() @ second
    return x, torch.multinomial(logits.softmax(1), 1, generator=generator)[:, 0]


def score(model, batch):
    x, y = batch
    return {"loss": (functional.cross_entropy(model(x), y, reduction="sum"), len(y))}


train, validation = zip(*(tensor.split(8192) for tensor in draw_data(16384)), strict=True)
model = nn.Sequential(nn.Linear(24, 32), nn.GELU(), nn.Linear(32, 12))
optimizer = torch.optim.SGD(model.parameters(), lr=0.04)
fleet = shoal.init(model, optimizer, scheduler="manual")
for epoch in fleet.epochs(3):
    for x, y in fleet.batches(train, local_batch=read_batch(4)):
        optimizer.param_groups[0]["lr"] = 0.04 * 0.5**epoch
        fleet.backward(functional.cross_entropy(model(x), y))
        fleet.step()
    print(fleet.evaluate(validation, score, local_batch=8192))
