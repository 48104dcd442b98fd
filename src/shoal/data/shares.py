"""Split a step into micro-batches and assign them to ranks.

The micro-batches of :func:`shares` ignore the number of workers. With a constant global batch, a step
therefore has the same ones in a fleet of any size, and only the order of summation differs. Those of
:func:`split_passes` grow as the workers become fewer.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class MicroBatch:
    """Samples start <= i < stop of a step, counted from the step's first; never empty.

    ``len()`` is the number of samples.
    """

    start: int
    stop: int

    def __len__(self) -> int:
        return self.stop - self.start


def shares(samples: int, micro_batch: int, workers: int) -> list[list[MicroBatch]]:
    """Return each rank's contiguous block of micro-batches for a step of ``samples`` samples.

    Block lengths differ by at most one, with lower ranks getting more. A rank may get none. Only the
    step's last micro-batch can be short.

    Raises:
        ValueError: ``samples`` is negative, or another argument is below 1.

    Example:
        >>> [[len(m) for m in share] for share in shares(16, 4, 3)]
        [[4, 4], [4], [4]]
    """
    _check(samples, micro_batch, workers)
    return [_assign(samples, micro_batch, workers, rank) for rank in range(workers)]


def share(samples: int, micro_batch: int, workers: int, rank: int) -> list[MicroBatch]:
    """Return one rank's entry of :func:`shares` without computing the others.

    Raises:
        ValueError: An argument is out of range.

    Example:
        >>> share(10, 4, 2, 0)
        [MicroBatch(start=0, stop=4), MicroBatch(start=4, stop=8)]
    """
    _check(samples, micro_batch, workers)
    if not 0 <= rank < workers:
        raise ValueError(f"rank must be between 0 and {workers - 1}, got {rank}.")
    return _assign(samples, micro_batch, workers, rank)


def split_passes(samples: int, pass_samples: int, workers: int) -> list[list[MicroBatch]]:
    """Cut a step into passes of ``pass_samples``, and return each rank's part of every pass.

    The parts of a pass differ by at most one sample, with lower ranks getting more. Empty ones are left out.

    Example:
        >>> [[len(m) for m in share] for share in split_passes(10, 8, 3)]
        [[3, 1], [3, 1], [2]]
    """
    _check(samples, pass_samples, workers)
    assigned: list[list[MicroBatch]] = [[] for _ in range(workers)]
    for first in range(0, samples, pass_samples):
        each, extra = divmod(min(pass_samples, samples - first), workers)
        for rank in range(workers if each else extra):
            start = first + rank * each + min(rank, extra)
            assigned[rank].append(MicroBatch(start, start + each + (rank < extra)))
    return assigned


def _assign(samples: int, micro_batch: int, workers: int, rank: int) -> list[MicroBatch]:
    pieces = -(-samples // micro_batch)
    each, extra = divmod(pieces, workers)
    first = rank * each + min(rank, extra)
    last = first + each + (rank < extra)
    return [
        MicroBatch(k * micro_batch, min((k + 1) * micro_batch, samples)) for k in range(first, last)
    ]


def _check(samples: int, micro_batch: int, workers: int) -> None:
    if samples < 0:
        raise ValueError(f"samples must be at least 0, got {samples}.")
    if micro_batch < 1:
        raise ValueError(f"micro_batch must be at least 1, got {micro_batch}.")
    if workers < 1:
        raise ValueError(f"workers must be at least 1, got {workers}.")
