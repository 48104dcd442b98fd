"""A Gaussian mixture classification task for the lock-in and faulty-worker experiments."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from shoal.study.workloads.workload import Split, Workload, cross_entropy

INPUTS, HIDDEN, CLASSES = 32, 64, 10
TRAIN, VALIDATION, TEST = 1024, 1000, 4000
SPREAD = 1.0
DISTANCE = 0.8
"""Standard deviation of each coordinate of a class mean. Samples scatter by ``SPREAD``."""

_DATA_SEED = 20190607


def gaussian_mixture() -> Workload:
    """Create ten Gaussian classes in 32 dimensions and a 32-64-10 MLP. This task is not from a paper."""
    generator = torch.Generator().manual_seed(_DATA_SEED)
    centers = torch.randn(CLASSES, INPUTS, generator=generator) * DISTANCE
    train, val, test = (_draw(centers, count, generator) for count in (TRAIN, VALIDATION, TEST))
    return Workload(
        name="gaussian_mixture", model=_model, loss=cross_entropy, train=train, val=val, test=test
    )


def _draw(centers: Tensor, count: int, generator: torch.Generator) -> Split:
    labels = torch.randint(0, CLASSES, (count,), generator=generator)
    noise = torch.randn(count, INPUTS, generator=generator) * SPREAD
    return centers[labels] + noise, labels


def _model() -> nn.Module:
    return nn.Sequential(nn.Linear(INPUTS, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, CLASSES))
