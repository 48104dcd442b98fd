"""Let trackers and ``training_args.bin`` record the script's own settings while it trains at another size."""

from __future__ import annotations

import copy
import functools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from transformers import TrainingArguments

from shoal._support.patches import Patch
from shoal.frameworks.attributes import patching
from shoal.frameworks.hugging_face.secrets import save_without_secrets

_ACCUMULATION = "gradient_accumulation_steps"
_SAVE = Patch(
    "`torch.save`",
    active="Under `--adapt transformers`, once a training has begun at another size than its first",
    purpose="`training_args.bin` has the first size and its accumulation.",
)


@contextmanager
def accumulating(args: Any, steps: int) -> Iterator[None]:
    """Set the accumulation for the loop, but not for ``to_dict``."""
    to_dict, own = args.to_dict, {_ACCUMULATION: args.gradient_accumulation_steps}
    with patching(args, **{_ACCUMULATION: steps}, to_dict=lambda: to_dict() | own):
        yield


@functools.cache
def save_first_size(first_size: int) -> None:
    """It lasts for the process, since a script saves its model after its training."""
    # Its wrapper saves a copy, so it has to be the inner one.
    save_without_secrets()
    save = torch.save

    @functools.wraps(save)
    def save_as_at_first(obj: Any, *args: Any, **kwargs: Any) -> None:
        if isinstance(obj, TrainingArguments):
            steps = obj.to_dict()[_ACCUMULATION]
            obj = copy.copy(obj)
            obj.gradient_accumulation_steps = steps
            if obj.distributed_state is not None:
                obj.distributed_state = copy.copy(obj.distributed_state)
                obj.distributed_state.num_processes = first_size
        save(obj, *args, **kwargs)

    save_as_at_first.__module__ = "torch"  # Pickle looks for it there.
    _SAVE.set(torch, "save", save_as_at_first)
