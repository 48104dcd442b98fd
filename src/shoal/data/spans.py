"""Arithmetic on sample positions: spans, the cursor of an all-reduce run, and a group's segment.

The launcher uses it, so it must not import torch.

The cursor counts committed samples. With n samples per epoch, cursor = epoch * n + offset, and position p
holds the sample ``order(p % n, epoch=p // n)``. The cursor does not depend on the number of workers, so
a run can continue with any number.

The functions of the cursor raise ValueError if cursor < 0, n < 1 or global_batch < 1.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from shoal.errors import UsageError

Span = tuple[int, int]
"""A half-open range of positions."""
LostPolicy = Literal["discard", "again"]


def span_length(spans: Iterable[Span]) -> int:
    """Count the positions in the spans."""
    return sum(stop - start for start, stop in spans)


def clip_spans(spans: Iterable[Span], within: Span) -> list[Span]:
    """Return the parts of the spans that lie inside ``within``."""
    clipped = ((max(start, within[0]), min(stop, within[1])) for start, stop in spans)
    return [(start, stop) for start, stop in clipped if start < stop]


def take_first(spans: Iterable[Span], count: int) -> list[Span]:
    """Return the first ``count`` positions, or all if there are fewer."""
    taken: list[Span] = []
    for start, stop in spans:
        size = min(stop - start, count)
        count -= size
        if size:
            taken.append((start, start + size))
    return taken


def drop_first(spans: Iterable[Span], count: int) -> list[Span]:
    """Return all but the first ``count`` positions."""
    rest: list[Span] = []
    for start, stop in spans:
        size = min(stop - start, count)
        count -= size
        if start + size < stop:
            rest.append((start + size, stop))
    return rest


def epoch_of(cursor: int, n: int) -> int:
    """Return the epoch of the next sample, counted from 0.

    Example:
        >>> epoch_of(9, 10), epoch_of(10, 10)
        (0, 1)
    """
    _check(cursor, n)
    return cursor // n


def offset_of(cursor: int, n: int) -> int:
    """Return the number of samples committed in the current epoch.

    Example:
        >>> offset_of(9, 10), offset_of(10, 10)
        (9, 0)
    """
    _check(cursor, n)
    return cursor % n


def epoch_end(cursor: int, n: int) -> int:
    """Return the position just past the current epoch.

    Example:
        >>> epoch_end(9, 10), epoch_end(10, 10)
        (10, 20)
    """
    return (epoch_of(cursor, n) + 1) * n


def step_span(cursor: int, n: int, global_batch: int) -> range:
    """Return the positions of the next step.

    The last batch of an epoch is short. It is never dropped, padded or filled from the next epoch.

    Example:
        >>> step_span(0, 10, 4), step_span(8, 10, 4)
        (range(0, 4), range(8, 10))
    """
    _check(cursor, n, global_batch)
    return range(cursor, min(cursor + global_batch, epoch_end(cursor, n)))


def steps_left(cursor: int, n: int, global_batch: int) -> int:
    """Return the number of steps left in the current epoch, at least 1.

    Example:
        >>> steps_left(0, 10, 4), steps_left(8, 10, 4)
        (3, 1)
    """
    _check(cursor, n, global_batch)
    return -(-(epoch_end(cursor, n) - cursor) // global_batch)


def _check(cursor: int, n: int, global_batch: int = 1) -> None:
    if global_batch < 1:
        raise ValueError(f"global_batch must be at least 1, got {global_batch}.")
    if n < 1:
        raise ValueError(f"n must be at least 1, got {n}.")
    if cursor < 0:
        raise ValueError(f"cursor must be at least 0, got {cursor}.")


@dataclass(frozen=True, kw_only=True)
class GroupSegment:
    """One group's segment. The group counts its own positions, with ``size`` of them per epoch.

    Raises:
        UsageError: There are fewer samples than groups.

    Example:
        >>> parts = [GroupSegment(group=g, groups=3, samples=10) for g in range(3)]
        >>> [(part.start, part.size) for part in parts]
        [(0, 3), (3, 3), (6, 4)]
        >>> parts[2].position(4 + 1)
        17
    """

    group: int
    groups: int
    samples: int

    def __post_init__(self) -> None:
        if self.samples < self.groups:
            raise UsageError(
                f"The dataset has {self.samples} samples for {self.groups} groups, and each needs at "
                "least one. Use fewer --groups."
            )

    @property
    def start(self) -> int:
        """Offset of the segment within an epoch."""
        return self.samples * self.group // self.groups

    @property
    def size(self) -> int:
        """Number of samples in the segment."""
        return self.samples * (self.group + 1) // self.groups - self.start

    def position(self, own: int) -> int:
        """Convert one of the group's positions to a global position."""
        epoch, offset = divmod(own, self.size)
        return epoch * self.samples + self.start + offset

    def match_progress(self, cursor: int, other: GroupSegment) -> int:
        """Convert another group's cursor to the same fraction of this segment."""
        epoch, offset = divmod(cursor, other.size)
        return epoch * self.size + offset * self.size // other.size
