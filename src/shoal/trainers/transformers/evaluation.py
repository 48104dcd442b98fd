"""Give an evaluation at another size the loss of the first size, so that scores stay comparable.

Three things make it follow the size. Accelerate pads or drops the last batches for the present ranks.
``Trainer`` divides a batch's loss by the labels of all batches that the ranks evaluate at that time. And it
multiplies the loss by the size, even if the model has ignored that number of labels.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterable
from typing import Any

import torch
from accelerate.data_loader import BatchSamplerShard
from accelerate.utils import broadcast_object_list, gather_object
from torch.utils.data import DataLoader
from transformers import Trainer

from shoal._support.patches import Patch
from shoal.frameworks.attributes import patching
from shoal.trainers.generators import read_global_generators, write_global_generators
from shoal.trainers.transformers.batches import Batch, find_whole_sampler, list_first_batches

_METHODS = Patch(
    "`evaluation_loop` and `compute_loss` of `transformers.Trainer`",
    active="Under `--adapt transformers`, once a training has begun at another size than its first",
    purpose="An evaluation's loss is that of the first size.",
)


@functools.cache
def keep_first_losses(first_size: int) -> None:
    """It lasts for the process, since a script evaluates once more after its training."""
    for name, wrapper in (("evaluation_loop", _evaluate), ("compute_loss", _compute_loss)):
        _METHODS.set(Trainer, name, _wrap(getattr(Trainer, name), wrapper, first_size))


def _wrap(method: Callable[..., Any], wrapper: Callable[..., Any], first_size: int) -> Any:
    @functools.wraps(method)
    def call(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        return wrapper(functools.partial(method, trainer), trainer, first_size, *args, **kwargs)

    return call


def _compute_loss(
    compute: Callable[..., Any],
    trainer: Any,
    first_size: int,
    model: Any,
    inputs: Any,
    return_outputs: bool = False,
    num_items_in_batch: Any = None,
) -> Any:
    """Replace the factor of the present size. A model that divides by the labels keeps its loss."""
    reads_labels = trainer.model_accepts_loss_kwargs or trainer.compute_loss_func is not None
    is_multiplied = reads_labels and trainer.args.average_tokens_across_devices
    if model.training or num_items_in_batch is None or not is_multiplied:
        return compute(model, inputs, return_outputs, num_items_in_batch)
    factor = first_size / trainer.args.world_size
    result = compute(model, inputs, return_outputs, num_items_in_batch * factor)
    return (result[0] * factor, *result[1:]) if return_outputs else result * factor


class _ListedBatches(list[Batch]):
    """A batch sampler that can be read twice."""

    drop_last = False

    def __init__(self, batches: Iterable[Batch], batch_size: int) -> None:
        super().__init__(map(list, batches))
        self.batch_size = batch_size

    def __iter__(self) -> Any:
        return map(list, super().__iter__())  # Accelerate pads the last one in place.


def _evaluate(
    loop: Callable[..., Any],
    trainer: Any,
    first_size: int,
    dataloader: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Evaluate the first size's batches. Accelerate pads them again, and then drops that padding's results."""
    size, rank = trainer.args.world_size, trainer.args.process_index
    whole = find_whole_sampler(dataloader, size)
    if not (getattr(whole, "batch_size", None) and trainer.accelerator.even_batches):
        return loop(dataloader, *args, **kwargs)
    (order,) = broadcast_object_list([list(whole)])
    if getattr(whole, "drop_last", False):
        del order[len(order) - len(order) % first_size :]
    listed: Any = _ListedBatches(order, whole.batch_size)
    begin = dataloader.begin

    def begin_with_remainder() -> None:
        begin()
        dataloader.remainder = sum(map(len, listed)) % (listed.batch_size * size)

    counter = _make_counter(trainer, dataloader, listed, first_size)
    with (
        patching(dataloader.base_dataloader, batch_sampler=BatchSamplerShard(listed, size, rank)),
        patching(dataloader, begin=begin_with_remainder),
        patching(trainer, _get_num_items_in_batch=counter),
    ):
        return loop(dataloader, *args, **kwargs)


def _make_counter(trainer: Any, loader: Any, listed: Any, first_size: int) -> Callable[..., Any]:
    """Return what gives each of this rank's batches the labels of its round at the first size."""
    count, args = trainer._get_num_items_in_batch, trainer.args
    numbers = itertools.count(args.process_index, args.world_size)

    @functools.cache
    def count_rounds() -> list[float]:
        # At a first size of 1, only the present ranks pad the last batch.
        padded = listed if first_size > 1 else BatchSamplerShard(listed, 1, 0)
        first = list(list_first_batches(padded, first_size, is_even=True))
        with patching(args, average_tokens_across_devices=False):
            label_counts = _count_labels(count, loader, first, args.process_index, args.world_size)
        return [sum(each) for each in itertools.batched(label_counts, first_size)]

    def count_as_at_first(batches: list[Any], device: torch.device) -> Any:
        present = count(batches, device)
        if present is None or not args.average_tokens_across_devices:
            return present
        rounds = count_rounds()
        # Any later batch only pads the present size's last round.
        total = rounds[min(next(numbers) // first_size, len(rounds) - 1)]
        return torch.tensor(total * args.world_size / first_size, device=device)

    return count_as_at_first


def _count_labels(
    count: Callable[..., Any], loader: Any, batches: list[Batch], rank: int, size: int
) -> list[float]:
    """Return those of each batch. Collective, and each rank reads its share."""
    numbers = range(rank, len(batches), size)
    counting_loader = DataLoader(
        loader.dataset,
        batch_sampler=[batches[number] for number in numbers],
        collate_fn=loader.collate_fn,
        num_workers=loader.num_workers,
        multiprocessing_context=loader.multiprocessing_context,
    )
    cpu = torch.device("cpu")
    generators = read_global_generators(cpu)  # They may decide the next epoch's order.
    own = [float(count([batch], cpu)) for batch in counting_loader]
    write_global_generators(generators, cpu)
    found = dict(gather_object(list(zip(numbers, own, strict=True))))
    return [found[number] for number in range(len(batches))]
