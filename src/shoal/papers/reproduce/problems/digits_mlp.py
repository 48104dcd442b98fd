"""The bundled 8x8 digits and a small MLP, trained for many seeds in one tensor program.

One seed is one independent run: its own weights, its own sample order and its own pixel shifts. The
runs are stacked along the first axis of every tensor, so a step of all of them is a handful of
batched matrix products. Per seed the arithmetic is that of an ordinary model under
``torch.optim.SGD``.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from functools import cached_property

import numpy as np
import torch
from torch import Tensor, nn

from shoal.data import load_digits
from shoal.papers.reproduce.problems.counter_rng import keyed_integers
from shoal.study.engines.task import TrialOrder

SIDE = 8
CLASSES = 10
LARGEST_VALUE = 16
TEST_SAMPLES = 360
SPLIT_SEED = 0

_SHIFT_DOWN, _SHIFT_RIGHT = 0, 1


class DigitsTask:
    """scikit-learn's digits, scaled to [0, 1], with one stratified split for all seeds.

    Attributes:
        train_images: float32 in [0, 1], shape (1437, 8, 8).
        train_labels: int64, shape (1437,).
        test_images: float32 in [0, 1], shape (360, 8, 8).
        test_labels: int64, shape (360,).

    Raises:
        UsageError: scikit-learn is not installed.
    """

    def __init__(self) -> None:
        data = load_digits()
        from sklearn.model_selection import train_test_split

        train, test = train_test_split(
            np.arange(len(data.labels)),
            test_size=TEST_SAMPLES,
            stratify=data.labels.numpy(),
            random_state=SPLIT_SEED,
        )
        images = data.images.float() / LARGEST_VALUE
        self.train_images = images[train]
        self.train_labels = data.labels[train]
        self.test_images = images[test]
        self.test_labels = data.labels[test]

    @cached_property
    def shifted(self) -> Tensor:
        """Training images under each of the nine shifts, shape (9, samples, 64).

        Row ``3 * down + right`` holds the images moved by ``down - 1`` and ``right - 1`` pixels;
        what moves in from the border is 0.
        """
        padded = nn.functional.pad(self.train_images, (1, 1, 1, 1))
        moved = [
            padded[:, 2 - down : 2 - down + SIDE, 2 - right : 2 - right + SIDE]
            for down in range(3)
            for right in range(3)
        ]
        return torch.stack(moved).reshape(9, len(self.train_labels), SIDE * SIDE)

    def epoch(self, seeds: Sequence[int], start: int, samples: int) -> tuple[Tensor, Tensor]:
        """Return inputs (seeds, samples, 64) and labels (seeds, samples) from stream position ``start``."""
        positions = np.arange(start, start + samples, dtype=np.int64)
        count = len(self.train_labels)
        rows = np.empty((len(seeds), samples), dtype=np.int64)
        shifts = np.empty_like(rows)
        for row, seed in enumerate(seeds):
            order = TrialOrder(seed=seed, samples=count, global_batch=1)
            rows[row] = order.take(start, samples)[:, 0]
            down = keyed_integers(seed, _SHIFT_DOWN, positions, bound=3)
            right = keyed_integers(seed, _SHIFT_RIGHT, positions, bound=3)
            shifts[row] = 3 * down + right
        samples_at = torch.from_numpy(rows)
        inputs = self.shifted[torch.from_numpy(shifts), samples_at]
        return inputs, self.train_labels[samples_at]


class StackedMLP(nn.Module):
    """One MLP for each seed, 64-64-64-10 with ReLU, stacked along the first axis of each parameter.

    Weights are drawn from N(0, 2 / fan_in) and depend only on their own seed. Biases start at 0.
    """

    def __init__(self, seeds: Sequence[int], widths: Sequence[int] = (64, 64, 64, CLASSES)) -> None:
        super().__init__()
        self.weights = nn.ParameterList()
        self.biases = nn.ParameterList()
        generators = [torch.Generator().manual_seed(seed) for seed in seeds]
        for inputs, outputs in itertools.pairwise(widths):
            drawn = [torch.randn(inputs, outputs, generator=g) for g in generators]
            self.weights.append(nn.Parameter(torch.stack(drawn) * (2 / inputs) ** 0.5))
            self.biases.append(nn.Parameter(torch.zeros(len(seeds), 1, outputs)))

    def forward(self, inputs: Tensor) -> Tensor:
        """Map inputs of shape (seeds or 1, samples, 64) to logits of shape (seeds, samples, 10)."""
        hidden = inputs.expand(len(self.weights[0]), -1, -1)
        last = len(self.weights) - 1
        for layer, (weight, bias) in enumerate(zip(self.weights, self.biases, strict=True)):
            hidden = torch.baddbmm(bias, hidden, weight)
            if layer != last:
                hidden = hidden.relu()
        return hidden


def losses(logits: Tensor, labels: Tensor) -> Tensor:
    """Return each seed's mean cross entropy. Backpropagating the sum gives each seed's gradient."""
    seeds, samples, classes = logits.shape
    each = nn.functional.cross_entropy(
        logits.reshape(-1, classes), labels.reshape(-1), reduction="none"
    )
    return each.view(seeds, samples).mean(1)


@torch.no_grad()
def evaluate(model: StackedMLP, task: DigitsTask) -> tuple[Tensor, Tensor]:
    """Test accuracy in percent and mean test loss of each seed, both of shape (seeds,)."""
    logits = model(task.test_images.reshape(1, -1, SIDE * SIDE))
    labels = task.test_labels.expand(logits.shape[0], -1)
    accuracy = (logits.argmax(2) == labels).double().mean(1) * 100
    return accuracy, losses(logits, labels)
