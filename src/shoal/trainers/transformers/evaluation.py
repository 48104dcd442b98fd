"""Give an evaluation at another size the loss of the first size, so that scores stay comparable.

``Trainer`` divides a batch's loss by the labels of the batches that all ranks evaluate at that time, and
Accelerate pads the last batch only for several ranks. Either can move the loss by more than an epoch does.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from typing import Any

import torch
from accelerate.data_loader import BatchSamplerShard
from accelerate.utils import gather_object
from torch.utils.data import DataLoader
from transformers import Trainer

from shoal._support.patches import Patch
from shoal.integrations.shared.attributes import patching
from shoal.trainers.transformers import batches

_LOOP = Patch(
    "`transformers.Trainer.evaluation_loop`",
    active="Under `--adapt transformers`, once a training has begun at another size than its first",
    purpose="The evaluation's loss is that of the first size.",
)


@functools.cache
def keep_first_losses(first_size: int) -> None:
    """It lasts for the process, since a script evaluates once more after its training."""
    loop = Trainer.evaluation_loop

    @functools.wraps(loop)
    def evaluate(trainer: Any, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        whole = batches.find_whole_sampler(dataloader, trainer.args.world_size)
        if whole is None or not trainer.accelerator.even_batches:
            return loop(trainer, dataloader, *args, **kwargs)
        if trainer.args.world_size == 1:
            batches.set_batch_sampler(dataloader, BatchSamplerShard(whole, 1, 0))
        labels = _count_labels(trainer, dataloader, whole, first_size)
        if not labels:
            return loop(trainer, dataloader, *args, **kwargs)
        with patching(trainer, _get_num_items_in_batch=_replay(trainer, labels, first_size)):
            return loop(trainer, dataloader, *args, **kwargs)

    _LOOP.set(Trainer, "evaluation_loop", evaluate)


def _count_labels(trainer: Any, loader: Any, whole: Any, first_size: int) -> list[float]:
    """Return the labels of each of the first size's batches, or nothing if no loss needs them. Collective."""
    args = trainer.args
    uses_labels = trainer.model_accepts_loss_kwargs or trainer.compute_loss_func is not None
    if not (uses_labels and args.average_tokens_across_devices):
        return []
    if first_size == 1:  # The present ranks pad the last batch.
        whole = BatchSamplerShard(whole, 1, 0)
    first = list(batches.list_first_batches(whole, first_size, is_even=True))
    numbers = range(args.process_index, len(first), args.world_size)
    own = DataLoader(
        loader.dataset,
        batch_sampler=[first[number] for number in numbers],
        collate_fn=loader.collate_fn,
        num_workers=loader.num_workers,
        multiprocessing_context=loader.multiprocessing_context,
    )
    with patching(args, average_tokens_across_devices=False):
        counts = [trainer._get_num_items_in_batch([each], torch.device("cpu")) for each in own]
    found = dict(gather_object(list(zip(numbers, counts, strict=True))))
    if any(count is None for count in found.values()):
        return []
    return [float(found[number]) for number in range(len(first))]


def _replay(trainer: Any, labels: list[float], first_size: int) -> Callable[..., torch.Tensor]:
    """Return a function that gives each of this rank's batches the labels of its round at the first size."""
    size = trainer.args.world_size
    rounds = [sum(each) for each in itertools.batched(labels, first_size)]
    numbers = itertools.count(trainer.args.process_index, size)

    def count(_batches: list[Any], device: torch.device) -> torch.Tensor:
        # Later batches only pad the present size's last round. Trainer multiplies the loss by the size.
        total = rounds[min(next(numbers) // first_size, len(rounds) - 1)]
        return torch.tensor(total * size / first_size, device=device)

    return count
