"""Narrow versions of the recipes' models, with data that is small enough for a CPU."""

from __future__ import annotations

from functools import cache, partial
from itertools import pairwise
from pydoc_data.topics import topics
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from shoal.data import image_task
from shoal.papers.recipes.libraries import require
from shoal.papers.recipes.models import MODELS, resnet8
from shoal.papers.recipes.tasks import TASKS
from shoal.study.workloads.workload import Split, Workload, cross_entropy

CLASSES, TOKENS = 10, 128
VALIDATION_SAMPLES, TEST_SCENES = 1000, 500


@cache
def load_images() -> dict[str, Split]:
    """Load Fashion-MNIST's splits, or raise ``DataMissing``."""
    task = image_task("fashion-mnist")
    x, y = (column[:VALIDATION_SAMPLES] for column in task.validation)
    return {"train": task.train, "val": (x, y), "test": task.test}


@cache
def build_workload(model: str, width: int, side: int) -> Workload:
    """Build a workload. ``side`` is the size of images in pixels, or the length of sequences."""
    if model in ("lstm", "transformer"):
        return _language_modeling(model, width, side)
    if model in ("ssd", "fcn"):
        return _scenes(model, width, side)
    options = {"dropout": 0.0} if "cnn" in model else {}
    factory = partial(resnet8, batch_norm=True) if model == "resnet8_bn" else MODELS[model]
    channels = 1 if model == "simple_cnn" else 3
    splits: dict[str, Any] = {
        name: (nn.functional.adaptive_avg_pool2d(x, side).expand(-1, channels, -1, -1), y)
        for name, (x, y) in load_images().items()
    }
    build = partial(factory, CLASSES, width, **options)
    return Workload(name=model, model=build, loss=cross_entropy, **splits)


def build_simple_cnn(width: int, dropout: float) -> Workload:
    """Build Simple CNN on Fashion-MNIST, with the whole validation split."""

    def build() -> nn.Module:
        model: Any = pool_before_relu(MODELS["simple_cnn"](CLASSES, width, dropout))
        return model.to(memory_format=torch.channels_last)

    task = image_task("fashion-mnist")
    splits: dict[str, Any] = {"train": task.train, "val": task.validation, "test": task.test}
    return Workload(name="simple_cnn", model=build, loss=cross_entropy, **splits)


def pool_before_relu(model: nn.Module) -> nn.Module:
    """Swap each ReLU with the max pooling after it. That saves time, and changes no result."""
    if isinstance(model, nn.Sequential):
        for index, (first, second) in enumerate(pairwise(list(model))):
            if isinstance(first, nn.ReLU) and isinstance(second, nn.MaxPool2d):
                model[index] = second
                model[index + 1] = first
    return model


def _language_modeling(model: str, width: int, length: int) -> Workload:
    """Predict the characters of the language reference that ships with Python."""
    # Topics repeat paragraphs, which would leak into the validation split.
    paragraphs = dict.fromkeys(part for key in sorted(topics) for part in topics[key].split("\n\n"))
    text = " ".join(" ".join(paragraphs).split()).encode("ascii", "ignore")
    rows = torch.tensor(list(text)).unfold(0, length + 1, length)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    val, train = ((part[:, :-1], part[:, 1:]) for part in rows.tensor_split([256]))
    options = {"heads": 2} if model == "transformer" else {}
    build = partial(MODELS[model], TOKENS, width, layers=1, **options)
    return Workload(name=model, model=build, loss=_sequence_loss, train=train, val=val)


def _sequence_loss(output: Tensor, target: Tensor) -> Tensor:
    return cross_entropy(output.flatten(0, 1), target.flatten()).view_as(target).mean(1)


def compose_scenes(items: Split, side: int) -> tuple[Tensor, Tensor, list[dict[str, Tensor]]]:
    """Place each pair of images at random in the left and right halves of a square.

    Returns the scenes, their masks, and their boxes and labels. Class 0 is the background.
    """
    x, y = items
    count, half, random = len(x) // 2, side // 2, np.random.default_rng(0)
    x = (x - x.min()) / (x.max() - x.min())
    sizes = range(3 * half // 4, half + 1)
    resized = {size: nn.functional.adaptive_avg_pool2d(x, size)[:, 0].numpy() for size in sizes}
    scenes = np.zeros((count, side, side), np.float32)
    masks, boxes = np.zeros_like(scenes, np.int64), np.zeros((count, 2, 4), np.float32)
    labels = y[: 2 * count].view(count, 2) + 1
    for item, size in enumerate(random.choice(sizes, 2 * count).tolist()):
        scene, slot = divmod(item, 2)
        top, left = random.integers(side - size + 1), slot * half + random.integers(half - size + 1)
        region = np.s_[scene, top : top + size, left : left + size]
        scenes[region] = resized[size][item]
        masks[region] = (scenes[region] > 0.1) * int(labels[scene, slot])
        boxes[scene, slot] = left, top, left + size, top + size
    targets = [{"boxes": torch.from_numpy(boxes[i]), "labels": labels[i]} for i in range(count)]
    return torch.from_numpy(scenes)[:, None].expand(-1, 3, -1, -1), torch.from_numpy(masks), targets


def _scenes(model: str, width: int, side: int) -> Workload:
    splits: dict[str, Any] = {}
    for name, (x, y) in load_images().items():
        items = slice(None if name == "train" else 2 * TEST_SCENES)
        scenes, masks, targets = compose_scenes((x[items], y[items]), side)
        splits[name] = (scenes, masks) if model == "fcn" else [*zip(scenes, targets, strict=True)]
    loss, describe_task = TASKS["ade20k" if model == "fcn" else "coco"]
    build = partial(_fcn, width) if model == "fcn" else partial(_ssd, width, side)
    return Workload(name=model, model=build, loss=loss, **splits, **describe_task(CLASSES + 1))


def _backbone(width: int) -> nn.Sequential:
    """ResNet-8 without its pooling and classifier."""
    return nn.Sequential(*list(resnet8(CLASSES, width, batch_norm=True).children())[:-3])


def _ssd(width: int, side: int) -> nn.Module:
    library = require("torchvision.models.detection.ssd")
    anchors = library.DefaultBoxGenerator([[]], scales=[0.4, 0.6])
    return library.SSD(_backbone(width), anchors, (side, side), CLASSES + 1, detections_per_img=10)


def _fcn(width: int) -> nn.Module:
    library = require("torchvision.models.segmentation.fcn")
    backbone = library.IntermediateLayerGetter(_backbone(width), {"3": "aux", "4": "out"})
    return library.FCN(backbone, *(nn.Conv2d(k * width, CLASSES + 1, 1) for k in (4, 2)))
