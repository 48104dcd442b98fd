"""Import the optional libraries that built-in recipes use."""

from __future__ import annotations

import importlib
import importlib.util
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from shoal.errors import UsageError


def require(module: str) -> Any:
    """Import a module, or raise a ``UsageError`` that says how to install it."""
    try:
        _import_torchvision()  # timm and torchmetrics import it too.
        return importlib.import_module(module)
    except ModuleNotFoundError as error:
        raise UsageError(
            f"This recipe needs {error.name}. Run `pip install 'shoal[recipes]'`."
        ) from error


@cache
def _import_torchvision() -> None:
    """Supply NMS if torchvision's extension cannot load, as with a CUDA wheel beside CPU torch."""
    spec = importlib.util.find_spec("torchvision")
    if spec is None or spec.origin is None:
        return
    try:
        for library in Path(spec.origin).parent.glob("_C*.so"):
            torch.ops.load_library(str(library))
    except OSError:
        for name in ("nms", "qnms"):
            if not hasattr(torch.ops.torchvision, name):
                schema = "(Tensor dets, Tensor scores, float iou_threshold) -> Tensor"
                torch.library.define(f"torchvision::{name}", schema)
        vars(importlib.import_module("torchvision.ops.boxes"))["nms"] = suppress_overlaps


def suppress_overlaps(boxes: Tensor, scores: Tensor, iou_threshold: float) -> Tensor:
    """Return the indices that greedy non-maximum suppression keeps, best first."""
    order = scores.argsort(descending=True, stable=True)
    iou = require("torchvision.ops").box_iou(boxes[order], boxes[order])
    suppressed = np.zeros(len(order), dtype=bool)
    for index, overlaps in enumerate((iou > iou_threshold).triu(1).cpu().numpy()):
        if not suppressed[index]:
            suppressed |= overlaps
    return order[torch.from_numpy(~suppressed)]
