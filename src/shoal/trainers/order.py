"""Give the rest of a converted training the order of samples that it began with."""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import torch
from torch.utils.data import DistributedSampler

from shoal._support.generators import GLOBAL_GENERATORS, write_generator
from shoal._support.patches import Patch
from shoal.data.order import Order
from shoal.distributed.control.overrides import RunOverrides
from shoal.migrate import trainers as migrate
from shoal.migrate.trainers import ConvertedState, StoredOrder

_SAMPLERS = Patch(
    "`__iter__` of torch's `DistributedSampler` and Accelerate's `SeedableRandomSampler`, and within the "
    "former `torch.randperm`",
    active="In a training whose checkpoint has another order than the framework's",
    purpose="The rest of the training has the order that it began with.",
)


def find_order(state: ConvertedState, samples: int, *, is_shuffled: bool) -> StoredOrder | None:
    """Return None if the framework's own order is the run's.

    Args:
        is_shuffled: Whether the script's own loader shuffles.
    """
    run_seed = RunOverrides.from_environment().seed
    return migrate.find_order(state, samples, is_shuffled=is_shuffled, run_seed=run_seed)


def keep_order(stack: ExitStack, order: StoredOrder | None) -> None:
    """Until ``stack`` closes, the frameworks' samplers shuffle in that order."""
    if order is None:
        return
    divide = DistributedSampler.__iter__

    @functools.wraps(divide)
    def divide_stored(sampler: Any) -> Iterator[int]:
        if not sampler.shuffle or len(sampler.dataset) != order["samples"]:
            return divide(sampler)
        indices = torch.tensor(_list_indices(order, sampler.epoch), device="cpu")
        undo = _SAMPLERS.set(torch, "randperm", lambda *_args, **_kwargs: indices)
        try:
            return divide(sampler)
        finally:
            undo()

    stack.callback(_SAMPLERS.set(DistributedSampler, "__iter__", divide_stored))
    if (module := sys.modules.get("accelerate.data_loader")) is None:
        return
    shuffle = module.SeedableRandomSampler.__iter__

    @functools.wraps(shuffle)
    def shuffle_as_stored(sampler: Any) -> Iterator[int]:
        if sampler.replacement or len(sampler) != order["samples"]:
            yield from shuffle(sampler)
            return
        yield from _list_indices(order, sampler.epoch)
        sampler.set_epoch(sampler.epoch + 1)

    stack.callback(_SAMPLERS.set(module.SeedableRandomSampler, "__iter__", shuffle_as_stored))


def _list_indices(order: StoredOrder, epoch: int) -> list[int]:
    seed, samples = order["seed"], order["samples"]
    if order["kind"] == "shoal":
        return Order(n=samples, seed=seed, epoch=epoch).take(0, samples).tolist()
    if order["kind"] == "torch":
        generator = torch.Generator().manual_seed(seed + epoch)
        return torch.randperm(samples, generator=generator, device="cpu").tolist()
    return list(range(samples))


def load_epoch_generators(state: ConvertedState, rank: int) -> bool:
    """Give this process the global generators with which its rank's sampler has begun the stored epoch.

    Return False if the run has none.
    """
    if not (rows := state.epoch_generators):
        return False
    for generator, text in zip(GLOBAL_GENERATORS, rows[min(rank, len(rows) - 1)], strict=True):
        write_generator(generator, text)
    return True


def describe_lost_order(state: ConvertedState, sampler: object) -> str:
    """Return the warning for a sampler whose random draws no stored state repeats."""
    return (
        f"The run has not stored the random generators of its {type(sampler).__name__}. If that draws "
        f"from a global one, the rest of epoch {state.position.epoch} repeats some samples and "
        "misses others."
    )
