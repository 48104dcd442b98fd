"""Give ``TrainingArguments`` the worker's own GPU. A worker imports this before the adapter."""

from __future__ import annotations

import os
import sys
from functools import cached_property
from typing import Any

from shoal._support.patches import Patch

_DEVICE = Patch(
    "`transformers.TrainingArguments._setup_devices`, and during it `torch.cuda.set_device`",
    active="Under `shoal run`",
    purpose="Without a process group, a `Trainer` would put every worker's model on GPU 0.",
)


def use_own_gpu(training_args: Any) -> None:
    """Patch the module ``transformers.training_args``. The adapter refuses a version that differs."""
    kind = training_args.TrainingArguments
    original = vars(kind).get("_setup_devices")
    if not isinstance(original, cached_property) or original.func.__module__ == __name__:
        return

    def _setup_devices(args: Any) -> Any:
        torch = sys.modules["torch"]
        own = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        set_device = torch.cuda.set_device
        # Even selecting GPU 0 takes memory on it.
        undo = _DEVICE.set(torch.cuda, "set_device", lambda _: set_device(own))
        try:
            device = original.func(args)
        finally:
            undo()
        if device.type != "cuda":
            return device
        args._n_gpu = 1
        return own

    replacement = cached_property(_setup_devices)
    replacement.__set_name__(kind, "_setup_devices")
    _DEVICE.set(kind, "_setup_devices", replacement)
