"""Classifiers of 8x8 images, so that every model can train on both Fashion-MNIST and the digits."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from torch import nn

from shoal.data.image_tasks import image_task
from shoal.study.workloads.digits import CLASSES, digits_splits, relu_net
from shoal.study.workloads.fingerprint import versioned
from shoal.study.workloads.workload import Split, Workload, cross_entropy

SIDE = 8
FASHION_VALIDATION_SAMPLES = 2_000

Dataset = Literal["fashion", "digits"]


def classifier(
    *,
    dataset: Dataset,
    channels: Sequence[int] = (),
    widths: Sequence[int] = (),
    train_samples: int | None = None,
) -> Workload:
    """Create a ReLU network with He initialization. Without any layers it is softmax regression.

    Args:
        channels: Those of each 3x3 convolution, which is followed by 2x2 max pooling.
        widths: Those of the hidden layers after the convolutions.
        train_samples: Keep only the first training samples.
    """

    @versioned("small_image_classifier", version=1, channels=list(channels), widths=list(widths))
    def model() -> nn.Module:
        layers: list[nn.Module] = []
        depth, side = 1, SIDE
        for count in channels:
            convolution = nn.Conv2d(depth, count, 3, padding=1)
            nn.init.kaiming_normal_(convolution.weight, nonlinearity="relu")
            assert convolution.bias is not None
            nn.init.zeros_(convolution.bias)
            layers += [convolution, nn.ReLU(), nn.MaxPool2d(2)]
            depth, side = count, side // 2
        return nn.Sequential(*layers, nn.Flatten(), *relu_net(depth * side**2, [*widths, CLASSES]))

    train, val = load_splits(dataset)
    train = (train[0][:train_samples], train[1][:train_samples])
    return Workload(name=f"{dataset}_8x8", model=model, loss=cross_entropy, train=train, val=val)


def load_splits(dataset: Dataset) -> tuple[Split, Split]:
    """Load training and validation images (n, 1, 8, 8), normalized by the training pixels."""
    if dataset == "digits":
        splits = [(x.view(-1, 1, SIDE, SIDE), y) for x, y in digits_splits()[:2]]
    else:
        task = image_task("fashion-mnist")
        images, labels = task.validation
        val = images[:FASHION_VALIDATION_SAMPLES], labels[:FASHION_VALIDATION_SAMPLES]
        splits = [(nn.functional.adaptive_avg_pool2d(x, SIDE), y) for x, y in (task.train, val)]
    mean, deviation = splits[0][0].mean(), splits[0][0].std()
    train, val = (((x - mean) / deviation, y) for x, y in splits)
    return train, val
