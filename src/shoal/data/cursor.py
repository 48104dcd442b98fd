"""The data position of an all-reduce run: a single count of committed samples.

With n samples per epoch, cursor = epoch * n + offset, and position p holds the sample ``order(p % n,
epoch=p // n)``. The cursor does not depend on the number of workers, so a run can continue with any
number.

These functions raise ValueError if cursor < 0, n < 1 or global_batch < 1.
"""

from __future__ import annotations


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
    if global_batch < 1:
        raise ValueError(f"global_batch must be at least 1, got {global_batch}.")
    return range(cursor, min(cursor + global_batch, epoch_end(cursor, n)))


def steps_left(cursor: int, n: int, global_batch: int) -> int:
    """Return the number of steps left in the current epoch, at least 1.

    Example:
        >>> steps_left(0, 10, 4), steps_left(8, 10, 4)
        (3, 1)
    """
    if global_batch < 1:
        raise ValueError(f"global_batch must be at least 1, got {global_batch}.")
    return -(-(epoch_end(cursor, n) - cursor) // global_batch)


def _check(cursor: int, n: int) -> None:
    if n < 1:
        raise ValueError(f"n must be at least 1, got {n}.")
    if cursor < 0:
        raise ValueError(f"cursor must be at least 0, got {cursor}.")
