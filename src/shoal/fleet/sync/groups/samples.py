"""Decide which samples a group trains.

Each group owns a part of every epoch, and goes through the epochs at its own pace. It trains what no
surviving weights cover of its own part and of its *claims*. Every inter-group sync computes the claims
anew, from the reports alone, so no claim has to be undone when a group dies:

- What an empty, ended or advanced group has left of an epoch is split between the groups in that epoch. A
  group therefore syncs before it ends an epoch.
- What is missing from epochs that all groups have ended is split between all of them, and trained late.
  That needs an order that can be read again, which a sampler's or a stream's is not. There it is discarded.

Invariant: between two syncs, at most one group has a given uncovered position. A group that is missing from
a sync but has workers still has its old claims, so the others keep theirs too.

A group's cursor, which drives its schedules, advances by the size of its part in each epoch. While it has
claims, the cursor advances by less than the samples that it trains.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, asdict, dataclass, replace
from functools import lru_cache
from typing import Any

from shoal.data.coverage import EMPTY, Coverage
from shoal.data.order import MAX_SAMPLES
from shoal.data.shards import shard_span
from shoal.data.spans import Span
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.state.progress import TrainingProgress
from shoal.fleet.sync.groups.messages import GroupReport
from shoal.fleet.sync.groups.stored import StoredFields, stored
from shoal.fleet.sync.rounds.driver import SyncDriver

# A stream's stripes start short, so that a short stream is split evenly, and grow to keep coverage small.
_STRIPE_BATCHES = (1, 1024)
_CYCLES_PER_DOUBLING = 16


@dataclass(frozen=True, kw_only=True)
class EpochParts:
    """How an epoch is divided. Members share it, because a joiner has not seen the data yet.

    Attributes:
        first: The position of the epoch's first sample.
        length: Its samples; ``MAX_SAMPLES`` for a stream that has not ended.
        cuts: Group g has the offsets ``cuts[g]`` to ``cuts[g + 1]``. Empty for a stream, which has stripes.
        unit: Claims and stripes are multiples of this. A batch sampler's parts (0) are claimed whole.
    """

    first: int
    length: int
    cuts: Sequence[int]
    unit: int

    def part(self, group: int, groups: int, horizon: int = MAX_SAMPLES) -> Coverage:
        """Return a group's positions. Those of a stream end near the offset ``horizon``."""
        if self.cuts:
            return Coverage.of([(self.first + self.cuts[group], self.first + self.cuts[group + 1])])
        stop = min(self.length, 1 << horizon.bit_length())
        return _stripes(self.first, self.first + stop, self.unit, group, groups)


@lru_cache(maxsize=8)
def _stripes(start: int, stop: int, unit: int, group: int, groups: int) -> Coverage:
    spans: list[Span] = []
    shortest, longest = _STRIPE_BATCHES
    while start < stop:
        size = unit * min(longest, shortest << min(16, len(spans) // _CYCLES_PER_DOUBLING))
        spans.append((start + group * size, min(stop, start + (group + 1) * size)))
        start += groups * size
    return Coverage.of(spans)


class EpochStatus(enum.IntEnum):
    """Whether a group has samples left in its epoch."""

    TRAINING = 0
    EXHAUSTED = 1
    AT_LIMIT = 2
    """It has made ``limit_steps`` steps."""


@dataclass(eq=False)
class _DataTraits(StoredFields):
    """What a group has learned about its data.

    Attributes:
        unit: ``EpochParts.unit``. It is fixed for the run, since all groups must cut the same stripes.
        is_limited: Whether ``limit_steps`` ends its epochs.
        rereads: Whether earlier epochs can be read again.
    """

    unit: int = stored("unit", 0)
    is_limited: bool = stored("is_limited", False)
    rereads: bool = stored("rereads", False)


@dataclass(eq=False, repr=False)
class GroupSamples(StoredFields):
    """The samples of one group. All of its members hold the same state.

    Args:
        retrains: Whether samples whose updates were lost are trained again.

    Attributes:
        surviving: The coverage of the groups at the last sync.
        planned: The positions that the run was to train, as far as this group has come.
        trained: The positions that it has trained itself since a sync with all groups.
        lost: The positions whose updates were lost and that no group had claimed at the last sync.
    """

    rounds: SyncDriver
    progress: TrainingProgress
    _: KW_ONLY
    group: int
    groups: int
    retrains: bool
    status: EpochStatus = stored("status", EpochStatus.TRAINING)
    surviving: Coverage = stored("surviving", EMPTY)
    planned: Coverage = stored("planned", EMPTY)
    trained: Coverage = stored("trained", EMPTY)
    lost: Coverage = stored("lost", EMPTY)
    _claims: Coverage = stored("claims", EMPTY)
    _is_full: bool = stored("is_full", False)
    """Whether the cursor is at the epoch's end, which ``skipped`` holds back."""

    def __post_init__(self) -> None:
        self._parts: EpochParts | None = None
        self._data = _DataTraits()

    @property
    def trainable(self) -> Coverage:
        """The positions that this group could take over from others."""
        parts = self._parts
        if parts is None or parts.length == MAX_SAMPLES or self.status == EpochStatus.AT_LIMIT:
            return EMPTY
        if not self.retrains or self.rounds.shards != "shared":
            return EMPTY
        earlier = self.planned.within((0, parts.first)) if self._data.rereads else EMPTY
        return earlier | Coverage.of([(parts.first, parts.first + parts.length)])

    def _untrained(self, ahead: int = 0) -> Coverage:
        """Return the positions to train. Those of a stream include at least ``ahead`` more."""
        if (parts := self._parts) is None:
            return EMPTY
        covered = self.surviving | self.rounds.coverage
        inside = covered.within((parts.first, parts.first + parts.length)).spans
        reached = inside[-1][1] - parts.first if inside else 0
        horizon = 2 * reached + 4 * self.groups * (ahead + parts.unit)
        if parts.length < MAX_SAMPLES:
            horizon = parts.length
        return (parts.part(self.group, self.groups, horizon) | self._claims) - covered

    # Steps

    def list_next(self, source: BatchSource, wanted: int) -> Coverage:
        """Return the positions to train, having read the first ``wanted`` of them from a stream."""
        reader = source.reader
        parts = self._parts or self._divide(source)
        self._parts = parts
        self._data.is_limited = source.limit_steps is not None
        self._data.rereads = reader.rereads and not self._data.is_limited
        if not source.steps_left:
            return EMPTY
        untrained = self._untrained(wanted)
        if not untrained:
            return EMPTY
        start = untrained.spans[0][0]
        stop = untrained.slice(0, wanted).spans[-1][1]
        if not parts.cuts:
            if self.progress.data.get("offset", 0) > start - parts.first:
                self.progress.data = {}  # replay the stream for samples that it has passed
            reader.release(start - parts.first)
        if (length := reader.available(stop - parts.first)) < stop - parts.first:
            self._parts = replace(parts, length=length - length % source.multiple)
            self._claims = self._claims.within((parts.first, parts.first + self._parts.length))
            return self._untrained()
        return untrained

    def _divide(self, source: BatchSource) -> EpochParts:
        reader = source.reader
        groups = self.groups
        first = self.progress.epoch * source.epoch_size
        self._data.unit = self._data.unit or source.batching.micro_batch
        if reader.settings.is_stream:
            if not self.progress.offset and source.is_exhausted(1):
                raise source.empty_error()
            return EpochParts(first=first, length=MAX_SAMPLES, cuts=(), unit=self._data.unit)
        length = source.epoch_size
        unit = self._data.unit
        if (boundaries := reader.boundaries) is not None:
            count = len(boundaries) - 1
            unit = 0
            cuts = [boundaries[count * group // groups] for group in range(groups + 1)]
        elif self.rounds.shards == "fixed":
            cuts = [0, *(shard_span(group, n=length, parts=groups)[1] for group in range(groups))]
        elif length < MAX_SAMPLES:
            cuts = [length * group // groups for group in range(groups + 1)]
        else:
            count = reader.available(MAX_SAMPLES) // source.multiple
            cuts = [count * group // groups * source.multiple for group in range(groups + 1)]
        if not cuts[-1]:
            raise source.empty_error()
        return EpochParts(first=first, length=cuts[-1], cuts=cuts, unit=unit)

    def record_step(self, positions: Coverage, *, cursor: int) -> None:
        """Add a committed step that began at ``cursor``, and keep the group in its epoch."""
        progress = self.progress
        assert progress.samples is not None
        progress.cursor = cursor
        room = 0 if self._is_full else progress.samples - progress.offset
        advance = min(positions.size, room)
        if progress.samples < MAX_SAMPLES and not self._data.is_limited:
            advance = room * positions.size // self._untrained().size
        self.rounds.coverage |= positions
        self.trained |= positions
        progress.cursor += advance
        if advance == room and not self._is_full:
            self._is_full = True
            progress.skipped -= 1

    # Inter-group syncs

    def reconcile(
        self, reports: Sequence[GroupReport], surviving: Coverage, *, epoch_size: int
    ) -> bool:
        """Take this group's claims after a sync, and return whether it has samples left."""
        rounds = self.rounds
        self.planned |= surviving
        self.surviving = surviving if self.retrains else self.surviving | surviving
        if not rounds.averages:
            rounds.coverage |= surviving
        if len({one.group for one in reports}) == self.groups:
            self.trained = EMPTY
        # After a stop, a slower group can still train its part of an epoch that this one has ended.
        known = [one for one in reports if not one.is_new]
        epochs = [one.epoch for one in known if not one.ended] or [one.epoch for one in known]
        closed = (0, min(epochs, default=0) * epoch_size)
        late = Coverage.union(one.trainable for one in reports).within(closed) - surviving
        self.lost = (self.planned.within(closed) | self.surviving) - surviving - late
        self._claims = self._split(reports, late, epoch_size)
        return self.status != EpochStatus.AT_LIMIT and bool(self._untrained())

    def _split(self, reports: Sequence[GroupReport], late: Coverage, epoch_size: int) -> Coverage:
        """Return this group's share of what its epoch lacks an owner for, and of the ``late`` positions."""
        parts = self._parts
        epoch = self.progress.epoch
        takers = sorted({one.group for one in reports if one.trainable and one.epoch == epoch})
        if parts is None or self.group not in takers:
            return EMPTY
        # A new group starts in the epoch of the group that it copies.
        busy = {r.group for r in reports if r.is_new or (r.epoch <= epoch and not r.ended)}
        missing = {group for r in reports for group in r.alive} - {r.group for r in reports}
        if any(one.operation == "epoch" for one in reports):
            missing = set[int]()  # that sync has waited for every group that has a state
        left = [
            parts.part(group, self.groups) - self.surviving
            for group in range(self.groups)
            if group not in busy | missing
        ]
        if missing:  # it may be training its share of the last split, so do not split again
            return self._claims - (self._claims - Coverage.union([*left, late]))
        claims = _share(left, takers.index(self.group), len(takers), parts.unit)
        rereaders = sorted(
            {one.group for one in reports if one.trainable.within((0, one.epoch * epoch_size))}
        )
        if self.group in rereaders:
            claims |= _share([late], rereaders.index(self.group), len(rereaders), parts.unit)
        return claims

    def drop_claims(self) -> None:
        """Give up the claims after missing a sync, at which others may have taken them."""
        self._claims = EMPTY

    def end_epoch(self) -> None:
        """Move the cursor to the next epoch."""
        progress = self.progress
        parts = self._parts
        assert progress.samples is not None and parts is not None
        end = (progress.epoch + 1) * progress.samples
        if not self._data.is_limited:
            self.planned |= Coverage.of([(parts.first, parts.first + parts.length)])
            if progress.samples < MAX_SAMPLES and not self._is_full:
                progress.cursor += end - progress.position
        progress.skipped = end - progress.cursor
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Forget what applied to the last epoch, or to the group whose state this one has copied."""
        self.status = EpochStatus.TRAINING
        self._parts = None
        self._claims = EMPTY
        self._is_full = False

    # State

    def state_dict(self) -> dict[str, Any]:
        parts = self._parts and asdict(self._parts)
        return {**super().state_dict(), **self._data.state_dict(), "parts": parts}

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        super().load_state_dict(values)
        self._data.load_state_dict(values)
        self._parts = values["parts"] and EpochParts(**values["parts"])


def _share(parts: Sequence[Coverage], index: int, takers: int, unit: int) -> Coverage:
    """Return share ``index`` of the abandoned parts."""
    if not unit:
        return Coverage.union(parts[index::takers])
    left = Coverage.union(parts)
    units = -(-left.size // unit)
    return left.slice(units * index // takers * unit, units * (index + 1) // takers * unit)
