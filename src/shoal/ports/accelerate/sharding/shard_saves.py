"""Refuse to write one worker's shard as if it were the model, in a script that never asked for FSDP.

The save cannot gather the rest. Usually only rank 0 makes it, and the other workers have moved on.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

import safetensors.torch
from torch import nn

from shoal._support.dtensors import is_sharded
from shoal._support.file_events import add_save_check
from shoal._support.patches import Patch
from shoal._support.trees import walk
from shoal.errors import UsageError

_WRITERS = Patch(
    "`torch.save`, the pickling of a `DTensor`, safetensors' `storage_ptr` and transformers' "
    "`save_pretrained`",
    active="Once the Accelerate port has sharded a model",
    purpose="They refuse to write a shard, and name the call that writes the whole model.",
)
DURING_TRAINING = "The model is sharded until training ends."
# These pickle a tensor in order to copy or hash it.
_COPYING_MODULES = ("copy.", "torch._", "torch.distributed.", "shoal.")


class ShardSaves:
    """The check of this process's writers.

    Attributes:
        reason: the sentence that says why tensors are sharded now.
    """

    def __init__(self) -> None:
        self.reason = DURING_TRAINING
        self._call = ""

    def refuse(self, call: str) -> None:
        """Check the saves from now on. ``call`` is the framework's way to write a sharded model."""
        from torch.distributed.tensor import DTensor

        if not self._call:
            # Pickling alone would fail only after the earlier file has been emptied.
            _WRITERS.track(add_save_check(self._check))
            self._wrap(DTensor, "__reduce_ex__", _select_pickled)
            self._wrap(safetensors.torch, "storage_ptr", lambda tensor: tensor)
            if (models := sys.modules.get("transformers.modeling_utils")) is not None:
                self._wrap(models.PreTrainedModel, "save_pretrained", _select_pretrained)
        self._call = call
        self.reason = DURING_TRAINING

    def _check(self, saved: Any) -> None:
        if has_shards(saved):
            raise UsageError(
                "Cannot save these tensors, because under --replica-size this worker holds only a "
                f"part of each. {self.reason} On all workers, call {self._call} instead."
            )

    def _wrap(self, owner: Any, name: str, select: Callable[..., Any]) -> None:
        write = getattr(owner, name)

        @functools.wraps(write)
        def checked(*args: Any, **kwargs: Any) -> Any:
            self._check(select(*args, **kwargs))
            return write(*args, **kwargs)

        _WRITERS.set(owner, name, checked)


def has_shards(tree: Any) -> bool:
    """Whether other workers hold a part of any tensor or module in a tree."""
    for _, leaf in walk(tree):
        tensors: list[Any] = [*leaf.parameters()] if isinstance(leaf, nn.Module) else [leaf]
        for tensor in tensors:
            if (
                is_sharded(tensor)
                and tensor.placements[-1].is_shard()
                and tensor.device_mesh.size() > 1
            ):
                return True
    return False


def _select_pickled(tensor: Any, _protocol: int) -> Any:
    caller = sys._getframe(2).f_globals.get("__name__")
    return None if f"{caller}.".startswith(_COPYING_MODULES) else tensor


def _select_pretrained(
    model: nn.Module,
    _directory: Any = None,
    _is_main: Any = True,
    state_dict: Any = None,
    *_: Any,
    **options: Any,
) -> Any:
    if options.get("distributed_checkpoint"):
        return None
    return model if state_dict is None else state_dict


shard_saves = ShardSaves()
