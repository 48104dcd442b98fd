"""Take the steps of a training's first size with another number of ranks.

During the set-up, the loader and the accumulation look as at the first size. So Lightning and the script
compute the first size's limits and schedules. Only the loop gets the present ranks' batches.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch.utils.data import BatchSampler, DistributedSampler

from shoal.frameworks.attributes import patching
from shoal.trainers.generators import read_global_generators, write_global_generators
from shoal.trainers.lightning.plan import (
    Plan,
    find_distributed_sampler,
    measure_length,
    read_batch_size,
)
from shoal.trainers.peers import Peers
from shoal.trainers.progress import SampleProgress, shift_batches
from shoal.trainers.readings import set_batch_sampler
from shoal.trainers.training import wrap

Batch = list[Any]


class FirstSizeBatches:
    """One rank's share of the batches that the first size's ranks would get.

    A rank's last batch in a step is that of the same rank at the first size, because Lightning logs it.
    A last step that the ranks cannot share equally is padded with batches that add no gradient.

    Attributes:
        replaced: The batch sampler for the present size.
        length: The batches of one rank of the first size. Until it is set, this gives rank 0's.
    """

    def __init__(
        self, replaced: Any, batch_size: int, plan: Plan, progress: SampleProgress, peers: Peers
    ) -> None:
        self.replaced = replaced
        self.sampler = replaced.sampler
        self.batch_size = batch_size
        self.drop_last = replaced.drop_last
        self.length: int | None = None
        self._plan = plan
        self._progress = progress
        self._size = peers.size
        self._rank = peers.rank
        self._listed_epoch: int | None = None

    def _create_share(self, rank: int) -> BatchSampler:
        own = self.sampler
        share: Any = DistributedSampler(
            own.dataset, self._plan.size, rank, own.shuffle, own.seed, own.drop_last
        )
        share.set_epoch(own.epoch)
        return BatchSampler(share, self.batch_size, self.drop_last)

    def _list_first_batches(self, ranks: int) -> Iterator[tuple[Batch, ...]]:
        """Yield the first batch of each rank, then the second, and so on."""
        rounds = zip(*map(self._create_share, range(ranks)), strict=True)
        if type(self.sampler) is DistributedSampler:
            yield from rounds
            return
        # Lightning's wrapper divides the places in the order of the script's sampler.
        order = self.sampler.dataset
        if self._listed_epoch != self.sampler.epoch:
            self._listed_epoch = self.sampler.epoch
            order.reset()
        for batches in rounds:
            yield tuple([order[place] for place in batch] for batch in batches)

    def __len__(self) -> int:
        if self.length is None:
            return len(self._create_share(0))
        return math.ceil((self._progress.shift + self.length * self._plan.size) / self._size)

    def __iter__(self) -> Iterator[Batch]:
        if self.length is None:
            yield from (batches[0] for batches in self._list_first_batches(1))
            return
        rounds = itertools.islice(self._list_first_batches(self._plan.size), self.length)
        first = shift_batches(itertools.chain.from_iterable(rounds), self._progress.shift)
        for step in itertools.batched(first, self._progress.batches):
            step_rounds = list(itertools.batched(step, self._plan.size))
            last_first = [batch for batches in reversed(step_rounds) for batch in batches]
            count = len(last_first) + -len(last_first) % self._size
            padded = list(itertools.islice(itertools.cycle(last_first), count))
            yield from reversed(padded[self._rank :: self._size])

    def is_padding(self, index: int) -> bool:
        """Return whether this rank's batch of that index only pads the last step."""
        assert self.length is not None
        batches = (self._progress.shift + self.length * self._plan.size) % self._progress.batches
        from_last = (len(self) - 1 - index) * self._size + self._rank
        return batches <= from_last < batches + -batches % self._size


class FirstSizeSteps:
    """Changes the trainer until ``stack`` closes. Create it before the set-up.

    Args:
        see_loader: Gets the first training loader, before the plan is used.
    """

    def __init__(
        self,
        trainer: Any,
        plan: Plan,
        progress: SampleProgress,
        peers: Peers,
        stack: ExitStack,
        see_loader: Callable[[Any], None],
    ) -> None:
        self._trainer = trainer
        self._plan = plan
        self._progress = progress
        self._peers = peers
        self._stack = stack
        self._see_loader = see_loader
        self._batches: FirstSizeBatches | None = None
        self._set_up_batch: int | None = None
        self._has_begun = False
        stack.enter_context(patching(trainer, accumulate_grad_batches=plan.accumulation))
        wrap(stack, trainer.strategy, "process_dataloader", self._replace_batches)

    def _replace_batches(self, process: Callable[[Any], Any], loader: Any) -> Any:
        if not self._trainer.training:
            return process(loader)
        plan, has_sampler = self._plan, find_distributed_sampler(loader) is not None
        if has_sampler:  # The script may return one loader again.
            set_batch_sampler(
                loader, getattr(loader.batch_sampler, "replaced", loader.batch_sampler)
            )
        if self._set_up_batch is None:
            self._set_up_batch = read_batch_size(loader)
            self._see_loader(loader)
            self._trainer.accumulate_grad_batches = plan.accumulation
        if has_sampler and self._set_up_batch:
            # The script may divide its batch by the world size, and change it in a later loader.
            own = loader.batch_sampler
            batch = own.batch_size * (plan.local_batch or self._set_up_batch) // self._set_up_batch
            self._batches = FirstSizeBatches(own, batch, plan, self._progress, self._peers)
            set_batch_sampler(loader, self._batches)
        return process(loader)

    def begin_loop(self, resume: Callable[[bool], None]) -> None:
        """``resume`` is called once the training's length is known, with whether an epoch can shift."""
        trainer, stack = self._trainer, self._stack
        share_batches = functools.partial(self._share_batches, resume)
        wrap(stack, trainer.fit_loop, "setup_data", share_batches)
        wrap(stack, trainer.fit_loop.epoch_loop, "_should_check_val_fx", self._is_validation_due)
        wrap(stack, trainer.strategy, "backward", self._backward)
        wrap(stack, trainer._checkpoint_connector, "dump_checkpoint", self._dump_checkpoint)
        stack.callback(self._leave_first_counters)

    def _share_batches(
        self, resume: Callable[[bool], None], setup_data: Callable[[], None]
    ) -> None:
        setup_data()
        trainer, batches = self._trainer, self._batches
        loop, device = trainer.fit_loop, trainer.strategy.root_device
        is_new = batches is not None and batches.length is None
        if is_new or not self._has_begun:
            length = loop.max_batches
            total = None if math.isinf(length) else length * self._plan.size
            self._progress.length = measure_length(trainer, total, self._plan.batches)
        if not self._has_begun:
            self._has_begun = True
            resume(batches is not None)
            trainer.accumulate_grad_batches = max(1, self._progress.batches // self._peers.size)
        if batches is None:
            return
        if is_new:
            batches.length = loop.max_batches
            loop._combined_loader.limits = None
            generators = read_global_generators(device)
            iter(loop._data_fetcher)
            write_global_generators(generators, device)
        loop.max_batches = len(batches)

    def count_epoch_batches(self) -> int:
        """Return a present rank's in an epoch without a shift."""
        if (total := self._progress.length.epoch_batches) is None:
            return self._trainer.fit_loop.max_batches
        return math.ceil(total / self._peers.size)

    def _backward(self, backward: Callable[..., Any], loss: Any, *args: Any, **kwargs: Any) -> Any:
        batches, index = self._batches, self._trainer.fit_loop.batch_idx
        is_padding = batches is not None and batches.is_padding(index)
        return backward(0 * loss if is_padding else loss, *args, **kwargs)

    # The first size's counters

    def _count_first_batches(self, steps_back: int = 0) -> int:
        """Return how many batches of the epoch a rank of the first size has after this step."""
        trainer = self._trainer
        steps = math.ceil((trainer.fit_loop.batch_idx + 1) / trainer.accumulate_grad_batches)
        return self._progress.locate(steps - steps_back) // self._plan.size

    def _convert_counters(self, count: int) -> list[tuple[Any, dict[str, int]]]:
        """Return the trackers of batches, with the first size's counters after ``count`` of an epoch."""
        assert self._batches is not None and self._batches.length is not None
        loop = self._trainer.fit_loop
        progress = loop.epoch_loop.batch_progress
        epochs = (progress.total.ready - progress.current.ready) // self.count_epoch_batches()
        total = epochs * self._batches.length + count
        return [
            (progress.current, shift_counters(progress.current, count)),
            (progress.total, shift_counters(progress.total, total)),
        ]

    @contextmanager
    def _counting(self, count: int) -> Iterator[None]:
        with ExitStack() as stack:
            for tracker, counters in self._convert_counters(count):
                stack.enter_context(patching(tracker, **counters))
            yield

    def _leave_first_counters(self) -> None:
        """The script may save a checkpoint after ``fit``."""
        if self._batches is not None and self._batches.length:
            for tracker, counters in self._convert_counters(self._count_first_batches()):
                vars(tracker).update(counters)

    def _is_validation_due(self, is_due: Callable[..., bool], *args: Any) -> bool:
        """One that the first size has within a step follows that step."""
        if self._batches is None:
            return is_due(*args)
        if self._trainer.fit_loop._should_accumulate():
            return False
        for count in range(self._count_first_batches(1) + 1, self._count_first_batches() + 1):
            with self._counting(count):
                if is_due(*args):
                    return True
        return False

    def _dump_checkpoint(self, dump: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._batches is None:
            return dump(*args, **kwargs)
        with self._counting(self._count_first_batches()):
            return dump(*args, **kwargs)


def shift_counters(tracker: Any, ready: int) -> dict[str, int]:
    """Return the counters of one of Lightning's trackers, if it had begun ``ready`` batches."""
    return {name: count + ready - tracker.ready for name, count in vars(tracker).items()}
