"""Give ``TrainingArguments`` and ``from_pretrained`` the worker's own GPU."""

from __future__ import annotations

import os
import sys
from functools import cached_property, wraps
from typing import Any

from shoal._support import private_names
from shoal._support.patches import Patch
from shoal._support.worker_env import worker_env

_DEVICE = Patch(
    "`transformers.TrainingArguments._setup_devices`, and during it `torch.cuda.set_device`",
    active="Under `shoal run`",
    purpose="Without a process group, a `Trainer` would put every worker's model on GPU 0.",
)
_DEVICE_MAP = Patch(
    "`transformers.PreTrainedModel.from_pretrained`",
    active="Under `shoal run`",
    purpose="A `device_map` that names a GPU by the worker's rank would load the model on another "
    "worker's GPU.",
)


def use_own_gpu(training_args: Any) -> None:
    """Patch the module ``transformers.training_args``. A version that differs stays as it is."""
    kind = training_args.TrainingArguments
    original = vars(kind).get("_setup_devices")
    if not isinstance(original, cached_property) or original.func.__module__ == __name__:
        return

    def _setup_devices(args: Any) -> Any:
        if worker_env.restarts_trainer:  # It has torchrun's variables and process group.
            return original.func(args)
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
        private_names.TRAINING_DEVICES.check()
        args._n_gpu = 1
        return own

    replacement = cached_property(_setup_devices)
    replacement.__set_name__(kind, "_setup_devices")
    _DEVICE.set(kind, "_setup_devices", replacement)


def load_on_own_gpu(modeling_utils: Any) -> None:
    """Patch the module ``transformers.modeling_utils``."""
    kind = modeling_utils.PreTrainedModel
    load = kind.from_pretrained.__func__

    @wraps(load)
    def from_pretrained(cls: type, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("device_map") is not None and not worker_env.restarts_trainer:
            kwargs["device_map"] = correct_device_map(kwargs["device_map"])
        return load(cls, *args, **kwargs)

    _DEVICE_MAP.set(kind, "from_pretrained", classmethod(from_pretrained))


def correct_device_map(device_map: Any) -> Any:
    """Return a map that names this worker's GPU, if ``device_map`` has chosen one by the worker's rank.

    Under torchrun on one machine, the two numbers are equal. Here, additional workers share the last rank,
    and a replacement may get another GPU than its predecessor had.
    """
    from shoal.distributed.control.setup_client import recall_start_rank

    rank = recall_start_rank()
    places = device_map if isinstance(device_map, dict) else {"": device_map}
    if rank is None or {_find_gpu(place) for place in places.values()} - {None} != {rank}:
        return device_map
    own = int(os.environ["LOCAL_RANK"])
    gpus = sys.modules["torch"].cuda.device_count()
    # A script may keep a second model, such as a teacher, on a GPU that has no worker.
    is_spare = int(os.environ["LOCAL_WORLD_SIZE"]) <= rank < gpus
    if rank == own or is_spare:
        return device_map
    return {name: own if _find_gpu(place) == rank else place for name, place in places.items()}


def _find_gpu(place: Any) -> int | None:
    """Return the number of the GPU that an entry of a device map names, if it names one."""
    if isinstance(place, int):
        return place
    kind, _, number = str(place).partition(":")
    return int(number) if kind == "cuda" and number.isdecimal() else None
