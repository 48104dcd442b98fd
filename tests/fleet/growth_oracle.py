"""A batch that grows from 4 to 16, in plain PyTorch."""

import math

import torch
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset

POLICY = "growing:16:0.2,0.5"
OVERRIDES = {"global_batch": 16, "batch_growth": [0.2, 0.5]}
LR = 0.05
X = torch.randn(64, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = X.sum(1, keepdim=True).sin()

# Each step's global batch. Three epochs of 64 double after 38.4 and 96 samples.
BY_EPOCHS = [4] * 10 + [8] * 7 + [16] * 6
# 19 steps have 32 + 48 + 80 samples.
BY_STEPS = [4] * 8 + [8] * 6 + [16] * 5


def make_model():
    model = torch.nn.Linear(3, 1, dtype=torch.float64)
    for parameter in model.parameters():
        torch.nn.init.constant_(parameter, 0.5)
    return model


def make_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=LR, momentum=0.5)


def make_loader(batch_size=4, **options):
    return DataLoader(TensorDataset(X, Y), batch_size=batch_size, **options)


def make_decay(optimizer, steps):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)


def read_weights(model):
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach()


def decay_in_steps(steps, total_samples):
    """Return the factor of ``make_decay`` by the samples seen."""
    return lambda seen, batch: 1 - (seen * steps // total_samples) / steps


def train_plain(batches, factor=lambda seen, batch: 1.0, length=64, *, weighs_short_steps=False):
    model = make_model()
    optimizer = make_optimizer(model)
    seen = 0
    for batch in batches:
        start = seen % length
        stop = min(start + batch, length)
        optimizer.param_groups[0]["lr"] = LR * math.sqrt(batch / 16) * factor(seen, batch)
        optimizer.zero_grad()
        weight = (stop - start) / batch if weighs_short_steps else 1
        (weight * mse_loss(model(X[start:stop]), Y[start:stop])).backward()
        optimizer.step()
        seen += stop - start
    return read_weights(model)
