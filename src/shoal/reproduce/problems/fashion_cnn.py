"""Fashion-MNIST and a small convolutional network without BatchNorm (20,338 parameters).

Without BatchNorm a step over the whole global batch equals the weighted mean over any split of it
into workers, so virtual workers need no loop of their own.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from shoal.study.workloads.fashion import create_cnn


def build_cnn(seed: int) -> nn.Module:
    """Build the CNN of the workload ``fashion_cnn``, but with torch's default initialization."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return create_cnn(8, 16, 24)


@torch.no_grad()
def evaluate(model: nn.Module, images: Tensor, labels: Tensor) -> tuple[float, float]:
    """Return the accuracy in percent and the mean cross entropy."""
    right, loss = 0, 0.0
    for part, wanted in zip(images.split(1_000), labels.split(1_000), strict=True):
        logits = model(part)
        right += int((logits.argmax(1) == wanted).sum())
        loss += float(nn.functional.cross_entropy(logits, wanted, reduction="sum"))
    return 100 * right / len(labels), loss / len(labels)
