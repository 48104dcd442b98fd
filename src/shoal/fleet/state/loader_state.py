"""The part of a registered ``DataLoader``, which the script draws from itself.

It belongs to a rank, unless the run splits its batch. All workers then have one position.

The position is in the part, and the script's iterator only refers to it. So loading the part moves that
iterator, and takes back an ``iter(loader)`` in code that is repeated.

A script may also call ``iter(loader)`` in a step because it has no iterator yet. A new worker does so in the
middle of a pass. That call continues the pass, if the rank's last worker held its iterator.
"""

from __future__ import annotations

import logging
import weakref
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from shoal._support.patches import Patch
from shoal.data.loaders import LoaderSettings
from shoal.data.passes import PassReader
from shoal.data.randomness import sample_seed
from shoal.data.sampler_shares import (
    FindPosition,
    find_present_share,
    follow_position,
    keep_shares,
    keeping_shares,
)
from shoal.data.split_passes import SplitPassReader, SplitShare, find_split_obstacle
from shoal.errors import UsageError
from shoal.fleet.state.progress import TrainingProgress

_log = logging.getLogger(__name__)

_ITERATION = Patch(
    "The class of a registered `DataLoader` instance",
    active="from `fleet.register`",
    purpose="Its iterator continues at the run's position.",
)
# A sampler's share of the data. The open pass keeps the run's, and later ones have this worker's.
_SHARE = ("rank", "num_replicas", "num_samples", "total_size", "batch_size")


@dataclass(frozen=True)
class _Position:
    """A place in the passes over a loader.

    Attributes:
        start: the samplers' numbers and generators before the pass's first batch.
        epoch: the run's, at the last use.
        restarts: where a step has been seen to abandon a pass: in a "new epoch" or the "same epoch".
    """

    passes: int = 0
    seed: int = 0
    batches: int = 0
    is_finished: bool = False
    start: tuple[list[dict[str, Any]], list[str]] | None = None
    order_checksum: int = 0
    epoch: int = -1
    restarts: tuple[str, ...] = ()


def is_registered(value: object) -> bool:
    return issubclass(type(value), DataLoader) and "unregistered_class" in vars(type(value))


class LoaderIterator:
    """What ``iter`` returns for a registered loader."""

    def __init__(self, state: LoaderState) -> None:
        self._state = state

    def __iter__(self) -> LoaderIterator:
        return self

    def __next__(self) -> Any:
        return self._state.draw(self)

    def __len__(self) -> int:
        return len(self._state.loader)


class LoaderState:
    """Counts the batches that the script draws from a loader, and seeks after a load.

    Args:
        is_in_epoch: whether the script is in the body of its loop over the epochs.
        is_in_step: whether it is in the body of its loop over the batches.
        find_position: returns the rank and size for which a ``DistributedSampler`` begins a pass.
        find_share: returns this worker's part of each batch, if the workers split them.
    """

    def __init__(
        self,
        name: str,
        loader: DataLoader[Any],
        progress: TrainingProgress,
        *,
        is_in_epoch: Callable[[], bool],
        is_in_step: Callable[[], bool],
        find_position: FindPosition,
        find_share: Callable[[], SplitShare] | None = None,
    ) -> None:
        if loader.persistent_workers and isinstance(loader.dataset, IterableDataset):
            raise UsageError(
                f"Cannot register {name!r}: its persistent processes keep the stream's state, which "
                "shoal cannot restore. Pass persistent_workers=False."
            )
        self._name = name
        self.loader = loader
        self._progress = progress
        self._is_in_epoch = is_in_epoch
        self._is_in_step = is_in_step
        # The loader may have been registered with an earlier fleet.
        kind = vars(type(loader)).get("unregistered_class", type(loader))
        loader.__class__ = kind
        self._is_split = find_share is not None
        if self._is_split and (obstacle := find_split_obstacle(loader)):
            raise UsageError(
                f"split:N cannot divide the batches of the registered loader {name!r}, because {obstacle}. "
                "Give it a data set and a batch_size, or fix the size instead, as in --workers 4:4."
            )
        self._reader = SplitPassReader(loader, find_share) if find_share else PassReader(loader)
        if self._is_split:
            keep_shares(loader)
        else:
            follow_position(loader, find_position)
        self._first_numbers = self._reader.read_numbers()
        self._position = _Position()
        self._batches: Iterator[Any] | None = None
        self._iterator: Callable[[], LoaderIterator | None] = lambda: None
        # From a load until the script uses the loader: whether the saving worker held an iterator.
        self._was_held: bool | None = None
        # The step that abandoned a pass, and the number of the pass that it began.
        self._restarted: tuple[int, int] | None = None
        self._continued_in = ""
        # A script that has just called iter() expects a batch, even if the continued pass has none left.
        self._owes_batch = False
        # The epoch whose repeated code has called iter(), and the samplers' numbers then.
        self._repeated_top: tuple[int, list[dict[str, Any]]] | None = None
        # This process's draws from the open pass: whether the last was in a step, and at which steps.
        self._drew_in_step = True
        self._drew_at: range | None = None
        self._reported: set[str] = set()
        _ITERATION.set(loader, "__class__", self._make_subclass(kind))

    def _make_subclass(self, kind: Any) -> type:
        """Only this instance is registered. Its copies and pickles have the class ``kind``."""

        def iterate(loader: Any) -> Iterator[Any]:
            return self.iterate() if loader is self.loader else kind.__iter__(loader)

        def reduce(loader: Any, _protocol: int) -> tuple[Any, ...]:
            return object.__new__, (kind,), loader.__getstate__()

        members = {"__iter__": iterate, "__reduce_ex__": reduce, "unregistered_class": kind}
        return type(kind.__name__, (kind,), {**members, "__module__": kind.__module__})

    def carried_objects(self) -> list[object]:
        return [*self._reader.generators]

    def _check_separate(self, data: LoaderSettings) -> None:
        """Refuse a generator that also orders the fleet's own batches, since a seek rewinds it."""
        used = data.generator, getattr(data.sampler, "generator", None)
        if any(generator in used for generator in self._reader.generators):
            raise UsageError(
                f"The registered loader {self._name!r} shares a generator with the loader of "
                "fleet.batches(). Give each its own, and register only the second loader."
            )

    # State

    def state_dict(self) -> dict[str, Any]:
        pairs = zip(self._omit_share(self._reader.read_numbers()), self._first_numbers, strict=True)
        changed = [dict(sorted(now.items() - first.items())) for now, first in pairs]
        return {
            "position": dict(vars(self._position)),
            "is_held": self._iterator() is not None if self._was_held is None else self._was_held,
            "is_split": self._is_split,
            "numbers": changed,
            "generators": self._reader.read_generators(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        position = _Position(**state_dict["position"])
        if state_dict["is_split"] != self._is_split and position.batches:
            self._warn(
                "begins its pass again, because its position was saved under another batch policy."
            )
            position = _Position(position.passes, position.seed, epoch=position.epoch)
        if position != self._position:
            self._batches = None
        self._position = position
        self._was_held = state_dict["is_held"]
        self._reader.write_numbers(self._first_numbers)
        self._reader.write_numbers(state_dict["numbers"])
        self._reader.write_generators(state_dict["generators"])

    # Drawing

    def iterate(self) -> LoaderIterator:
        position = self._position
        lacks_iterator = self._was_held and self._iterator() is None
        self._restarted = None
        self._owes_batch = False
        is_repeated = self._progress.offset and self._is_in_epoch() and not self._is_in_step()
        self._repeated_top = (
            (self._progress.epoch, self._reader.read_numbers()) if is_repeated else None
        )
        if position.is_finished or not (position.passes and self._is_in_step()):
            self._begin_pass()
        elif lacks_iterator and self._name_place() not in position.restarts:
            self._continued_in = self._name_place()
            self._owes_batch = True
        else:
            self._abandon_pass()
        iterator = LoaderIterator(self)
        self._iterator = weakref.ref(iterator, self._release)
        self._was_held = None
        return iterator

    def _release(self, _: object) -> None:
        """End the loader's processes with the script's iterator, as torch does."""
        self._batches = None

    def _name_place(self) -> str:
        return "same epoch" if self._position.epoch == self._progress.epoch else "new epoch"

    def _abandon_pass(self) -> None:
        place = self._name_place()
        if place == self._continued_in:
            self._warn(
                "continued its pass when this worker first called iter(), where the script may have "
                "meant a new pass. Call iter() before the epoch's batches."
            )
        if self._drew_in_step:
            restarts = tuple(sorted({*self._position.restarts, place}))
            self._position = replace(self._position, restarts=restarts)
        self._begin_pass()
        self._restarted = self._progress.step, self._position.passes

    def _begin_pass(self) -> None:
        last = self._position
        if self._is_split:  # All workers need one order.
            seed = sample_seed(self._progress.seed, last.passes, zlib.crc32(self._name.encode()))
        else:  # As in torch, ranks that the script has seeded alike shuffle alike.
            seed = int(torch.empty((), dtype=torch.int64, device="cpu").random_())
        self._position = _Position(
            last.passes + 1, seed, epoch=self._progress.epoch, restarts=last.restarts
        )
        self._batches = None
        self._drew_at = None

    def draw(self, iterator: LoaderIterator) -> Any:
        if iterator is not self._iterator():
            raise UsageError(
                f"The registered loader {self._name!r} has one position, but the script uses two of "
                "its iterators. Create another DataLoader for the second."
            )
        self._reopen()
        if self._owes_batch:
            self._owes_batch = False
            with suppress(StopIteration):
                return self._read_next()
            self._begin_pass()
        return self._read_next()

    def _reopen(self) -> None:
        """Begin the pass of an ``iter`` that a load has taken back, if the loaded position lacks it."""
        position = self._position
        top = self._repeated_top
        self._repeated_top = None
        if top is not None and position.epoch < top[0]:  # The rank was absent when the epoch began.
            self._reader.write_numbers(top[1])
            self._begin_pass()
        elif not position.passes:
            self._begin_pass()
        elif self._restarted == (self._progress.step, position.passes + 1):
            self._abandon_pass()  # The script keeps its iterator from a failed attempt at this step.

    def _read_next(self) -> Any:
        if self._position.is_finished:
            raise StopIteration
        self._note_draw()
        try:
            if self._batches is not None and self._reader.is_outdated:
                self._batches = None
            batch = self._seek() if self._batches is None else next(self._batches)
        except StopIteration:
            self._position = replace(self._position, is_finished=True)
            self._batches = None
            raise
        finally:  # torch also goes on with the next batch after an error.
            batches = self._position.batches + 1
            self._position = replace(self._position, batches=batches, epoch=self._progress.epoch)
        return batch

    def _seek(self) -> Any:
        """Open the pass at its position, and return the next batch."""
        reader = self._reader
        position = self._position
        numbers = reader.read_numbers()
        replaced: set[str] = set()
        if position.start is None:
            shares = [find_present_share(owner) for owner in reader.owners]
            reader.write_numbers(shares)
            replaced.update(*shares)
            start = self._omit_share(reader.read_numbers()), reader.read_generators()
            self._position = replace(position, start=start)
        else:
            reader.write_numbers(position.start[0])
            reader.write_generators(position.start[1])
        try:
            is_first = position.passes == 1
            with keeping_shares():
                self._batches = reader.read(position.seed, position.batches, is_first_pass=is_first)
                return next(self._batches)
        finally:
            self._position = replace(self._position, order_checksum=reader.order_checksum)
            is_reopened = position.start is not None
            kept = ("epoch", *_SHARE) if is_reopened else replaced
            reader.write_numbers([{k: own[k] for k in kept if k in own} for own in numbers])
            if is_reopened and position.order_checksum != reader.order_checksum:
                self._warn(
                    "continues in another order, because its sampler has state other than "
                    "numbers and generators. Derive the order from a seed and an epoch."
                )

    def _omit_share(self, numbers: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Leave this worker's rank out of a position that all workers have."""
        if not self._is_split:
            return numbers
        return [{k: v for k, v in own.items() if k not in _SHARE} for own in numbers]

    # Uses that cannot continue exactly

    def _note_draw(self) -> None:
        step = self._progress.step
        is_in_step = self._is_in_step()
        if is_in_step and not self._drew_in_step and self._drew_at is not None:
            self._warn(
                "was drawn from before the step began. A retry or a new worker does not get that "
                "batch again. Draw inside the step, as in zip(fleet.batches(...), loader)."
            )
        self._was_held = None
        self._drew_in_step = is_in_step
        self._drew_at = range(step if self._drew_at is None else self._drew_at.start, step)

    def check_step(self, data: LoaderSettings) -> None:
        """After a commit, notice a script that trains on without the batches that it has used up."""
        self._check_separate(data)
        steps = self._drew_at
        if not (self._position.is_finished and self._drew_in_step and steps):
            return
        if self._progress.step == steps.stop + 2 and self._name_place() == "same epoch":
            self._warn(
                "has run out, and training goes on. A new worker lacks the batches that "
                "itertools.cycle() keeps. Call iter() on the loader again instead."
            )

    def _warn(self, problem: str) -> None:
        if problem not in self._reported:
            self._reported.add(problem)
            _log.warning("The registered loader %r %s", self._name, problem)
