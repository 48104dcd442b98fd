"""Keep the collectives of a script's ``async_save`` in order with those of its steps."""

from __future__ import annotations

from typing import Any

from shoal._support.patches import Patch, Undo
from shoal._support.torch_internals import find_background_saver

ASYNC_SAVE = Patch(
    "The thread of `torch.distributed.checkpoint.async_save`",
    active="under `--replica-size`, from `shoal.init_process_group()` to `destroy_process_group()`",
    purpose="The call waits for it, because its collectives use the same connections as the next step.",
)


def make_async_save_wait() -> Undo:
    saver = find_background_saver()
    start = saver.execute_save

    def save(*args: Any, **kwargs: Any) -> Any:
        future = start(*args, **kwargs)
        future.result()
        return future

    return ASYNC_SAVE.set(saver, "execute_save", save)
