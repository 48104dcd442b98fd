"""Arithmetic on spans of sample positions. The launcher uses it, so it must not import torch."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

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
