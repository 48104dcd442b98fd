"""A workload whose fingerprint includes the source of shoal's loss and normalization layer."""

import torch
from torch import nn

from shoal.study import GhostBatchNorm, Workload, cross_entropy


def make_model():
    return nn.Sequential(
        nn.Linear(4, 4), GhostBatchNorm(4, ghost_batch=4), nn.Tanh(), nn.Linear(4, 2)
    )


def workload():
    x = torch.randint(-32, 32, (96, 4), generator=torch.Generator().manual_seed(0)) / 16
    y = (x.sum(1) > 0).long()
    return Workload(
        name="custom",
        model=make_model,
        loss=cross_entropy,
        train=(x[:64], y[:64]),
        val=(x[64:], y[64:]),
    )
