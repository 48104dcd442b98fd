"""Predict the next character with ``fleet.backward``, Nesterov momentum and a rate set per epoch."""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader

import shoal


def compute_loss(text: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(model(text[:, -5:-1]), text[:, -1])


local_batch, epochs = map(int, sys.argv[1:])
train, validation = torch.load("text.pt")
model = nn.Sequential(
    nn.Embedding(96, 16), nn.Flatten(), nn.Linear(64, 96), nn.Tanh(), nn.Linear(96, 96)
)
loader = DataLoader(train, local_batch, shuffle=True)
optimizer = torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.9, nesterov=True)
scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [epochs - 1], 0.1)
fleet = shoal.init(model, optimizer)
for _ in fleet.epochs(epochs):
    for batch in fleet.batches(loader):
        fleet.backward(compute_loss(batch))
        fleet.step()
    scheduler.step()
if fleet.is_primary:
    print("final loss", compute_loss(validation).item())
