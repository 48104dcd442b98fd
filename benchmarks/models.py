"""The models and data that benchmark workers train."""

from __future__ import annotations

import itertools

import torch
from torch import nn

import shoal

LAYERS = {
    "13k": (64, 128, 32, 10),
    "351k": (256, 512, 384, 64, 10),
    "3m": (784, 1400, 1200, 150, 10),
}
LOCAL_BATCH = 32
BUCKET_BYTES = shoal.sync.AllReduce().bucket_bytes


def mlp(sizes: tuple[int, ...]) -> nn.Module:
    """Build a seeded ReLU MLP with the given layer widths."""
    torch.manual_seed(0)
    layers: list[nn.Module] = []
    for a, b in itertools.pairwise(sizes):
        layers += [nn.Linear(a, b), nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def data(features: int, samples: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return random inputs and labels."""
    generator = torch.Generator().manual_seed(1)
    x = torch.randn(samples, features, generator=generator)
    return x, torch.randint(0, 10, (samples,), generator=generator)
