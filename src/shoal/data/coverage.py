"""The sample positions that a set of weights accounts for.

Every replica, center variable, push, leader snapshot and checkpoint carries a :class:`Coverage`:

1. A step adds its positions.
2. Merging weights takes the union.
3. Replacing weights replaces the coverage.

What is left to train therefore follows from the weights that survive (:mod:`shoal.data.ledger`).
The launcher uses this module, so it must not import torch.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise

from shoal.data.spans import Span, clip_spans, drop_first, span_length, take_first


@dataclass(frozen=True)
class Coverage:
    """An immutable set of positions, as sorted spans with gaps between them. Create it with :meth:`of`.

    Example:
        >>> trained = Coverage.of([(0, 4), (8, 12)]) | Coverage.of([(4, 6)])
        >>> trained.size, trained.prefix, trained.encode()
        (10, 6, '0-6,8-12')
        >>> (Coverage.of([(0, 16)]) - trained).slice(1, 4).spans
        ((7, 8), (12, 14))
    """

    spans: tuple[Span, ...] = ()

    @classmethod
    def of(cls, spans: Iterable[Span]) -> Coverage:
        """Return the positions of spans that may overlap and come in any order."""
        merged: list[Span] = []
        for start, stop in sorted(spans):
            if merged and start <= merged[-1][1]:
                merged[-1] = (merged[-1][0], max(stop, merged[-1][1]))
            elif start < stop:
                merged.append((start, stop))
        return cls(tuple(merged))

    @classmethod
    def union(cls, parts: Iterable[Coverage]) -> Coverage:
        """Return the positions that any of the parts has."""
        return cls.of(span for part in parts for span in part.spans)

    def __or__(self, other: Coverage) -> Coverage:
        return Coverage.of(self.spans + other.spans)

    def __sub__(self, other: Coverage) -> Coverage:
        kept: list[Span] = []
        removed = iter(other.spans)
        cut = next(removed, None)
        for start, stop in self.spans:
            while cut is not None and cut[0] < stop:
                if start < cut[0]:
                    kept.append((start, cut[0]))
                start = max(start, cut[1])
                if cut[1] > stop:
                    break
                cut = next(removed, None)
            if start < stop:
                kept.append((start, stop))
        return Coverage(tuple(kept))

    def __bool__(self) -> bool:
        return bool(self.spans)

    @property
    def size(self) -> int:
        """The number of positions."""
        return span_length(self.spans)

    @property
    def prefix(self) -> int:
        """The lowest position that is missing."""
        return self.spans[0][1] if self.spans and self.spans[0][0] == 0 else 0

    def within(self, span: Span) -> Coverage:
        """Return the positions inside ``span``."""
        return Coverage(tuple(clip_spans(self.spans, span)))

    def slice(self, first: int, last: int) -> Coverage:
        """Return the positions whose indices in ascending order are ``first`` to ``last``, exclusive."""
        return Coverage(tuple(drop_first(take_first(self.spans, last), first)))

    def split_epochs(self, epoch_size: int) -> list[Span]:
        """Return the spans, cut where an epoch ends: a micro-batch is read from one epoch's order."""
        return [
            span
            for start, stop in self.spans
            for span in pairwise(
                [start, *range(start - start % epoch_size + epoch_size, stop, epoch_size), stop]
            )
        ]

    def encode(self) -> str:
        """Return the text that messages, HTTP headers and checkpoints carry."""
        return ",".join(f"{start}-{stop}" for start, stop in self.spans)

    @classmethod
    def decode(cls, text: str) -> Coverage:
        """Invert :meth:`encode`, raising ValueError for any other text."""
        spans = [tuple(map(int, part.split("-"))) for part in text.split(",")] if text else []
        if any(len(span) != 2 or span[0] >= span[1] for span in spans):
            raise ValueError(f"expected ranges such as '0-6,8-12', got {text[:80]!r}")
        return cls.of((span[0], span[1]) for span in spans)


EMPTY = Coverage()
