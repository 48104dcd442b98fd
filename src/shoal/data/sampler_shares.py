"""Split a script's own ``DistributedSampler``, such as a validation's, among the present workers.

A sampler *follows* the workers if it was created for this worker's rank and the number of workers. It keeps
those attributes, and has the present ones only inside ``iter`` and ``len``. A copy does not follow, and neither
does the sampler of the training data, which shoal runs for all ranks.
"""

# The user's samplers are untyped.
# pyright: reportUnknownVariableType=false, reportUnknownMemberType=false, reportUnknownArgumentType=false

from __future__ import annotations

import functools
import logging
import weakref
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any

from torch.utils.data import BatchSampler, DistributedSampler

from shoal._support.patches import Patch, Undo
from shoal.data.loaders import (
    copy_sampler,
    draws_as_distributed,
    find_padded_share,
    find_standard_share,
    using_share,
)
from shoal.data.randomness import GlobalRandomState

_log = logging.getLogger(__name__)

_METHODS = Patch(
    "`DistributedSampler.__init__`, and `__iter__` and `__len__` of it and its subclasses. Under "
    "`--world-size`, also `BatchSampler.__init__`",
    active="from `shoal.init_process_group()` to `destroy_process_group()`",
    purpose="A sampler that the script iterates itself is split among the present workers.",
)
_MAX_DEPTH = 5
_MAX_ITEMS = 1024

Position = tuple[int, int]
"""A rank and a number of workers."""
FindPosition = Callable[[Any], Position | None]
"""Returns the present position for a sampler, or None while it keeps its share."""
_FindShare = Callable[[Any, int, int], dict[str, int]]


@dataclass
class _Follower:
    """A sampler that follows the workers.

    Attributes:
        created_for: the sampler's own rank and number of ranks.
        ranks: if not None, the workers together draw the samples of this many ranks, with their padding.
        batch_limits: for each of its loaders, the batch size and the remainder at which one more sample
            makes one more batch.
        splits: for each number of workers, what gives a rank's share, or None if nothing does.
    """

    reference: weakref.ref[Any]
    created_for: Position
    find_position: FindPosition
    ranks: int | None
    batch_limits: set[tuple[int, int]] = field(default_factory=set[tuple[int, int]])
    has_unequal_shares: bool = False
    splits: dict[int, _FindShare | None] = field(default_factory=dict[int, _FindShare | None])


_followers: dict[int, _Follower] = {}  # by id, because a subclass may not be hashable
_is_suspended = ContextVar("is_suspended", default=False)


def follow_workers(
    read_position: Callable[[], Position], find_position: FindPosition, ranks: int | None = None
) -> Undo:
    """Let the samplers that are created from now on follow ``find_position``.

    Args:
        read_position: returns what ``get_rank`` and ``get_world_size`` do.
        ranks: those of ``--world-size``, whose samples a pass then has at every size.
    """
    create = vars(DistributedSampler)["__init__"]
    setup_rank, setup_size = read_position()

    # The warnings about stored ranks recognize a constructor by these two names.
    @functools.wraps(create)
    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
        create(self, *args, **kwargs)
        rank, size = read_position()
        is_own = self.rank in (rank, setup_rank) and self.num_replicas in (size, setup_size)
        if is_own and not type(self).__module__.startswith("shoal."):
            _add_follower(self, find_position, ranks)

    create_batches = vars(BatchSampler)["__init__"]

    @functools.wraps(create_batches)
    def note_batch_size(self: Any, *args: Any, **kwargs: Any) -> None:
        create_batches(self, *args, **kwargs)
        if (follower := _followers.get(id(self.sampler))) is not None:
            remainder = self.batch_size - 1 if self.drop_last else 0
            follower.batch_limits.add((self.batch_size, remainder))

    def undo() -> None:
        _METHODS.undo()
        _followers.clear()

    _METHODS.set(DistributedSampler, "__init__", __init__)
    if ranks is not None:
        _METHODS.set(BatchSampler, "__init__", note_batch_size)
    return undo


def has_followers() -> bool:
    """Whether the script has a sampler, other than the training data's, that follows the workers."""
    return bool(_followers)


def _add_follower(sampler: Any, find_position: FindPosition, ranks: int | None) -> None:
    key = id(sampler)
    reference = weakref.ref(sampler, lambda _, pop=_followers.pop: pop(key, None))
    _followers[key] = _Follower(
        reference, (sampler.rank, sampler.num_replicas), find_position, ranks
    )
    kind: Any = type(sampler)
    for name, wrap in (("__iter__", _wrap_iter), ("__len__", _wrap_len)):
        if not hasattr(method := getattr(kind, name), "follows_workers"):
            wrapper: Any = functools.wraps(method)(wrap(method))
            wrapper.follows_workers = True
            _METHODS.set(kind, name, wrapper)


def _wrap_iter(iterate: Callable[[Any], Iterator[Any]]) -> Callable[[Any], Iterator[Any]]:
    def iterate_share(sampler: Any) -> Iterator[Any]:
        if not (share := find_present_share(sampler)):
            return iterate(sampler)
        with using_share(sampler, share):
            return iter(list(iterate(sampler)))  # A generator would read the attributes later.

    return iterate_share


def _wrap_len(count: Callable[[Any], int]) -> Callable[[Any], int]:
    def count_share(sampler: Any) -> int:
        if not (share := find_present_share(sampler)):
            return count(sampler)
        with using_share(sampler, share):
            return count(sampler)

    return count_share


def find_present_share(sampler: Any) -> dict[str, int]:
    """Return a sampler's attributes for the present workers, or none if it keeps its own."""
    follower = _followers.get(id(sampler))
    if follower is None or _is_suspended.get():
        return {}
    position = follower.find_position(sampler)
    is_reassigned = (sampler.rank, sampler.num_replicas) != follower.created_for
    if position is None or is_reassigned:
        return {}
    if follower.ranks is not None and (share := _find_share_of_ranks(sampler, follower, position)):
        return share
    if position == follower.created_for:
        return {}
    rank, size = position
    if size not in follower.splits:
        follower.splits[size] = _choose_split(sampler, size)
    if (find_share := follower.splits[size]) is None:
        return {}
    return find_share(sampler, rank, size)


def _find_share_of_ranks(sampler: Any, follower: _Follower, position: Position) -> dict[str, int]:
    """Return a share of the samples of ``follower.ranks`` ranks, or none if the sampler cannot give those."""
    follower.has_unequal_shares = False
    own = find_standard_share(sampler, sampler.rank, sampler.num_replicas)
    is_standard = all(getattr(sampler, name) == value for name, value in own.items())
    if follower.ranks is None or not (is_standard and draws_as_distributed(sampler)):
        return {}
    share = find_padded_share(sampler, *position, ranks=follower.ranks)
    fewest, rest = divmod(share["total_size"], position[1])
    # A loop may make a collective for each batch, so all workers need equally many.
    if rest and any(fewest % size == remainder for size, remainder in follower.batch_limits):
        _log.warning(
            "%d workers cannot divide the %d samples of a sampler's pass into equally many batches, so they "
            "repeat other samples than %d ranks would. A validation's figures then differ a little. "
            "fleet.evaluate counts each sample once at any size.",
            position[1],
            share["total_size"],
            follower.ranks,
        )
        return {}
    follower.has_unequal_shares = bool(rest)
    return share


def has_unequal_shares() -> bool:
    """Whether a sampler's latest pass has given some workers one more sample than others."""
    return any(follower.has_unequal_shares for follower in _followers.values())


def _find_unpadded_share(sampler: Any, rank: int, ranks: int) -> dict[str, int]:
    total = sampler.total_size
    own = len(range(rank, total, ranks))
    return {"rank": rank, "num_replicas": ranks, "num_samples": own, "total_size": total}


def _choose_split(sampler: Any, size: int) -> _FindShare | None:
    """Return the first way to split a sampler under which ``size`` ranks draw what its own ranks would."""
    own = sampler.rank, sampler.num_replicas
    fitting = [
        find_share
        for find_share in (find_standard_share, _find_unpadded_share)
        if all(getattr(sampler, name) == value for name, value in find_share(sampler, *own).items())
    ]
    if type(sampler) is DistributedSampler and find_standard_share in fitting:
        return find_standard_share
    inexact: list[_FindShare] = []
    for find_share in fitting:
        before = _draw_all_ranks(sampler, find_share, sampler.num_replicas)
        after = _draw_all_ranks(sampler, find_share, size)
        if before is None or after is None:
            continue
        only_pads = after.count < before.count + size
        if only_pads and after.indices == before.indices:
            if after.has_true_lengths:
                return find_share
            inexact.append(find_share)
    if inexact:
        return inexact[0]
    _log.warning(
        "%s cannot be split among the present %d worker(s), so it keeps the share of rank %d of %d, and "
        "a pass misses or repeats samples. Create it before each pass, from torch.distributed.get_rank() "
        "and get_world_size().",
        type(sampler).__name__,
        size,
        *own,
    )
    return None


@dataclass(frozen=True)
class _Drawn:
    """What all ranks draw in one pass. ``count`` includes repeats."""

    indices: set[Any]
    count: int
    has_true_lengths: bool


def _draw_all_ranks(sampler: Any, find_share: _FindShare, ranks: int) -> _Drawn | None:
    """Run a copy as each rank. Return None if one fails or does not end, or if all draw the same."""
    most = max(sampler.total_size, len(sampler.dataset))
    start = GlobalRandomState()
    indices: set[Any] = set()
    count = 0
    has_true_lengths = True
    first: list[Any] = []
    for rank in range(ranks):
        try:
            other = copy_sampler(sampler, sampler.dataset)
            vars(other).update(find_share(sampler, rank, ranks))
            drawn = list(islice(other, most + 1))
            indices.update(chain.from_iterable(i if isinstance(i, list) else [i] for i in drawn))
            has_true_lengths &= len(other) == len(drawn)
        except Exception:
            return None
        finally:
            start.restore()
        if len(drawn) > most or (len(drawn) > 1 and drawn == first):
            return None
        first = first or drawn
        count += len(drawn)
    return _Drawn(indices, count, has_true_lengths)


def keep_shares(owner: object) -> None:
    """Let the samplers in a loader, a sampler or a stream keep the shares that they were created with."""
    for key in _find_followers(owner):
        _followers.pop(key, None)


def follow_position(owner: object, find_position: FindPosition) -> None:
    """Let the samplers in a loader follow another position."""
    for key in _find_followers(owner):
        _followers[key].find_position = find_position
        _followers[key].ranks = None


@contextmanager
def keeping_shares() -> Generator[None]:
    """Let every sampler keep its share inside the block."""
    token = _is_suspended.set(True)
    try:
        yield
    finally:
        _is_suspended.reset(token)


def _find_followers(owner: object) -> set[int]:
    """Search the iterables that an iterable holds, and so on."""
    seen: set[int] = set()
    level: list[Any] = [owner] if _followers else []
    for _ in range(_MAX_DEPTH):
        new = {id(v): v for v in level if id(v) not in seen and hasattr(type(v), "__iter__")}
        seen.update(new)
        level = [part for value in new.values() for part in _list_parts(value)]
    return seen.intersection(_followers)


def _list_parts(value: Any) -> list[Any]:
    items: Any = value.values() if type(value) is dict else value
    if type(value) in (dict, list, tuple):
        return list(items) if len(items) <= _MAX_ITEMS else []
    return list(getattr(value, "__dict__", {}).values())
