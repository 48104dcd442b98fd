"""Predict a character from its four neighbors, with AdamW at a constant rate after a warm-up."""

import torch
from small_data import load_text, read_batch
from torch import nn
from torch.nn import functional

import shoal


def compute_loss(text):
    return functional.cross_entropy(model(text[:, [0, 1, 3, 4]]), text[:, 2])


def score(_model, text):
    return {"loss": (compute_loss(text) * len(text), len(text))}


train, validation = load_text(5, 48000, 4000)
model = nn.Sequential(
    nn.Embedding(96, 12), nn.Flatten(), nn.Linear(48, 64), nn.GELU(), nn.Linear(64, 96)
)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, fused=True)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, total_iters=100)
fleet = shoal.init(model, optimizer)
for _ in fleet.epochs(1):
    for text in fleet.batches(train, local_batch=read_batch(32)):
        optimizer.zero_grad()
        compute_loss(text).backward()
        optimizer.step()
        scheduler.step()
    print(fleet.evaluate(validation, score, local_batch=4000))
