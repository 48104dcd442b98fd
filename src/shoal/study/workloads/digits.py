"""Study workloads on scikit-learn's digits. Searches take seconds and need no download."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from shoal.data.image_tasks import load_digits
from shoal.data.order import Order
from shoal.errors import UsageError
from shoal.study.workloads.fingerprint import versioned
from shoal.study.workloads.workload import SPLITS, Split, Workload, cross_entropy

PIXELS = 64
CLASSES = 10
TRAIN, VAL, TEST = 1024, 386, 387
"""The full batch is a power of two; the remaining samples are split in half."""

_LARGEST_VALUE = 16.0
# The split is part of the workload, so it does not depend on the study's seed.
_SPLIT_SEED = 20181108


@versioned("relu_net", version=1)
def relu_net(inputs: int, widths: Sequence[int]) -> nn.Sequential:
    """Build a ReLU MLP with N(0, 2 / fan_in) weights and zero biases.

    ``widths`` lists the hidden layers and then the output layer.

    Source: He, Zhang, Ren, Sun 2015, equation 10.
    """
    layers: list[nn.Module] = []
    for fan_in, width in itertools.pairwise([inputs, *widths]):
        linear = nn.Linear(fan_in, width)
        nn.init.normal_(linear.weight, std=(2 / fan_in) ** 0.5)
        nn.init.zeros_(linear.bias)
        layers += [linear, nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def check_widths(widths: Sequence[int]) -> list[int]:
    """Return ``widths`` as a list, or raise ``UsageError`` unless all are positive integers."""
    if isinstance(widths, str) or not all(type(w) is int and w >= 1 for w in widths):
        raise UsageError(
            f"widths must be integers of at least 1, such as [32, 32], got {widths!r}."
        )
    return list(widths)


def digits_mlp(*, widths: Sequence[int] = (32, 32)) -> Workload:
    """Create an MLP on digits, by default 64-32-32-10 (3,466 parameters).

    Raises:
        UsageError: scikit-learn is not installed, or a hidden width is below 1.
    """
    sizes = check_widths(widths)

    @versioned("digits_mlp", version=1, sizes=sizes)
    def model() -> nn.Module:
        return relu_net(PIXELS, [*sizes, CLASSES])

    return build_classifier("digits_mlp", model, digits_splits())


def digits_tiny() -> Workload:
    """Create a 64-16-10 MLP on 256 / 128 / 128 digits, for tests and quick trials."""

    @versioned("digits_tiny", version=1)
    def model() -> nn.Module:
        return relu_net(PIXELS, [16, CLASSES])

    return build_classifier("digits_tiny", model, digits_splits(), (256, 128, 128))


def digits_splits() -> tuple[Split, Split, Split]:
    """Load the train, validation and test splits. Inputs are (n, 64) float32 in [0, 1]."""
    data = load_digits()
    x: Tensor = data.images.reshape(-1, PIXELS).float() / _LARGEST_VALUE
    order = Order(n=len(x), seed=_SPLIT_SEED, epoch=0).take(0, len(x))
    cuts = np.split(order, [TRAIN, TRAIN + VAL])
    train, val, test = ((x[rows], data.labels[rows]) for rows in map(torch.as_tensor, cuts))
    return train, val, test


def build_classifier(
    name: str,
    model: Callable[[], nn.Module],
    splits: Iterable[Split],
    counts: Sequence[int | None] = (None, None, None),
) -> Workload:
    """Create a workload on the first ``counts`` training, validation and test samples (None: all)."""
    data: dict[str, Any] = {}
    for split, (x, y), count in zip(SPLITS, splits, counts, strict=True):
        if count is not None and not 1 <= count <= len(x):
            raise UsageError(f"{split}_samples must be from 1 to {len(x)}, got {count}.")
        data[split] = (x, y) if count is None else (x[:count].clone(), y[:count].clone())
    return Workload(name=name, model=model, loss=cross_entropy, **data)
