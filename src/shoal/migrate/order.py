"""Give the rest of a released training the order of samples that it began with.

Under ``--adapt`` that is the framework's, unless the run has ``--seed``. Up to 0.6 it was shoal's own
permutation, and so it was later for an adapter in the script with a seed or a sync rule.
"""

from __future__ import annotations

import base64
import functools
import json
import sys
import zlib
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, TypedDict

import torch
from torch.utils.data import DistributedSampler

from shoal._support.generators import GLOBAL_GENERATORS, write_generator
from shoal._support.patches import Patch
from shoal.data.order import Order
from shoal.distributed.control.overrides import RunOverrides
from shoal.migrate.checkpoints import ReleasedTraining

_SAMPLERS = Patch(
    "`__iter__` of torch's `DistributedSampler` and Accelerate's `SeedableRandomSampler`, and within the "
    "former `torch.randperm`",
    active="In a training that shoal 0.8 or earlier has begun in another order than the framework's",
    purpose="The rest of the training has the order that it began with.",
)


class StoredOrder(TypedDict):
    """``kind`` is ``shoal``, ``torch`` or ``sequential``. It applies to a data set of that many ``samples``."""

    kind: str
    seed: int
    samples: int


def find_order(
    released: ReleasedTraining, samples: int, *, is_shuffled: bool
) -> StoredOrder | None:
    """Return None if the framework's own order is the run's.

    Args:
        is_shuffled: Whether the script's own loader shuffles.
    """
    if (order := released.adapter.get("order")) is None:
        seed = released.state["progress"]["seed"]
        return StoredOrder(
            kind="shoal" if is_shuffled else "sequential", seed=seed, samples=samples
        )
    if RunOverrides.from_environment().seed == order["seed"]:
        return StoredOrder(kind="torch", seed=order["seed"], samples=samples)
    return None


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


def load_epoch_generators(released: ReleasedTraining, rank: int) -> bool:
    """Give this process the global generators with which its rank's sampler has begun the stored epoch.

    Return False if the run has none, as up to 0.7.
    """
    stored = released.adapter.get("rank_generators")
    rows = stored and stored["epochs"].get(str(released.position.epoch))
    if not (stored and rows):
        return False
    texts = json.loads(zlib.decompress(base64.b64decode(stored["states"])))
    for generator, number in zip(GLOBAL_GENERATORS, rows[min(rank, len(rows) - 1)], strict=True):
        write_generator(generator, texts[number])
    return True


def describe_lost_order(released: ReleasedTraining, sampler: object) -> str:
    """Return the warning for a sampler whose random draws no stored state repeats."""
    return (
        f"The run has not stored the random generators of its {type(sampler).__name__}. If that draws "
        f"from a global one, the rest of epoch {released.position.epoch} repeats some samples and "
        "misses others."
    )
