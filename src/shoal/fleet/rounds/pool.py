"""Split a lease into optimizer steps and micro-batches."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate

from shoal.data.allocator import Span, span_length
from shoal.data.shares import shares


@dataclass(frozen=True, kw_only=True)
class Portions:
    """Each rank's sample count and local batch, and the steps that the longest lease takes."""

    counts: tuple[int, ...]
    sizes: tuple[int, ...]
    steps: int


def portions(
    free: int, *, steps: int, global_batch: int, micro_batch: int, workers: int
) -> Portions:
    """Split up to ``steps`` steps of the ``free`` samples between ranks, as all-reduce would.

    The last step of an epoch is short, so some ranks may have no samples in it.

    Example:
        >>> portions(20, steps=8, global_batch=8, micro_batch=4, workers=2)
        Portions(counts=(12, 8), sizes=(4, 4), steps=3)
    """
    sizes = step_sizes(global_batch, micro_batch, workers)
    full = min(steps, free // global_batch)
    rest = free - full * global_batch if full < steps else 0
    last = _fitted(step_sizes(rest, micro_batch, workers), sizes)
    counts = tuple(full * size + more for size, more in zip(sizes, last, strict=True))
    return Portions(counts=counts, sizes=sizes, steps=full + (rest > 0))


def step_sizes(samples: int, micro_batch: int, workers: int) -> tuple[int, ...]:
    """Return each rank's share of a step."""
    return tuple(
        sum(len(piece) for piece in dealt) for dealt in shares(samples, micro_batch, workers)
    )


def _fitted(counts: Sequence[int], room: Sequence[int]) -> list[int]:
    """Cap each rank at its local batch, which a short step's micro-batch split can exceed."""
    fitted = [min(count, most) for count, most in zip(counts, room, strict=True)]
    over = sum(counts) - sum(fitted)
    for rank, most in enumerate(room):
        more = min(over, most - fitted[rank])
        fitted[rank] += more
        over -= more
    return fitted


class Lease:
    """One worker's leased positions, split into steps of ``size``. Trailing steps may be empty."""

    def __init__(self, spans: Sequence[Span], *, size: int, micro_batch: int, steps: int) -> None:
        self._todo = list(_pieces(spans, max(1, size), micro_batch))
        self._ends = [0, *accumulate(span_length(pieces) for pieces in self._todo)]
        self.steps = steps
        self.done = 0

    @property
    def drawn(self) -> int:
        """Samples in the completed steps."""
        return self._ends[min(self.done, len(self._todo))]

    @property
    def is_over(self) -> bool:
        """Whether all steps are done."""
        return self.done >= self.steps

    @property
    def has_samples(self) -> bool:
        """Whether the next step has samples."""
        return self.done < len(self._todo)

    def next_step(self) -> tuple[Span, ...]:
        """Return the micro-batches of the next step."""
        return tuple(self._todo[self.done]) if self.has_samples else ()

    def after(self, index: int) -> list[Span]:
        """Return the micro-batches to prefetch after number ``index`` of the next step."""
        rest = [piece for pieces in self._todo[self.done + 1 :] for piece in pieces]
        return [*self.next_step()[index + 1 :], *rest]


def _pieces(spans: Sequence[Span], size: int, micro_batch: int) -> list[list[Span]]:
    steps: list[list[Span]] = []
    room = 0
    for start, stop in spans:
        while start < stop:
            if not room:
                steps.append([])
                room = size
            cut = min(stop, start + min(room, micro_batch - (size - room) % micro_batch))
            steps[-1].append((start, cut))
            room -= cut - start
            start = cut
    return steps
