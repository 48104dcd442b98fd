"""A synthetic trace of spot capacity, from 1 to 16 workers.

The numbers are invented. They imitate published traces, which show sudden large losses followed by
slow, partial recovery and stable periods.
"""

from __future__ import annotations

WORKERS = (
    *(16, 16, 10, 9, 8, 8, 8, 9, 9, 11, 12, 12),
    *(16, 16, 16, 13, 6, 5, 5, 5, 7, 8, 8, 10),
    *(14, 16, 16, 9, 3, 1, 1, 2, 4, 8, 12, 16),
)
ROW_STEPS = 150


def available(step: int) -> int:
    """Return the worker count at a step. The trace repeats."""
    return WORKERS[step // ROW_STEPS % len(WORKERS)]
