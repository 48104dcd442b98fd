"""Divide a prepared loader between the workers, for a loop that calls ``gather_for_metrics``."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

import torch
from accelerate.utils import send_to_device
from torch.utils.data import SequentialSampler

from shoal.errors import ShoalError
from shoal.fleet.fleet import Fleet
from shoal.ports.accelerate.loaders import has_indexed_batches, select_batches
from shoal.ports.accelerate.workers import Workers


class EvaluationRounds:
    """In each round every worker gets the next batch. In the last, some may repeat one, as under DDP.

    Iterating does not communicate, because a script may evaluate on its main process only. The script's
    own gathers show which batches have arrived. The others go into later rounds.

    Attributes:
        is_split: False if this worker has to evaluate the whole loader.
    """

    def __init__(
        self, workers: Workers, fleet: Fleet, loader: Any, device: torch.device | None, seed: int
    ) -> None:
        """``seed`` gives a shuffled loader the same order on all workers."""
        self._workers = workers
        self._fleet = fleet
        self._loader = loader
        self._device = device
        self._seed = seed
        self._sampler: Any = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
        self.is_split = (
            workers.can_gather
            and has_indexed_batches(loader)
            and (
                isinstance(self._sampler, SequentialSampler) or hasattr(self._sampler, "generator")
            )
        )
        self._place = fleet.rank
        self._size = fleet.workers
        self._index: int | None = None
        self._arrived: list[int | None] | None = None
        self._scored: set[int | None] = set()

    def __iter__(self) -> Iterator[Any]:
        batch_sampler = copy.copy(self._loader.batch_sampler)
        if hasattr(self._sampler, "generator"):
            batch_sampler.sampler = copy.copy(self._sampler)
            batch_sampler.sampler.generator = torch.Generator().manual_seed(self._seed)
        batches = list(batch_sampler)
        missing = list(range(len(batches)))
        while missing:
            place, size = self._place, self._size
            rounds = [missing[i : i + size] for i in range(0, len(missing), size)]
            own = [batches[indices[place % len(indices)]] for indices in rounds]
            for indices, batch in zip(rounds, select_batches(self._loader, own), strict=True):
                self._index = indices[place] if place < len(indices) else None
                self._arrived = None
                self._scored = set()
                yield batch if self._device is None else send_to_device(batch, self._device)
                arrived = indices if self._arrived is None else self._arrived
                missing = [i for i in missing[:size] if i not in arrived] + missing[size:]
                if (place, size) != (self._place, self._size):
                    break

    def follow_fleet(self) -> None:
        """Divide the remaining batches between the current workers."""
        self._place = self._fleet.rank
        self._size = self._fleet.workers

    def gather(self, value: Any, *, drop_repeats: bool) -> list[Any]:
        """Return the values of this round's batches, in their order."""
        parts = self._workers.gather((self._workers.name, self._index, value))
        names, indices, values = map(list, zip(*parts, strict=True))
        if drop_repeats and not self._scored <= {*indices, None}:
            raise ShoalError(
                "A worker was lost between two gathers of one evaluation batch, so their results would "
                "not match. To survive that, gather everything in one call: "
                "accelerator.gather_for_metrics((predictions, labels))."
            )
        if drop_repeats or not self._scored:
            self._arrived = indices
        if drop_repeats:
            self._scored = set(indices)
        self._place = names.index(self._workers.name)
        self._size = len(names)
        return [
            v for i, v in zip(indices, values, strict=True) if i is not None or not drop_repeats
        ]
