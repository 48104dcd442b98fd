"""Tell whether a loader hook has asked for its rank. One that has not makes the same loaders on all ranks."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any

import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from shoal._support.patches import Patch
from shoal.fleet.default_group.backend import ElasticDefaultGroup
from shoal.frameworks.attributes import patching
from shoal.integrations.lightning.package import CombinedLoader
from shoal.integrations.shared.rank_samplers import list_layers

_ENVIRONMENT = Patch(
    "`os.environ.__getitem__`",
    active="Under `--adapt lightning`, while a loader hook runs",
    purpose="A hook that reads `RANK` runs once for each rank.",
)

Readers = list[Any]
"""For each read, the plain ``DistributedSampler`` whose constructor has made it, or else None."""


def _find_plain_sampler() -> Any:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        is_constructor = frame.f_code.co_name == "__init__"
        if is_constructor and type(owner := frame.f_locals.get("self")) is DistributedSampler:
            return owner
        frame = frame.f_back
    return None


@contextmanager
def watching_ranks() -> Iterator[Readers]:
    """Note every read of the rank from ``torch.distributed`` or the environment, by whatever code."""
    readers: Readers = []
    read = type(os.environ).__getitem__

    def note(what: str) -> None:
        if what == "rank":
            readers.append(_find_plain_sampler())

    def read_and_note(environment: Any, name: str) -> Any:
        if name == "RANK":
            note("rank")
        return read(environment, name)

    with ExitStack() as stack:
        stack.callback(_ENVIRONMENT.set(type(os.environ), "__getitem__", read_and_note))
        if isinstance(group := dist.group.WORLD, ElasticDefaultGroup):
            stack.enter_context(patching(group, on_read=note))
        yield readers


def has_read_rank(readers: Iterable[Any], loaders: Any) -> bool:
    """A loader's plain ``DistributedSampler`` does not count, because its rank can be changed afterwards."""
    combined = loaders if isinstance(loaders, CombinedLoader) else CombinedLoader(loaders)
    samplers = {
        id(layer)
        for loader in combined.flattened
        if isinstance(loader, DataLoader)
        for sampler in (loader.sampler, loader.batch_sampler)
        for layer in list_layers(sampler)
    }
    return any(id(reader) not in samplers for reader in readers)
