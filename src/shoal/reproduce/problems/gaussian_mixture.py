"""A Gaussian mixture and a small MLP: the task on which the notes found lock-in and robustness (6.2)."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from shoal.workloads.study_workload import Split, Workload, cross_entropy

INPUTS, HIDDEN, CLASSES = 32, 64, 10
TRAIN, VALIDATION, TEST = 1024, 1000, 4000
SPREAD = 1.0
DISTANCE = 0.8
"""Standard deviation of a class's mean in every direction; that of its samples is ``SPREAD``."""

_DATA_SEED = 20190607


def gaussian_mixture() -> Workload:
    """Ten normal clouds in 32 dimensions and an MLP 32-64-10 (2,762 parameters), split 1,024 / 1,000 / 4,000.

    Source: section 6.2 of the notes on Teng et al. 2019 names the net and the kind of data; the clouds'
        distances and the number of samples are ours.
    """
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
