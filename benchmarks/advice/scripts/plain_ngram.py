"""Predict a character from the four before it, with momentum SGD and a rate that the loop writes."""

import torch
from small_data import load_text
from torch import nn
from torch.nn import functional

import shoal

STEPS = 800


def score(model, batch):
    return {"loss": (compute_loss(model, batch) * len(batch), len(batch))}


def compute_loss(model, batch):
    return functional.cross_entropy(model(batch[:, :-1]), batch[:, -1])


train, validation = load_text(5, 60000, 8000)
model = nn.Sequential(
    nn.Embedding(96, 16), nn.Flatten(), nn.Linear(64, 96), nn.Tanh(), nn.Linear(96, 96)
)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
fleet = shoal.init(model, optimizer, scheduler="manual")
for batch in fleet.steps(train, local_batch=32, max_steps=STEPS):
    step = fleet.step_count
    optimizer.param_groups[0]["lr"] = 0.1 * min((step + 1) / 40, 1, (STEPS - step) / 400)
    fleet.backward(compute_loss(model, batch))
    fleet.clip_grad_norm_(1.0)
    if fleet.step() and fleet.step_count % 100 == 0:
        print(fleet.evaluate(validation, score, local_batch=2000))
print(fleet.evaluate(validation, score, local_batch=2000))
