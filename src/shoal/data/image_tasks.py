"""An image classification task for examples: Fashion-MNIST, or else scikit-learn's bundled digits.

The digits are 1,797 8x8 images in ten classes, which also serve fast offline tests."""

from __future__ import annotations

import logging
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from shoal.data.fashion_mnist import DataMissing, fetch_fashion_mnist, load_fashion_mnist
from shoal.data.order import Order
from shoal.errors import UsageError

# The split is part of the task: it depends on nothing that a run can set.
_SPLIT_SEED = 20190426
_FASHION_VALIDATION_SAMPLES = 5_000
_DIGITS_VALIDATION_SAMPLES = 180
_DIGITS_TEST_SAMPLES = 360


@dataclass(frozen=True, kw_only=True)
class Digits:
    """The whole set, in scikit-learn's order.

    Args:
        images: uint8 [1797, 8, 8], values 0 to 16.
        labels: int64 [1797], 0 to 9.
    """

    images: Tensor
    labels: Tensor


def load_digits() -> Digits:
    """Read the digits bundled in scikit-learn (which is imported here, on use).

    Raises:
        UsageError: scikit-learn is not installed.

    Source:
        UCI "Optical Recognition of Handwritten Digits", test part, as distributed by scikit-learn.
    """
    try:
        from sklearn import datasets  # pyright: ignore
    except ImportError as error:
        raise UsageError(
            "The digits dataset requires scikit-learn. Run pip install scikit-learn, or pip "
            "install 'shoal[examples]'."
        ) from error
    bunch: dict[str, npt.NDArray[np.float64]] = datasets.load_digits()  # pyright: ignore
    images = bunch["images"].astype(np.uint8)
    labels = bunch["target"].astype(np.int64)
    return Digits(images=torch.as_tensor(images), labels=torch.as_tensor(labels))


@dataclass(frozen=True, kw_only=True)
class ImageTask:
    """Normalized images and labels, in three splits.

    Attributes:
        name: ``"fashion-mnist"`` or ``"digits"``.
        train, validation, test: float32 ``[n, 1, height, width]`` images and int64 ``[n]`` labels. Images
            are normalized by the training split's mean and standard deviation.
        classes: Number of classes.
        note: The source of the data, and the reason for any fallback.
    """

    name: str
    train: tuple[Tensor, Tensor]
    validation: tuple[Tensor, Tensor]
    test: tuple[Tensor, Tensor]
    classes: int
    note: str


def image_task(name: str = "auto", *, may_fetch: bool = True) -> ImageTask:
    """Load an image classification task with fixed train, validation and test splits.

    Fashion-MNIST has 55,000 / 5,000 / 10,000 samples, with the validation split taken from the published
    training set. The digits have 1,257 / 180 / 360.

    Args:
        name: ``"fashion-mnist"``, ``"digits"``, or ``"auto"``, which logs a warning and uses the digits
            if Fashion-MNIST is unavailable.
        may_fetch: Allow downloading Fashion-MNIST into the user's cache.

    Raises:
        UsageError: The name is unknown, or the files are damaged or incomplete.
        DataMissing: ``"fashion-mnist"`` was requested and is unavailable.
    """
    if name == "digits":
        return _digits("bundled with scikit-learn")
    if name not in ("auto", "fashion-mnist"):
        raise UsageError(f"name must be 'auto', 'fashion-mnist' or 'digits', got {name!r}.")
    try:
        return _fashion(may_fetch)
    except DataMissing as error:
        if name != "auto":
            raise
        task = _digits(f"instead of Fashion-MNIST: {error}")
    logging.getLogger(__name__).warning(
        "Training on scikit-learn's digits %s. To train on Fashion-MNIST, run "
        "apt-get install dataset-fashion-mnist, or set SHOAL_DATA to a folder with its four files.",
        task.note,
    )
    return task


def _fashion(may_fetch: bool) -> ImageTask:
    try:
        data = load_fashion_mnist()
    except DataMissing:
        if not may_fetch:
            raise
        data = load_fashion_mnist(fetch_fashion_mnist())
    total = len(data.train_labels)
    train, validation = _split(total, [total - _FASHION_VALIDATION_SAMPLES])
    return _task(
        "fashion-mnist",
        train=(data.train_images[train], data.train_labels[train]),
        validation=(data.train_images[validation], data.train_labels[validation]),
        test=(data.test_images, data.test_labels),
        note=f"from {data.source}",
    )


def _digits(note: str) -> ImageTask:
    data = load_digits()
    total = len(data.labels)
    before_test = total - _DIGITS_TEST_SAMPLES
    parts = _split(total, [before_test - _DIGITS_VALIDATION_SAMPLES, before_test])
    train, validation, test = ((data.images[rows], data.labels[rows]) for rows in parts)
    return _task("digits", train=train, validation=validation, test=test, note=note)


def _split(total: int, cuts: list[int]) -> list[Tensor]:
    """Disjoint sorted rows that together are 0 to total - 1, cut out of a fixed random order."""
    order = Order(n=total, seed=_SPLIT_SEED, epoch=0).take(0, total)
    return [torch.as_tensor(np.sort(rows)) for rows in np.split(order, cuts)]


def _task(
    name: str,
    *,
    train: tuple[Tensor, Tensor],
    validation: tuple[Tensor, Tensor],
    test: tuple[Tensor, Tensor],
    note: str,
) -> ImageTask:
    values = train[0].to(torch.float32)
    mean, deviation = values.mean(), values.std(correction=0)

    def normalised(part: tuple[Tensor, Tensor]) -> tuple[Tensor, Tensor]:
        return part[0].to(torch.float32).sub_(mean).div_(deviation).unsqueeze(1), part[1]

    return ImageTask(
        name=name,
        train=normalised(train),
        validation=normalised(validation),
        test=normalised(test),
        classes=10,
        note=note,
    )
