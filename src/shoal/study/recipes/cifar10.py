"""Read CIFAR-10 in its binary, Python and parquet versions, and augment it."""

from __future__ import annotations

import hashlib
import io
import pickle
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from shoal.errors import UsageError
from shoal.study.recipes.files import (
    Splits,
    check_holdout,
    check_labels,
    enter_folder,
    find_files,
    name_splits,
    reading,
)
from shoal.study.recipes.libraries import require

Records: TypeAlias = npt.NDArray[np.uint8]
"""One row per image, as in the binary version: the label, then 3 x 32 x 32 pixels."""

MEAN = (0.4914, 0.4822, 0.4465)
STD = (0.2023, 0.1994, 0.2010)
_SIDE = 32
_RECORD_BYTES = 1 + 3 * _SIDE * _SIDE
# The official binary files. Other versions are converted to that form and then compared.
_SHA1 = {
    "data_batch_1": "aadd24acce27caa71bf4b10992e9e7b2d74c2540",
    "data_batch_2": "c0ba65cce70568cd57b4e03e9ac8d2a5367c1795",
    "data_batch_3": "1dd00a74ab1d17a6e7d73e185b69dbf31242f295",
    "data_batch_4": "aab85764eb3584312d3c7f65fd2fd016e36a258e",
    "data_batch_5": "26e2849e66a845b7f1e4614ae70f4889ae604628",
    "test_batch": "67eb016db431130d61cd03c7ad570b013799c88c",
}


def read_cifar10(
    root: Path, holdout: int = 0, image_size: int = 32, padding: int = 4, verify: bool = True
) -> Splits:
    """Read CIFAR-10.

    Args:
        verify: Require the official pixels and labels. Parquet files are not checked, because they
            may hold the images in another order.
    """
    if padding < 0 or not 1 <= image_size <= _SIDE + 2 * padding:
        raise UsageError(
            f"workload_parameters needs padding >= 0 and image_size from 1 to {_SIDE} + 2 * padding, "
            f"got {padding} and {image_size}."
        )
    folders = "cifar-10-batches-py", "cifar-10-batches-bin", "plain_text"
    root = enter_folder(root, *folders, holds="data_batch_1*")
    if next(root.glob("train-*.parquet"), None):
        train, test = (_read_parquet(root, split) for split in ("train", "test"))
    else:
        *parts, test = (_read_batch(root, name, verify) for name in _SHA1)
        train = np.concatenate(parts)
    n = check_holdout(holdout, len(train))
    held, tested = (CroppedImages(part, image_size) for part in (train[n:], test))
    return 10, name_splits(CroppedImages(train[:n], image_size, padding), held, tested, holdout)


def _read_batch(root: Path, name: str, verify: bool) -> Records:
    path = find_files(root, name, f"{name}.bin")[0]
    with reading(path), path.open("rb") as file:
        if path.suffix == ".bin":
            records = np.fromfile(file, np.uint8).reshape(-1, _RECORD_BYTES)
            check_labels(records[:, 0], 10, path)
        else:
            batch = (_ArrayUnpickler if verify else pickle.Unpickler)(
                file, encoding="latin1"
            ).load()
            records = _join(batch["labels"], batch["data"], path)
    if verify and hashlib.sha1(records.tobytes()).hexdigest() != _SHA1[name]:
        raise UsageError(
            f"{path} is damaged or changed: it does not hold CIFAR-10's images and labels. Download "
            "it again, or set workload_parameters.verify=false to use it as it is."
        )
    return records


class _ArrayUnpickler(pickle.Unpickler):
    """Builds only NumPy arrays and plain values, so that an unverified file cannot run code."""

    _NAMES = ("_reconstruct", "_frombuffer", "ndarray", "dtype", "scalar")

    def find_class(self, module: str, name: str) -> Any:
        is_numpy = module.partition(".")[0] == "numpy" and name in self._NAMES
        if not is_numpy and (module, name) != ("_codecs", "encode"):
            raise pickle.UnpicklingError(f"it holds a {module}.{name}")
        return super().find_class(
            module.replace("numpy.core", "numpy._core") if _HAS_CORE else module, name
        )


# NumPy 2 renamed the module that the official files refer to, and warns about the old name.
_HAS_CORE = not np.__version__.startswith("1.")


def _read_parquet(root: Path, split: str) -> Records:
    parquet = require("pyarrow.parquet")
    open_image = require("PIL.Image").open
    parts: list[Records] = []
    for path in find_files(root, f"{split}-*.parquet"):
        with reading(path):
            table = parquet.read_table(path, columns=["img", "label"]).to_pydict()
            images = [open_image(io.BytesIO(row["bytes"])).convert("RGB") for row in table["img"]]
            parts.append(_join(table["label"], np.stack(images).transpose(0, 3, 1, 2), path))
    return np.concatenate(parts)


def _join(labels: Any, pixels: Any, path: Path) -> Records:
    check_labels(labels, 10, path)
    rows = np.asarray(pixels, np.uint8).reshape(len(labels), _RECORD_BYTES - 1)
    return np.column_stack([np.asarray(labels, np.uint8), rows])


class CroppedImages:
    """Normalized (image, label) samples: a random crop and flip with ``padding``, else the center.

    The samples and random draws equal those of torchvision's ``RandomCrop``,
    ``RandomHorizontalFlip``, ``ToDtype`` and ``Normalize``, whose overhead per call is many times
    the work on such a small image. Drawing per sample rather than per batch keeps a sample's
    augmentation independent of the number of workers.
    """

    def __init__(self, records: Records, size: int, padding: int | None = None) -> None:
        self._is_random = padding is not None
        margin = max(0, size - _SIDE)
        pad = (margin // 2, margin - margin // 2) if padding is None else (padding, padding)
        images = records[:, 1:].reshape(-1, 3, _SIDE, _SIDE)
        self._images = np.pad(images, ((0, 0), (0, 0), pad, pad))
        self._labels = records[:, 0].tolist()
        self._size = size
        self._mean = np.array(MEAN, np.float32).repeat(size * size).reshape(3, size, size)
        self._std = np.array(STD, np.float32).repeat(size * size).reshape(3, size, size)

    def __len__(self) -> int:
        return len(self._labels)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        size = self._size
        slack = self._images.shape[-1] - size
        top = left = round(slack / 2)
        if self._is_random and slack:
            top, left = torch.randint(slack + 1, (2,)).tolist()
        crop = self._images[int(index), :, top : top + size, left : left + size]
        if self._is_random and torch.rand(1).item() < 0.5:
            crop = crop[..., ::-1]
        image = crop.astype(np.float32)
        image *= np.float32(1 / 255)
        image -= self._mean
        image /= self._std
        return torch.from_numpy(image), self._labels[index]
