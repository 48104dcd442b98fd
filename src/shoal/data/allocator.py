"""Arithmetic on spans of sample positions, and the simulator's leases.

The simulator sees every worker's state, so it tracks positions directly, without :mod:`.coverage`.
A worker draws its leased positions in order. They count as *used* once it commits them at a sync
round. When a worker is released, its undrawn positions become free, and its drawn but uncommitted
(*pending*) ones are either *discarded* or freed too. At all times,

    drawn = used + discarded + pending

The launcher uses this module, so it must not import torch.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Literal

from shoal.errors import UsageError

Span = tuple[int, int]
"""A half-open range of positions."""
LostPolicy = Literal["discard", "again"]
END = 2**128
"""Larger than any position."""


@dataclass
class _Holding:
    """A worker's uncommitted spans. The counts start at its first lease."""

    spans: list[Span] = field(default_factory=list[Span])
    committed: int = 0
    drawn: int = 0

    @property
    def pending(self) -> int:
        return self.drawn - self.committed


class SampleAllocator:
    """Hands out each position to one worker at a time. Not thread-safe.

    Args:
        free: The positions available, as sorted and disjoint spans.
        fifo: Reissue freed positions in the order they were freed, instead of lowest first.

    Example:
        >>> allocator = SampleAllocator()
        >>> allocator.lease("w0", 8)
        [(0, 8)]
        >>> allocator.commit("w0", 5)
        >>> allocator.record_drawn("w0", 6)
        >>> allocator.release("w0", lost="discard")
        >>> allocator.used, allocator.discarded, allocator.lease("w1", 4)
        (5, 1, [(6, 10)])
    """

    def __init__(self, free: Iterable[Span] = ((0, END),), *, fifo: bool = False) -> None:
        self.free = merge_spans(free)
        self.used = self.discarded = 0
        self._fifo = fifo
        self._holdings: defaultdict[str, _Holding] = defaultdict(_Holding)

    @property
    def pending(self) -> int:
        """Number of positions drawn but not committed."""
        return sum(holding.pending for holding in self._holdings.values())

    @property
    def drawn(self) -> int:
        """Number of positions used, discarded or pending."""
        return self.used + self.discarded + self.pending

    @property
    def leases(self) -> dict[str, list[Span]]:
        """Each worker's uncommitted positions, in drawing order."""
        return {worker: list(holding.spans) for worker, holding in self._holdings.items()}

    def undrawn(self, worker: str) -> list[Span]:
        """Return the positions that the worker holds and has not drawn."""
        holding = self._holdings[worker]
        return drop_first(holding.spans, holding.pending)

    def lease(self, worker: str, count: int, within: Span = (0, END)) -> list[Span]:
        """Lease up to ``count`` free positions inside ``within``."""
        spans = take_first(clip_spans(self.free, within), count)
        self.grant(worker, spans)
        return spans

    def grant(self, worker: str, spans: Iterable[Span]) -> None:
        """Lease exactly these spans, which no other worker may hold."""
        holding = self._holdings[worker]
        for span in spans:
            self._remove(span)
            holding.spans.append(span)

    def draw(self, worker: str, count: int) -> list[Span]:
        """Draw and return the worker's next ``count`` positions."""
        spans = take_first(self.undrawn(worker), count)
        self.record_drawn(worker, self._holdings[worker].drawn + count)
        return spans

    def record_drawn(self, worker: str, total: int) -> None:
        """Record how many positions the worker has drawn in all. Stale totals are ignored.

        Raises:
            UsageError: The worker has not leased that many.
        """
        holding = self._holdings[worker]
        leased = holding.committed + span_length(holding.spans)
        if total > leased:
            raise UsageError(
                f"Cannot draw {total} samples: {worker} has leased {leased} positions."
            )
        holding.drawn = max(holding.drawn, total)

    def commit(self, worker: str, total: int | None = None) -> None:
        """Count the worker's first ``total`` positions as used; by default, all it has drawn."""
        holding = self._holdings[worker]
        total = holding.drawn if total is None else total
        self.record_drawn(worker, total)
        count = max(0, total - holding.committed)
        holding.spans = drop_first(holding.spans, count)
        holding.committed += count
        self.used += count

    def release(self, worker: str, *, lost: LostPolicy) -> None:
        """End the worker's lease. ``lost`` decides what happens to its pending positions."""
        freed = self.undrawn(worker)
        holding = self._holdings.pop(worker)
        if lost == "again":
            freed += take_first(holding.spans, holding.pending)
        else:
            self.discarded += holding.pending
        if self._fifo:
            self.free[-1:-1] = freed  # The last span holds the positions that were never leased.
        else:
            self.free = merge_spans([*self.free, *freed])

    def _remove(self, span: Span) -> None:
        outside = [(0, span[0]), (span[1], END)]
        self.free = [piece for free in self.free for piece in clip_spans(outside, free)]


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


def merge_spans(spans: Iterable[Span]) -> list[Span]:
    """Sort disjoint spans and join adjacent ones."""
    merged: list[Span] = []
    for start, stop in sorted(spans):
        if merged and merged[-1][1] == start:
            merged[-1] = (merged[-1][0], stop)
        elif start < stop:
            merged.append((start, stop))
    return merged
