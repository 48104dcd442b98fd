"""The sizes and batches of a prepared loader."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from shoal._support.patches import Patch

_BATCH_SIZE = Patch(
    "The `batch_size` of an `Accelerator`'s training loader",
    active="In a study's trial, and with `--advice`",
    purpose="The batch size has to divide the global batch that the launcher imposes.",
)


def count_batches(loader: Any) -> float:
    """Return the loader's length, or infinity if it has none."""
    with suppress(TypeError, NotImplementedError):
        return len(loader)
    return math.inf


def fit_batch_size(loader: Any, global_batch: int) -> None:
    """Lower a loader's batch size to a divisor of the global batch that the launcher imposes."""
    if type(sampler := getattr(loader, "batch_sampler", None)) is BatchSampler:
        size = next(n for n in range(sampler.batch_size, 0, -1) if global_batch % n == 0)
        _BATCH_SIZE.set(sampler, "batch_size", size)
        if loader.batch_size is not None:  # DataLoader refuses an assignment.
            _BATCH_SIZE.track(partial(vars(loader).update, batch_size=loader.batch_size))
            vars(loader)["batch_size"] = size


def read_batch_size(loader: DataLoader[Any]) -> int:
    """Return the usual size of a batch, which is 1 where each item is a batch."""
    if loader.batch_sampler is None:
        return 1
    if size := getattr(loader.batch_sampler, "batch_size", None):
        return size
    return max(1, math.ceil(count_batches(loader.dataset) / max(1, count_batches(loader))))


def has_indexed_batches(loader: Any) -> bool:
    """Whether a loader's batches can be read singly, without code that a subclass has added."""
    is_plain = type(loader).__module__.startswith(("torch.", "torchdata.", "accelerate."))
    return (
        is_plain
        and isinstance(loader, DataLoader)
        and not isinstance(loader.dataset, IterableDataset)
        and loader.batch_sampler is not None
    )


def select_batches(loader: DataLoader[Any], batches: Sequence[list[int]]) -> DataLoader[Any]:
    """Return a loader with the same settings, for the given lists of sample indices."""
    return DataLoader(
        loader.dataset,
        batch_sampler=batches,
        collate_fn=loader.collate_fn,
        num_workers=loader.num_workers,
        pin_memory=loader.pin_memory,
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
        prefetch_factor=loader.prefetch_factor,
        timeout=loader.timeout,
    )
