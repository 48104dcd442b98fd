"""Keep a training's steps those of its first size: the same samples, the same rates and the same number."""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from typing import Any

from accelerate.data_loader import (
    BatchSamplerShard,
    DataLoaderDispatcher,
    DataLoaderShard,
    IterableDatasetShard,
)
from torch.distributed.tensor import DTensor
from torch.utils.data import IterableDataset

from shoal._support.created_files import digest_arguments

# A script may compute these from its world size.
_PLANNED_ARGUMENTS = (
    *("per_device_train_batch_size", "gradient_accumulation_steps", "num_train_epochs"),
    *("max_steps", "learning_rate", "warmup_steps", "lr_scheduler_kwargs"),
    *("logging_steps", "eval_steps", "save_steps"),
)


@dataclass(kw_only=True)
class Plan:
    """What a training's first start has fixed. Every checkpoint holds it.

    Attributes:
        size: The world size whose steps the training takes.
        command: A digest of the command that gave the ``arguments``.
        steps: Those of an epoch and of the whole training, once they are known.
        checkpoint, state: The script's own ``resume_from_checkpoint``, and its ``trainer_state.json``.
        size_reason: Why the training cannot change its size, if it cannot.
        said: The owners of which a warning has said that they do not travel.
    """

    size: int
    command: str
    arguments: dict[str, Any]
    steps: tuple[int, int] | None = None
    checkpoint: str | None = None
    state: str | None = None
    size_reason: str = ""
    said: tuple[str, ...] = field(default_factory=tuple[str, ...])

    @property
    def batches(self) -> int:
        """Those of one step, on all ranks together."""
        return self.size * self.arguments["gradient_accumulation_steps"]


def make_plan(args: Any, first_size: int, size: int, stored: dict[str, Any] | None) -> Plan:
    """Return the stored plan, with what the user has changed since."""
    arguments = {name: getattr(args, name) for name in _PLANNED_ARGUMENTS if hasattr(args, name)}
    command = digest_arguments(sys.argv)
    if stored is None:
        return Plan(size=first_size, command=command, arguments=arguments)
    plan = Plan(**stored)
    if size != plan.size:  # The position in the data counts the first batches.
        arguments |= {name: plan.arguments[name] for name in _PLANNED_ARGUMENTS[:2]}
    if size == plan.size or command != plan.command:
        plan.command, plan.arguments, plan.steps = command, arguments, None
    return plan


def is_sharded(trainer: Any) -> bool:
    """Return whether no single rank has the whole state."""
    has_shards = any(isinstance(weight, DTensor) for weight in trainer.model.parameters())
    return has_shards or trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled


def explain_fixed_size(trainer: Any, *, has_replicas: bool) -> str:
    """Return why another accumulation cannot stand in for another size, or an empty string."""
    if is_sharded(trainer) and not has_replicas:
        return "The trainer divides its state among its ranks."
    if trainer.get_total_train_batch_size(trainer.args) != _count_samples(trainer):
        return "Several of the trainer's ranks share each batch."
    if trainer.accelerator.split_batches:
        return "The trainer splits each batch among its ranks."
    if hasattr(trainer, "_buffered_inputs"):
        return "The trainer keeps each rank's batches between steps."
    return ""


def _count_samples(trainer: Any) -> int:
    args = trainer.args
    return trainer._train_batch_size * args.gradient_accumulation_steps * args.world_size


def explain_own_shares(loader: Any, size: int) -> str:
    """Return why Accelerate does not decide which samples a rank gets, or an empty string."""
    if isinstance(loader, DataLoaderDispatcher):
        return ""
    if not isinstance(loader, DataLoaderShard):
        return "The trainer's own loader divides the data among the ranks."
    dataset = loader.dataset
    is_own_stream = isinstance(dataset, IterableDataset) and not isinstance(
        dataset, IterableDatasetShard
    )
    if is_own_stream and size > 1:  # as by its files
        return "The stream of the trainer's data divides itself among the ranks."
    return ""


def keep_first_batches(loader: Any, plan: Plan, size: int, rank: int, *, is_even: bool) -> None:
    """Let a loader that Accelerate has divided among ``size`` ranks give the steps of the first size."""
    if not isinstance(loader, DataLoaderShard) or isinstance(loader.dataset, IterableDataset):
        return
    own = loader.batch_sampler
    if size > 1 and not (type(own) is BatchSamplerShard and own.num_processes == size):
        return
    whole = own.batch_sampler if size > 1 else own
    # A DataLoader refuses the assignment.
    vars(loader.base_dataloader)["batch_sampler"] = FirstSizeBatches(
        whole, plan.size, plan.batches, size, rank, is_even=is_even
    )


class FirstSizeBatches(BatchSamplerShard):
    """One rank's share of the batches that ``first_size`` ranks would get, in steps of ``step_batches``.

    Accelerate would pad or drop an epoch's end for the present size. A last step that the present ranks
    cannot share equally is cut into more batches.
    """

    def __init__(
        self,
        batch_sampler: Any,
        first_size: int,
        step_batches: int,
        size: int,
        rank: int,
        *,
        is_even: bool = True,
    ) -> None:
        super().__init__(batch_sampler, size, rank, even_batches=is_even)
        self._first_size = first_size
        self._step_batches = step_batches

    def set_epoch(self, epoch: int) -> None:
        """At a size of 1, Accelerate calls the batch sampler's directly."""
        if set_epoch := getattr(self.batch_sampler, "set_epoch", None):
            set_epoch(epoch)

    def _create_shard(self, rank: int) -> BatchSamplerShard:
        size, is_even = self._first_size, self.even_batches
        return BatchSamplerShard(self.batch_sampler, size, rank, even_batches=is_even)

    def __len__(self) -> int:
        return math.ceil(len(self._create_shard(0)) * self._first_size / self.num_processes)

    def __iter__(self) -> Generator[list[Any]]:
        size = self.num_processes
        for step in itertools.batched(self._list_first_batches(), self._step_batches):
            batches = _cut(step, len(step) + -len(step) % size) if len(step) % size else step
            yield from batches[self.process_index :: size]

    def _list_first_batches(self) -> Iterator[list[Any]]:
        if self._first_size == 1:
            return iter(self.batch_sampler)
        shards: list[Any] = [self._create_shard(rank) for rank in range(self._first_size)]
        for shard, order in zip(
            shards, itertools.tee(self.batch_sampler, len(shards)), strict=True
        ):
            shard.batch_sampler = map(list, order)  # A shard pads its last batch in place.
        return itertools.chain.from_iterable(zip(*map(iter, shards), strict=False))


def _cut(batches: tuple[list[Any], ...], count: int) -> list[list[Any]]:
    """Divide the samples into ``count`` batches. If they are too few, each is there equally often."""
    samples = [sample for batch in batches for sample in batch]
    samples *= math.ceil(count / len(samples))
    ends = [len(samples) * number // count for number in range(count + 1)]
    return [samples[start:end] for start, end in itertools.pairwise(ends)]
