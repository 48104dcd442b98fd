"""Let PyPI's torchvision import beside a CPU build of torch.

Its CUDA extension does not load there, and the import then fails on two missing operator schemas.
conftest.py puts this directory on PYTHONPATH, so subprocesses inherit the fix. torch is imported only
by processes that import torchvision.
"""

import sys


class TorchvisionSchemaHook:
    def find_spec(self, name, path=None, target=None):
        if name != "torchvision._meta_registrations":
            return
        import torch

        for operator in ("nms", "qnms"):
            if not hasattr(torch.ops.torchvision, operator):
                schema = "(Tensor dets, Tensor scores, float iou_threshold) -> Tensor"
                torch.library.define(f"torchvision::{operator}", schema)


sys.meta_path.insert(0, TorchvisionSchemaHook())
