"""Study workloads on Fashion-MNIST (55,000 / 5,000 / 10,000), sized for a few CPU cores."""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from shoal.data.image_tasks import image_task
from shoal.errors import UsageError
from shoal.study.workloads.digits import build_classifier, check_widths, relu_net
from shoal.study.workloads.fingerprint import versioned
from shoal.study.workloads.workload import Split, Workload

SIDE = 28
CLASSES = 10


def create_cnn(first: int, second: int, hidden: int) -> nn.Sequential:
    """Build two pooled 3x3 convolutions with these channels, and one hidden layer.

    The weights have torch's default initialization. Studies depend on the layers and their order.
    """
    return nn.Sequential(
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
    if len(check_widths(channels)) != 2:
        raise UsageError(f"channels must list the sizes of the two convolutions, got {channels!r}.")
    first, second = channels
    check_widths([first, second, hidden])

    @versioned("fashion_cnn", version=1, first=first, second=second, hidden=hidden)
    def model() -> nn.Module:
        net = create_cnn(first, second, hidden)
        for layer in net:
            if isinstance(layer, nn.Conv2d | nn.Linear):
                nn.init.kaiming_normal_(layer.weight, nonlinearity="relu")
                assert layer.bias is not None
                nn.init.zeros_(layer.bias)
        return net

    return build_classifier(
        "fashion_cnn", model, _load_splits(), (train_samples, val_samples, None)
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

    @versioned("fashion_fc", version=1, sizes=sizes)
    def model() -> nn.Module:
        return relu_net(SIDE * SIDE, [*sizes, CLASSES])

    name = "fashion_fc_" + "_".join(map(str, sizes))
    splits = [(images.flatten(1), labels) for images, labels in _load_splits()]
    return build_classifier(name, model, splits, (train_samples, val_samples, None))


def _load_splits() -> tuple[Split, Split, Split]:
    task = image_task("fashion-mnist")
    return task.train, task.validation, task.test
