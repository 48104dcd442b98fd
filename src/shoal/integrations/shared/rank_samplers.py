"""What would DDP's rank r read? Each rank has its own sampler objects, generators and position.

The script and its framework hold rank 0's objects. An attribute in which a rank equals rank 0 is kept only
there, and copied for the rank while it runs. So memory grows only with what differs between the ranks, and
what the script changes in rank 0's sampler reaches all of them, as under DDP, where each rank runs that code.
"""

# The user's samplers are untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false

from __future__ import annotations

import logging
import os
from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any

import numpy as np
import torch
from torch.utils.data import Sampler

from shoal._support.generators import GENERATORS, GLOBAL_GENERATORS, read_generator, write_generator
from shoal._support.patches import Patch
from shoal.data.loaders import copy_sampler, count_ranks
from shoal.data.sampler_shares import keep_shares
from shoal.fleet import default_group
from shoal.frameworks.start import count_start_workers
from shoal.integrations.shared.rank_generators import EpochGenerators

_log = logging.getLogger(__name__)

_VARIABLES = Patch(
    "`RANK` and `WORLD_SIZE` in `os.environ`",
    active="Under `--adapt`, while a training loader is made or its sampler runs",
    purpose="Every worker draws the batches of all ranks.",
)
SAMPLERS = Patch(
    "The `rank` of a training sampler, and under Lightning the `set_epoch` of its class",
    active="Under `--adapt`, until training ends",
    purpose="The script's sampler is rank 0's on every worker, and each rank's gets one `set_epoch`.",
)
_LINKS = ("sampler", "batch_sampler")
_PLAIN = (int, float, str, bytes, range, set, frozenset, np.generic)
_MISSING = object()

AsRank = Callable[[int, int], AbstractContextManager[object]]
"""Takes a rank and a number of ranks, which the framework then reports."""


@contextmanager
def acting_as_rank(rank: int, size: int) -> Generator[None]:
    """Make ``torch.distributed`` and torchrun's variables report another rank, without peers."""
    values = {"RANK": str(rank), "WORLD_SIZE": str(size)}
    before = {name: os.environ[name] for name in values if name in os.environ}
    os.environ.update({name: values[name] for name in before})
    undo = _VARIABLES.track(lambda: os.environ.update(before))
    try:
        with default_group.assuming_position(rank, size):
            yield
    finally:
        undo()


def list_layers(sampler: Any) -> list[Any]:
    """Return a sampler and those that it wraps, outermost first."""
    layers: list[Any] = []
    while hasattr(sampler, "__dict__") and not any(sampler is layer for layer in layers):
        layers.append(sampler)
        sampler = next((vars(sampler)[name] for name in _LINKS if name in vars(sampler)), None)
    return layers


def assign_rank(sampler: Any, rank: Any) -> Any:
    """Set the rank in a copy of a sampler or stream that was made for another one."""
    for layer in list_layers(sampler):
        if count_ranks(layer) > 1:
            layer.rank = rank
    return sampler


def are_equal(one: Any, other: Any, same: tuple[Any, Any] = (None, None), depth: int = 8) -> bool:
    """Compare two samplers, or values in them. Objects of unknown kinds differ, except the pair ``same``."""
    if one is other or (one is same[0] and other is same[1]):
        return True
    if type(one) is not type(other) or not depth:
        return False
    if isinstance(one, _PLAIN):
        return bool(one == other)
    if isinstance(one, GENERATORS):
        return type(one) in GENERATORS and read_generator(one) == read_generator(other)
    if isinstance(one, torch.Tensor):
        return (one.dtype, one.device) == (other.dtype, other.device) and torch.equal(one, other)
    if isinstance(one, np.ndarray):
        return not one.dtype.hasobject and one.dtype == other.dtype and np.array_equal(one, other)
    if isinstance(one, list | tuple | deque):
        if len(one) == len(other) > 0 and isinstance(one[0], _PLAIN):
            with suppress(ValueError, RuntimeError):  # A later item is an array.
                return one == other
        pairs = zip(one, other, strict=False)
        return len(one) == len(other) and all(are_equal(a, b, same, depth - 1) for a, b in pairs)
    if (
        isinstance(one, Sequence) and type(one).__eq__ is not object.__eq__
    ):  # as a column of `datasets`
        return (one == other) is True
    if isinstance(one, dict):
        return list(one) == list(other) and all(
            are_equal(value, other[key], same, depth - 1) for key, value in one.items()
        )
    is_sampler = isinstance(one, Sampler) and hasattr(one, "__dict__")
    return is_sampler and are_equal(vars(one), vars(other), same, depth - 1)


def are_samplers_equal(one: Any, other: Any, same: tuple[Any, Any]) -> bool:
    """Like :func:`are_equal`, also for samplers that do not inherit from ``Sampler``."""
    is_known = one is other or one is same[0]
    if is_known or type(one) is not type(other) or not hasattr(one, "__dict__"):
        return are_equal(one, other, same)
    return vars(one).keys() == vars(other).keys() and all(
        (are_samplers_equal if name in _LINKS else are_equal)(value, vars(other)[name], same)
        for name, value in vars(one).items()
    )


def _warn_about_present_size(sampler: Any) -> None:
    """Between two trainings, ``torch.distributed`` has the present workers, and not the run's ranks."""
    present, ranks = default_group.outside_peers().position()[1], count_start_workers()
    for layer in list_layers(sampler):
        if 1 < count_ranks(layer) == present != ranks:
            return _log.warning(
                "%s divides the data among the %d present workers, but a step has the batches of %d "
                "ranks, so samples are repeated or missed. Create it in train_dataloader() or "
                "get_train_dataloader(), which see all ranks.",
                type(layer).__name__,
                present,
                ranks,
            )


class RankSamplers(Sampler[Any]):
    """One loader's sampler on each rank. As a ``Sampler``, it is copied whole by ``copy_sampler``.

    Args:
        samplers: each rank's, or only one, which is then copied for the others.
        dataset: what a copy of a sampler shares with it.
        as_rank: encloses each use of a rank's sampler, which may read its rank only then.

    Attributes:
        is_running: whether shoal, and not the script, is using a sampler.
        has_own_shares: whether a share that a rank's sampler keeps was computed by that rank. It was not
            if the sampler is a copy, or if the script has assigned rank 0's since.
    """

    def __init__(
        self, samplers: Sequence[Any], ranks: int, dataset: Any, as_rank: AsRank = acting_as_rank
    ) -> None:
        self.samplers = list(samplers)
        self.ranks = ranks
        self.is_running = False
        self.has_own_shares = True
        self._dataset = dataset
        self._as_rank: AsRank = lambda rank, size: as_rank(rank, size)  # Not copied with this.
        self._attributes: list[dict[str, Any]] = []
        first = self.samplers[0]
        _warn_about_present_size(first)
        self.samplers += [first] * (ranks - len(samplers))
        for rank in range(1, ranks):
            self.samplers[rank] = self._separate(self.samplers[rank], rank)
            self._release(rank)
        for sampler in self.samplers:
            keep_shares(sampler)
        self._note_attributes()

    def _separate(self, sampler: Any, rank: int) -> Any:
        """Copy the layers that are also rank 0's, because the script has made them only once."""
        first = list_layers(self.samplers[0])
        outer = None
        for layer in list_layers(sampler):
            if not any(layer is one for one in first):
                outer = layer
                continue
            for ranked in list_layers(layer):
                if count_ranks(ranked) > 1:
                    self.has_own_shares = False
                    if ranked.rank != 0:
                        SAMPLERS.set(ranked, "rank", 0)
            copied = assign_rank(copy_sampler(layer, self._dataset), rank)
            if outer is None:
                return copied
            vars(outer).update({k: copied for k, v in vars(outer).items() if v is layer})
            break
        return sampler

    def copy_first(self) -> Any:
        first = self.samplers[0]
        return copy_sampler(first, self._dataset) if hasattr(first, "__dict__") else first

    def as_rank(self, rank: int) -> AbstractContextManager[object]:
        return self._as_rank(rank, self.ranks)

    def count(self, rank: int, measure: Callable[[Any], int] = len) -> int:
        """Return the length of a rank's sampler."""
        self._apply_assignments()
        with self.as_rank(rank):
            return measure(self.samplers[rank])

    def list_own(self, value: Any) -> list[Any]:
        """Return what the other ranks have in place of an attribute of rank 0's, where they differ."""
        self._apply_assignments()
        found: dict[int, Any] = {}
        for rank in range(1, self.ranks):
            for layer, first in self._pair_layers(self.samplers[rank], self.samplers[0]):
                names = [name for name, one in vars(first).items() if one is value]
                found |= {id(vars(layer)[n]): vars(layer)[n] for n in names if n in vars(layer)}
        return [one for one in found.values() if one is not value]

    def run(
        self,
        use: Callable[[Any], Any],
        generators: EpochGenerators,
        select: Callable[[Any, int], Any] = lambda result, rank: result,
        *,
        ignores_rank: bool = False,
    ) -> list[Any]:
        """Call ``use`` with each rank's sampler, as that rank, and return what ``select`` keeps of each result.

        If all ranks start equal, and the first and the last one also end equal, the others do not run.

        Args:
            ignores_rank: whether the samplers are not meant to know their rank. If they start equal, only
                the first runs, so a pass may also change objects that they share, such as the data set.
        """
        self._apply_assignments()
        last = self.ranks - 1
        start_equal = generators.are_equal and all(map(self._equals_first, range(self.ranks)))
        before = self.copy_first() if last else None
        shared = [(one, read_generator(one)) for one in self.list_shared_generators()]

        def run_rank(rank: int) -> Any:
            for generator, state in shared:
                write_generator(generator, state)
            if rank and hasattr(before, "__dict__"):
                self._restore(rank, copy_sampler(before, self._dataset))
            with self.as_rank(rank), generators.using(rank):
                return use(self.samplers[rank])

        results: dict[int, Any] = {}
        with self._running():
            if not generators.states:  # Up to 0.7, such ranks drew from the last one to the first.
                results = {r: select(run_rank(r), r) for r in reversed(range(self.ranks))}
                for rank in range(1, self.ranks):
                    self._release(rank)
                return [results[rank] for rank in range(self.ranks)]
            order = [last, *range(1, last)] if last else []
            first = run_rank(0)
            is_repeated = start_equal and ignores_rank
            for rank in order:
                if is_repeated:
                    generators.states[rank] = generators.states[0]
                    self._follow_first(rank)
                    results[rank] = select(first, rank)
                    continue
                result = run_rank(rank)
                self._release(rank)
                if start_equal and rank == last and self._equals_first(rank):
                    is_repeated = generators.states[rank] == generators.states[0]
                    is_repeated = is_repeated and are_equal(result, first)
                results[rank] = select(result, rank)
            results[0] = select(first, 0)
        return [results[rank] for rank in range(self.ranks)]

    def list_shared_generators(self) -> list[Any]:
        """Return those of rank 0's data set and other objects that copies of its sampler refer to.

        Under DDP each rank has its own, so each must start from the same state.
        """
        layers = list_layers(self.samplers[0])
        values = [value for layer in layers for value in vars(layer).values()]
        owners = [
            one for one in values if hasattr(one, "__dict__") and not isinstance(one, Sampler)
        ]
        found = [
            value for one in owners for value in vars(one).values() if isinstance(value, GENERATORS)
        ]
        return [one for one in found if not any(one is other for other in GLOBAL_GENERATORS)]

    @contextmanager
    def using_all(self) -> Generator[list[Any]]:
        """Give all ranks' samplers at once, for passes that advance together."""
        self._apply_assignments()
        for rank in range(1, self.ranks):
            self._restore(rank, self.copy_first())
        try:
            yield self.samplers
        finally:
            for rank in range(1, self.ranks):
                self._release(rank)
            self._note_attributes()

    @contextmanager
    def _running(self) -> Generator[None]:
        self.is_running = True
        try:
            yield
        finally:
            self.is_running = False
            self._note_attributes()

    def _note_attributes(self) -> None:
        """Remember rank 0's attributes as shoal leaves them. They stay so until the next use has ended.

        A value that is another object later was assigned since, by the script or by a pass of rank 0.
        """
        self._attributes = [dict(vars(layer)) for layer in list_layers(self.samplers[0])]

    @staticmethod
    def _pair_layers(sampler: Any, first: Any) -> list[tuple[Any, Any]]:
        """Return the layers that a rank has for itself, each with the same layer of rank 0's class."""
        pairs: list[tuple[Any, Any]] = []
        for layer, model in zip(list_layers(sampler), list_layers(first), strict=False):
            if layer is model or type(layer) is not type(model):
                break
            pairs.append((layer, model))
        return pairs

    def _list_pairs(self, rank: int) -> list[tuple[dict[str, Any], dict[str, Any], set[str]]]:
        """Return the attributes of a rank's layers and of rank 0's, and the names that are not links."""
        layers = list_layers(self.samplers[rank])
        rows = []
        for layer, first in self._pair_layers(self.samplers[rank], self.samplers[0]):
            own = vars(layer)
            links = {name for name in _LINKS if any(own.get(name) is one for one in layers)}
            rows.append((own, vars(first), (own.keys() | vars(first).keys()) - links))
        return rows

    def _equals_first(self, rank: int) -> bool:
        sampler, first = self.samplers[rank], self.samplers[0]
        rows = self._list_pairs(rank)
        rest, first_rest = (list_layers(one)[len(rows) :][:1] for one in (sampler, first))
        if sampler is not first and (not rows or [*map(id, rest)] != [*map(id, first_rest)]):
            return False
        return all(
            own.get(name, _MISSING) is model.get(name, _MISSING)
            for own, model, names in rows
            for name in names
        )

    def _apply_assignments(self) -> None:
        """Give all ranks what has been assigned to rank 0's sampler since shoal last used it."""
        for depth, layer in enumerate(list_layers(self.samplers[0])[: len(self._attributes)]):
            old = self._attributes[depth]
            new = {k: v for k, v in vars(layer).items() if v is not old.get(k, _MISSING)}
            for sampler in self.samplers[1:] if new else ():
                for own, _ in self._pair_layers(sampler, self.samplers[0])[depth : depth + 1]:
                    if any(vars(own).get(name) is not old.get(name) for name in new):
                        self.has_own_shares = False
                    vars(own).update(new)
        self._note_attributes()

    def _restore(self, rank: int, copied: Any) -> None:
        """Give a rank its own objects for the attributes that it shares, from a copy of rank 0's sampler."""
        layers = zip(list_layers(self.samplers[rank]), list_layers(copied), strict=False)
        for (layer, source), shared in zip(layers, self._attributes, strict=False):
            own = vars(layer)
            names = [name for name in shared if own.get(name, _MISSING) is shared[name]]
            own.update({name: vars(source)[name] for name in names})
            if any(name in _LINKS and hasattr(own[name], "__dict__") for name in names):
                break  # The inner layers are copies already.

    def _release(self, rank: int) -> None:
        """Let a rank share the attributes in which it equals rank 0."""
        for own, first, names in self._list_pairs(rank):
            both = names & own.keys() & first.keys()
            own.update({name: first[name] for name in both if are_equal(own[name], first[name])})

    def _follow_first(self, rank: int) -> None:
        """Give a rank that has not run the attributes of rank 0."""
        layers = zip(list_layers(self.samplers[rank]), list_layers(self.samplers[0]), strict=False)
        for (layer, first), old in list(zip(layers, self._attributes, strict=False)):
            own = vars(layer)
            links = {name for name in _LINKS if own.get(name) is not old.get(name)}
            own.update({name: value for name, value in vars(first).items() if name not in links})
