"""Study workloads on Fashion-MNIST (55,000 / 5,000 / 10,000), sized for a few CPU cores."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor, nn

from shoal.data.image_tasks import image_task
from shoal.errors import UsageError
from shoal.study.workloads.digits import check_widths, relu_net
from shoal.study.workloads.fingerprint import versioned
from shoal.study.workloads.workload import Split, Workload, cross_entropy

SIDE = 28
CLASSES = 10


def fashion_cnn(
    *,
    channels: Sequence[int] = (8, 16),
    hidden: int = 24,
    train_samples: int | None = None,
    val_samples: int | None = None,
) -> Workload:
    """Create a CNN with two pooled 3x3 convolutions and one hidden layer (20,338 parameters).

    ``train_samples`` and ``val_samples`` keep only the first samples of their split.

    Raises:
        DataMissing: Fashion-MNIST is not cached and cannot be downloaded.
        UsageError: A size is below 1 or exceeds its split.
    """
    first, second = _two(channels)
    check_widths([first, second, hidden])

    @versioned("fashion_cnn", version=1, first=first, second=second, hidden=hidden)
    def model() -> nn.Module:
        net = nn.Sequential(
            nn.Conv2d(1, first, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(first, second, 3, padding=1),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Flatten(),
            nn.Linear(second * (SIDE // 4) ** 2, hidden),
            nn.ReLU(),
            nn.Linear(hidden, CLASSES),
        )
        for layer in net:
            if isinstance(layer, nn.Conv2d | nn.Linear):
                nn.init.kaiming_normal_(layer.weight, nonlinearity="relu")
                assert layer.bias is not None
                nn.init.zeros_(layer.bias)
        return net

    train, val, test = _splits(train_samples, val_samples)
    return Workload(
        name="fashion_cnn", model=model, loss=cross_entropy, train=train, val=val, test=test
    )


def fashion_fc(
    *,
    widths: Sequence[int] = (256,),
    train_samples: int | None = None,
    val_samples: int | None = None,
) -> Workload:
    """Create a ReLU MLP, by default 784-256-10 (203,530 parameters).

    ``widths`` lists the hidden layers. See :func:`fashion_cnn` for the other arguments and errors.
    """
    sizes = check_widths(widths)
    train, val, test = ((_flat(x), y) for x, y in _splits(train_samples, val_samples))

    @versioned("fashion_fc", version=1, sizes=sizes)
    def model() -> nn.Module:
        return relu_net(SIDE * SIDE, [*sizes, CLASSES])

    return Workload(
        name="fashion_fc_" + "_".join(map(str, sizes)),
        model=model,
        loss=cross_entropy,
        train=train,
        val=val,
        test=test,
    )


def _two(channels: Sequence[int]) -> tuple[int, int]:
    sizes = check_widths(channels)
    if len(sizes) != 2:
        raise UsageError(f"channels must list the sizes of the two convolutions, got {channels!r}.")
    return sizes[0], sizes[1]


def _flat(images: Tensor) -> Tensor:
    return images.flatten(1)


def _splits(train_samples: int | None, val_samples: int | None) -> tuple[Split, Split, Split]:
    task = image_task("fashion-mnist")
    return (
        _first(task.train, train_samples, "train_samples"),
        _first(task.validation, val_samples, "val_samples"),
        task.test,
    )


def _first(split: Split, count: int | None, name: str) -> Split:
    if count is None:
        return split
    if not 1 <= count <= len(split[0]):
        raise UsageError(f"{name} must be from 1 to {len(split[0])}, got {count}.")
    return split[0][:count].clone(), split[1][:count].clone()
