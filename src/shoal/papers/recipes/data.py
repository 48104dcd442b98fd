"""Read the papers' data sets in their published layouts.

Each reader returns the number of classes or tokens and the splits. File lists and annotations are
checked at once, and an image or mask when it is read.
"""

from __future__ import annotations

import csv
import gzip
import hashlib
import io
import logging
import math
import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout
from functools import partial
from itertools import accumulate, islice
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from shoal.errors import UsageError
from shoal.fleet.state.unpickler import SafeUnpickler
from shoal.papers.recipes.libraries import require

type Splits = tuple[int, dict[str, Any]]
"""The number of classes or tokens, and the data of each split."""

_ARCHIVE_SUFFIXES = (".tar", ".tar.gz", ".tgz", ".zip")


@contextmanager
def reading(location: object) -> Iterator[None]:
    """Report any failure in the block as a damaged file."""
    try:
        yield
    except UsageError:
        raise
    except Exception as error:  # Each library has its own errors for damaged files.
        cause = error.__cause__ or error
        reason = " ".join(f"{type(cause).__name__}: {cause}".split())
        raise UsageError(f"Cannot read {location} ({reason}). Repair or replace it.") from error


def enter_folder(root: Path, *folders: str, holds: str) -> Path:
    """Return the first of a download's ``folders`` and ``root`` that has a match of ``holds``.

    Without a match, return the first that exists, so that the error describes its contents.
    """
    found = [*(root / name for name in folders if (root / name).is_dir()), root]
    return next((folder for folder in found if any(folder.glob(holds))), found[0])


def find_files(root: Path, *patterns: str) -> list[Path]:
    """Return the matches of the first pattern that has any, or raise ``UsageError``."""
    for pattern in patterns:
        if found := sorted(root.glob(pattern)):
            return found
    raise UsageError(f"Found no {root / patterns[0]}. {_suggest_remedy(root, patterns)}")


def _suggest_remedy(root: Path, patterns: tuple[str, ...]) -> str:
    if root.is_file():
        return _suggest_extraction([root]) or "Pass the data set's directory, not a file."
    # A folder further down is only suggested: it may hold another data set with the same layout.
    for prefix in ("*", "*/*"):
        for folder in sorted(root.glob(f"{prefix}/")):
            if any(next(folder.glob(pattern), None) for pattern in patterns):
                return f"If {folder} holds this data set, pass that directory."
    if command := _suggest_extraction(sorted(root.glob("*"))):
        return command
    if next(root.glob("*.parquet"), None) or next(root.glob("*/*.parquet"), None):
        return (
            "This recipe does not read parquet files. Download the data set's original files, or "
            "write a workload that calls datasets.load_dataset."
        )
    return "Check the data directory. docs/formats.md#data-sets lists the layouts."


def _suggest_extraction(paths: list[Path]) -> str | None:
    commands = [
        shlex.join(
            ["unzip", "-n", str(path), "-d", str(path.parent)]
            if path.suffix == ".zip"
            else ["tar", "-xf", str(path), "-C", str(path.parent)]
        )
        for path in paths
        if path.name.endswith(_ARCHIVE_SUFFIXES)
    ]
    if not commands:
        return None
    more = ", and likewise the other archives" if len(commands) > 3 else ""
    command = " && ".join(commands[:3])
    folder = shlex.quote(str(paths[0].parent))
    return f"If it is still packed, extract it with `{command}`{more}. Then pass {folder}."


def check_file(path: Path, index: int) -> Path:
    """Return the file of sample ``index``, or raise ``UsageError`` if it is missing."""
    if not path.is_file():
        if not path.parent.is_dir():
            find_files(path.parent.parent, path.parent.name)
        raise UsageError(f"{path} (sample {index}) is missing. Restore it.")
    return path


def check_labels(labels: Any, classes: int, location: object, item: str = "sample") -> None:
    """Raise ``UsageError`` for the first label outside [0, classes)."""
    values = np.asarray(labels).ravel()
    for index in np.flatnonzero((values < 0) | (values >= classes))[:1]:
        raise UsageError(
            f"{location}: {item} {index} has label {values[index]}. Expected 0 to {classes - 1}."
        )


def check_holdout(holdout: int, samples: int) -> int:
    """Return the number of training samples that remain."""
    if not 0 <= holdout < samples:
        raise UsageError(
            f"workload_parameters.holdout must be from 0 to {samples - 1}, got {holdout}."
        )
    return samples - holdout


def name_splits(train: Any, held: Any, test: Any, holdout: int) -> dict[str, Any]:
    """Validate on the held-out samples, or on the test set if there are none."""
    return {"train": train, "val": held, "test": test} if holdout else {"train": train, "val": test}


type Records = npt.NDArray[np.uint8]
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
            batch = SafeUnpickler(file, encoding="latin1").load()
            records = _join(batch["labels"], batch["data"], path)
    if verify and hashlib.sha1(records.tobytes()).hexdigest() != _SHA1[name]:
        raise UsageError(
            f"{path} is damaged or changed: it does not hold CIFAR-10's images and labels. Download "
            "it again, or set workload_parameters.verify=false to use it as it is."
        )
    return records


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


_log = logging.getLogger(__name__)

IGNORED = -1
"""The target of unlabeled pixels and of padding."""
COCO_CLASSES = 91
ADE20K_CLASSES = 150
_IMAGENET_STATISTICS = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)


class LazyDataset:
    """A data set whose sample ``i`` is ``read(*arguments, i, records[i])``."""

    def __init__(self, records: Any, read: Callable[..., Any], *arguments: Any) -> None:
        self._records, self._read = records, partial(read, *arguments)

    def __len__(self) -> int:
        return len(self._records)

    def __getitem__(self, index: int) -> Any:
        return self._read(index, self._records[int(index)])


def _open_image(path: Path | str, index: int, mode: str | None = "RGB") -> Any:
    with reading(f"{path} (sample {index})"), require("PIL.Image").open(path) as image:
        return image.convert(mode) if mode else image.copy()


def _compose(*steps: Any, statistics: Any = _IMAGENET_STATISTICS) -> Any:
    v2 = require("torchvision.transforms.v2")
    normalize = [v2.Normalize(*statistics)] if statistics else []
    to_float = v2.ToDtype(torch.float32, scale=True)
    return v2.Compose([*steps, v2.ToImage(), to_float, *normalize, v2.ToPureTensor()])


def _read_idx(folder: str, root: Path, holdout: int = 5000) -> Splits:
    """Read MNIST or Fashion-MNIST into tensors. torchvision cannot read them compressed.

    Args:
        folder: Where torchvision downloads this data set. The two have the same file names.
    """
    root = enter_folder(root, f"{folder}/raw", "raw", holds="train-images*")

    def read(name: str) -> tuple[Path, Tensor]:
        dotted = name.replace("-idx", ".idx")
        # Some copies have a directory with the file's usual name.
        names = (dotted, f"{name}/*") if (root / name).is_dir() else (name, f"{name}.gz", dotted)
        path = find_files(root, *names)[0]
        with reading(path):
            raw = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
            shape = np.frombuffer(raw, ">u4", raw[3], offset=4)
            return path, torch.tensor(
                np.frombuffer(raw, "u1", offset=4 + shape.nbytes).reshape(shape.tolist())
            )

    def read_split(name: str) -> tuple[Tensor, Tensor]:
        (_, images), (path, labels) = (
            read(f"{name}-images-idx3-ubyte"),
            read(f"{name}-labels-idx1-ubyte"),
        )
        check_labels(labels.numpy(), 10, path)
        if len(images) != len(labels):
            raise UsageError(
                f"{path} has {len(labels)} labels for {len(images)} images. Replace it."
            )
        return images[:, None] / 255, labels.long()

    x, y = read_split("train")
    n = check_holdout(holdout, len(x))
    return 10, name_splits((x[:n], y[:n]), (x[n:], y[n:]), read_split("t10k"), holdout)


read_mnist = partial(_read_idx, "MNIST")


def _read_labeled(transform: Any, index: int, record: Any) -> tuple[Tensor, Any]:
    image, label = record
    return transform(_open_image(image, index)), label


def _imagenet_transform(split: str, size: int) -> Any:
    v2 = require("torchvision.transforms.v2")
    if split == "train":
        return _compose(v2.RandomResizedCrop(size), v2.RandomHorizontalFlip())
    return _compose(v2.Resize(size * 8 // 7), v2.CenterCrop(size))


def read_imagenet(root: Path, image_size: int = 224, classes: int = 1000) -> Splits:
    """Read ``train`` and ``val`` directories that have one subdirectory per class.

    ``val`` may be flat, as downloaded, if the development kit or Kaggle's solution file is present.
    """
    root = enter_folder(root, "ILSVRC/Data/CLS-LOC", "Data/CLS-LOC", holds="train")
    splits, names = {}, []
    for split in ("train", "val"):
        _check_imagenet_extracted(root, split)
        path = find_files(root, split)[0]
        if split == "val" and (flat := sorted(path.glob("*.JPEG"))) and not any(path.glob("*/")):
            records = _label_flat_val(root, flat, names)
        else:
            with reading(path):
                folder = require("torchvision.datasets").ImageFolder(path)
            names, records = names or folder.classes, folder.samples
            if odd := sorted(set(names) ^ set(folder.classes)):
                raise UsageError(f"{root}: the class {odd[0]} must be in both train and val.")
        if len(names) > classes:
            raise UsageError(
                f"{path} has more than {classes} classes. Set workload_parameters.classes={len(names)}."
            )
        splits[split] = LazyDataset(records, _read_labeled, _imagenet_transform(split, image_size))
    return classes, splits


def _check_imagenet_extracted(root: Path, split: str) -> None:
    """ImageNet's archives contain no directories, and that of ``train`` holds an archive per class."""
    folder, archive = root / split, f"ILSVRC2012_img_{split}.tar"
    commands = []
    if (root / archive).is_file() and not folder.exists():
        commands.append(f"mkdir {split} && tar -xf {archive} -C {split}")
    elif [path.name for path in islice(folder.glob("*"), 2)] == [archive]:
        commands.append(f"tar -xf {split}/{archive} -C {split}")
    if (commands and split == "train") or any(
        not packed.with_suffix("").is_dir() for packed in folder.glob("n*.tar")
    ):
        commands.append(
            f'for f in {split}/n*.tar; do mkdir -p "${{f%.tar}}" && tar -xf "$f" -C "${{f%.tar}}"; done'
        )
    if commands:
        command = " && ".join([f"cd {shlex.quote(str(root))}", *commands])
        raise UsageError(
            f"ImageNet's {split} images are still packed. Extract them with `{command}`."
        )


def _label_flat_val(root: Path, images: list[Path], names: list[str]) -> list[tuple[str, int]]:
    kit = root / "ILSVRC2012_devkit_t12/data"
    # Kaggle puts its solution file three levels above the images.
    solutions = [folder / "LOC_val_solution.csv" for folder in (root, *root.resolve().parents[:3])]
    if source := next(filter(Path.is_file, solutions), None):
        with reading(source), source.open(newline="") as file:
            labels = {r["ImageId"]: r["PredictionString"].split()[0] for r in csv.DictReader(file)}
    elif (source := kit).is_dir():
        with reading(kit):
            synsets = require("scipy.io").loadmat(kit / "meta.mat", squeeze_me=True)["synsets"]
            wnids = {int(synset[0]): str(synset[1]) for synset in synsets}
            truth = (kit / "ILSVRC2012_validation_ground_truth.txt").read_text().split()
            labels = {f"ILSVRC2012_val_{n:08}": wnids[int(id)] for n, id in enumerate(truth, 1)}
    else:
        raise UsageError(
            f"The images in {root / 'val'} have no labels. Extract ILSVRC2012_devkit_t12.tar.gz in "
            f"{root}, put Kaggle's LOC_val_solution.csv there, or move each image to val/CLASS/."
        )
    numbers = {name: number for number, name in enumerate(names)}
    for image in images:
        if labels.get(image.stem) not in numbers:
            raise UsageError(
                f"{source} gives {image} the class {labels.get(image.stem)}, which is not in "
                f"{root / 'train'}. Add that class, or remove the image."
            )
    return [(str(image), numbers[labels[image.stem]]) for image in images]


def read_open_images(root: Path, image_size: int = 224) -> Splits:
    """Read Open Images v4. A target is 1 for each label that a person has confirmed."""
    path = find_files(root, "class-descriptions.csv")[0]
    with reading(path), path.open(encoding="utf-8-sig", newline="") as file:
        classes = {row[0]: index for index, row in enumerate(filter(None, csv.reader(file)))}
    splits = {}
    for split, name in (("train", "train"), ("val", "validation")):
        path = find_files(root, f"{name}-annotations-human-imagelabels.csv")[0]
        labels: dict[str, list[int]] = {}
        with reading(path), path.open(encoding="utf-8-sig", newline="") as file:
            for row in (reader := csv.DictReader(file)):
                if row["LabelName"] not in classes:
                    raise UsageError(
                        f"{path}: line {reader.line_num} has the label {row['LabelName']!r}, which is not "
                        "in class-descriptions.csv."
                    )
                confirmed = [classes[row["LabelName"]]] if float(row["Confidence"]) == 1 else []
                labels.setdefault(row["ImageID"], []).extend(confirmed)
        records = [
            (str(check_file(root / name / f"{key}.jpg", i)), labels[key])
            for i, key in enumerate(labels)
        ]
        splits[split] = LazyDataset(
            records, _read_multilabel, _imagenet_transform(split, image_size), len(classes)
        )
    return len(classes), splits


def _read_multilabel(
    transform: Any, classes: int, index: int, record: Any
) -> tuple[Tensor, Tensor]:
    image, labels = _read_labeled(transform, index, record)
    target = torch.zeros(classes)
    target[labels] = 1
    return image, target


def read_coco(root: Path) -> Splits:
    """Read COCO 2017. Training leaves out crowds and images without a box."""
    root = enter_folder(root, "coco", "coco2017", holds="train2017")
    v2 = require("torchvision.transforms.v2")
    augment = [
        v2.RandomPhotometricDistort(),
        v2.RandomZoomOut(fill=(123, 117, 104)),
        v2.RandomIoUCrop(),
    ]
    augment += [v2.RandomHorizontalFlip(), v2.SanitizeBoundingBoxes()]
    splits = {}
    for split, steps in (("train", augment), ("val", [])):
        path = find_files(root, f"annotations/instances_{split}2017.json")[0]
        records = []
        with reading(path), redirect_stdout(io.StringIO()):
            coco = require("pycocotools.coco").COCO(path)
            for key, image in sorted(coco.imgs.items()):
                rows = [
                    [*box["bbox"], box["category_id"], box.get("iscrowd", 0), box.get("area", 0)]
                    for box in coco.imgToAnns[key]
                    if _check_box(box, path) and (split == "val" or not box.get("iscrowd"))
                ]
                if rows or split == "val":
                    file = check_file(root / f"{split}2017" / image["file_name"], len(records))
                    records.append((file, torch.tensor(rows, dtype=torch.float32).view(-1, 7)))
        if not any(len(rows) for _, rows in records):
            raise UsageError(f"{path} has no boxes with a positive size. Check the annotations.")
        splits[split] = LazyDataset(records, _read_boxes, _compose(*steps, statistics=None), split)
    return COCO_CLASSES, splits


def _check_box(annotation: dict[str, Any], path: Path) -> bool:
    box, label = annotation["bbox"], annotation["category_id"]
    location = f"{path}: annotation {annotation['id']}"
    if label not in range(1, COCO_CLASSES):
        raise UsageError(f"{location} has label {label!r}. Expected 1 to {COCO_CLASSES - 1}.")
    if len(box) != 4 or not all(map(math.isfinite, box)) or min(box[2:]) < 0:
        raise UsageError(f"{location} has the box {box}. Expected [x, y, width, height].")
    if not min(box[2:]):  # The published annotations contain a few.
        _log.warning("%s has the empty box %s and is skipped.", location, box)
    return min(box[2:]) > 0


def _read_boxes(transform: Any, split: str, index: int, record: Any) -> Any:
    image, rows = _open_image(record[0], index), record[1]
    corners = torch.cat([rows[:, :2], rows[:, :2] + rows[:, 2:4]], 1)
    boxes = require("torchvision.tv_tensors").BoundingBoxes(
        corners, format="XYXY", canvas_size=image.size[::-1]
    )
    scoring = {"iscrowd": rows[:, 5].long(), "area": rows[:, 6]} if split == "val" else {}
    return transform(image, {"boxes": boxes, "labels": rows[:, 4].long(), **scoring})


def read_ade20k(root: Path, image_size: int = 480) -> Splits:
    """Read the scene parsing benchmark, ADEChallengeData2016. Validation uses whole images."""
    root = enter_folder(root, "ADEChallengeData2016", holds="images/training")
    v2, size = require("torchvision.transforms.v2"), image_size
    augment = [
        v2.RandomResize(size // 2, 2 * size),
        v2.RandomCrop(size, pad_if_needed=True),
        v2.RandomHorizontalFlip(),
    ]
    splits = {}
    for split, name, steps in (("train", "training", augment), ("val", "validation", [])):
        records = [
            (image, check_file(root / "annotations" / name / f"{image.stem}.png", index))
            for index, image in enumerate(find_files(root, f"images/{name}/*.jpg"))
        ]
        splits[split] = LazyDataset(records, _read_mask, _compose(*steps))
    return ADE20K_CLASSES, splits


def _read_mask(transform: Any, index: int, record: Any) -> tuple[Tensor, Tensor]:
    image, mask = _open_image(record[0], index), np.array(_open_image(record[1], index, None))
    location = f"{record[1]} (sample {index})"
    if mask.shape != image.size[::-1]:
        raise UsageError(
            f"{location} has shape {mask.shape}. Expected its image's, {image.size[::-1]}."
        )
    check_labels(mask, ADE20K_CLASSES + 1, location, "pixel")
    image, target = transform(image, require("torchvision.tv_tensors").Mask(mask))
    return image, target.long() - 1  # Unlabeled pixels and padding are 0, which becomes IGNORED.


def _read_text(
    folders: tuple[str, ...],
    patterns: tuple[str, str],
    root: Path,
    sequence_length: int = 64,
    tokenizer: str | None = None,
    cache_dir: str | None = None,
) -> Splits:
    """Read lines of text. Tokens are UTF-8 bytes, unless ``tokenizer`` names a tokenizer.json.

    A training epoch takes one random window of each line. Validation covers all the text.
    """
    root = enter_folder(root, *folders, holds=patterns[0])
    library = require("datasets")
    with reading(tokenizer):
        encoder = require("tokenizers").Tokenizer.from_file(tokenizer) if tokenizer else None
    boundary = encoder.get_vocab_size() if encoder else 256
    splits = {}
    for split, pattern in zip(("train", "val"), patterns, strict=True):
        parts = []
        for path in find_files(root, pattern):
            load = library.Dataset.from_json if ".json" in path.name else library.Dataset.from_text
            with reading(path):
                part = (
                    load(str(path), cache_dir=cache_dir).select_columns("text")
                    if path.stat().st_size
                    else []
                )
                totals = accumulate(len(_encode(encoder, row["text"] or "")) for row in part)
                if not any(total >= sequence_length for total in totals):
                    raise UsageError(
                        f"{path} is shorter than one sequence of {sequence_length} tokens. Add text, or "
                        "lower workload_parameters.sequence_length."
                    )
            parts.append(part)
        rows = library.concatenate_datasets(parts)
        options = encoder, boundary, sequence_length
        splits[split] = (
            LazyDataset(rows, _read_random_window, *options)
            if split == "train"
            else _AllWindows(rows, *options)
        )
    return boundary + 1, splits


def _encode(encoder: Any, text: str) -> list[int]:
    return encoder.encode(text, add_special_tokens=False).ids if encoder else list(text.encode())


def _tokenize(encoder: Any, boundary: int, row: Any) -> list[int]:
    return [boundary, *_encode(encoder, row["text"] or ""), boundary]


def _read_random_window(encoder: Any, boundary: int, length: int, _: int, row: Any) -> Tensor:
    """Return at most ``length + 1`` tokens of a line."""
    ids = _tokenize(encoder, boundary, row)
    start = int(torch.randint(max(1, len(ids) - length), ()))
    return torch.tensor(ids[start : start + length + 1])


class _AllWindows:
    """Cuts lines into windows that overlap by one token, so that each token is predicted once."""

    def __init__(self, rows: Any, encoder: Any, boundary: int, length: int) -> None:
        self._rows = rows
        self._tokenize = partial(_tokenize, encoder, boundary)
        self._length = length
        counts = [
            size // length + 1
            for batch in rows.iter(1024)
            for size in _count_tokens(encoder, [text or "" for text in batch["text"]])
        ]
        self._starts = np.cumsum([0, *counts])

    def __len__(self) -> int:
        return int(self._starts[-1])

    def __getitem__(self, index: int) -> Tensor:
        index = range(len(self))[index]
        line = int(self._starts.searchsorted(index, "right")) - 1
        start = int(index - self._starts[line]) * self._length
        return torch.tensor(self._tokenize(self._rows[line])[start : start + self._length + 1])


def _count_tokens(encoder: Any, texts: list[str]) -> list[int]:
    return [len(_encode(encoder, text) if encoder else text.encode()) for text in texts]


_LM1B_FOLDERS = tuple(
    f"1-billion-word-language-modeling-benchmark{end}" for end in ("-r13output", "")
)
_LM1B_FILES = (
    "training-monolingual.tokenized.shuffled/news.en-*",
    "heldout-monolingual.tokenized.shuffled/news.en.heldout-*",
)
READERS: dict[str, Callable[..., Splits]] = {
    "mnist": read_mnist,
    "fashion_mnist": partial(_read_idx, "FashionMNIST"),
    "cifar10": read_cifar10,
    "imagenet": read_imagenet,
    "open_images": read_open_images,
    "coco": read_coco,
    "ade20k": read_ade20k,
    "lm1b": partial(_read_text, _LM1B_FOLDERS, _LM1B_FILES),
    "common_crawl": partial(
        _read_text, ("en", "c4/en"), ("c4-train.*.json*", "c4-validation.*.json*")
    ),
}
