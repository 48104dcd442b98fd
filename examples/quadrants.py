"""A small ported script without DDP. The tutorial measures how many workers pay for it."""

import torch
from torch import nn

import shoal

torch.manual_seed(0)  # every worker needs the same data
inputs = torch.randn(2560, 4)
labels = (inputs[:, 0] * inputs[:, 1] > 0).long()
train_set, val_set = (inputs[:2048], labels[:2048]), (inputs[2048:], labels[2048:])
model = nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


def score(model, batch):  # a sum and a count for each metric
    x, y = batch
    return {"loss": (nn.functional.cross_entropy(model(x), y, reduction="sum"), len(y))}


scaling = shoal.scaling.Dynamic(reference_batch=16)
fleet = shoal.init(model, optimizer, scaling=scaling, device="cpu")  # or one GPU per worker
for epoch in fleet.epochs(3):
    for x, y in fleet.batches(train_set, local_batch=16):
        fleet.backward(nn.functional.cross_entropy(model(x), y))
        fleet.step()
    print(epoch, fleet.evaluate(val_set, score))
fleet.save("model.safetensors")
