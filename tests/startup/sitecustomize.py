"""Let PyPI's torchvision import beside a CPU build of torch.

Its CUDA extension does not load there, and the import then fails on two missing operator schemas.
conftest.py puts this directory on PYTHONPATH, so subprocesses inherit the fix. torch is imported only
by processes that import torchvision.

With ``SIMULATED_GPUS=N``, this also gives every process that imports torch N simulated GPUs.
"""

import importlib
import os
import sys


def nms(boxes, scores, iou_threshold):
    import numpy as np
    from torchvision.ops import box_iou

    order = scores.argsort(descending=True, stable=True)
    overlaps = (box_iou(boxes[order], boxes[order]) > iou_threshold).triu(1).numpy()
    suppressed = np.zeros(len(order), dtype=bool)
    for index, row in enumerate(overlaps):
        if not suppressed[index]:
            suppressed |= row
    return order[~suppressed]


class TorchvisionSchemaHook:
    def find_spec(self, name, path=None, target=None):
        if name != "torchvision._meta_registrations":
            return
        import torch

        if not hasattr(torch.ops.torchvision, "nms"):
            importlib.import_module("torchvision.extension")._assert_has_ops = lambda: None
        for operator in ("nms", "qnms"):
            if not hasattr(torch.ops.torchvision, operator):
                schema = "(Tensor dets, Tensor scores, float iou_threshold) -> Tensor"
                torch.library.define(f"torchvision::{operator}", schema)
                torch.library.impl(f"torchvision::{operator}", "cpu", nms)


sys.meta_path.insert(0, TorchvisionSchemaHook())

if gpus := int(os.environ.get("SIMULATED_GPUS", "0")):
    from shoal.launcher.worker.worker_main import after_import

    sys.path.append(os.path.dirname(os.path.dirname(os.path.dirname(__file__))))
    after_import("torch", lambda _: importlib.import_module("tests.gpu.simulation").install(gpus))
