"""Keep a plain loop's batch number in line with the fleet's progress under a sync rule.

Scripts compute their rate from ``epoch + index / len(loader)``. But a worker's share of an epoch is not its
loader's length after a resize, if it is faster than its peers, or if it trains a lost worker's samples. Its
number therefore jumps back or forward now and then. It jumps by whole updates, so that a test such as
``(index + 1) % accumulation`` keeps working.
"""

from __future__ import annotations

import math

# The number may be off by this share of an epoch, because each jump costs a search for an enumerate().
_TOLERANCE = 1 / 32


def choose_shift(count: int, *, share: float, length: int, accumulation: int) -> int:
    """Return what to subtract from a worker's ``count`` of batches, before it begins an update.

    Workers that step together get the same result, however long each has been a member.

    Args:
        share: Of the epoch, that the whole fleet has trained.
        length: The batches that the script expects in an epoch.
        accumulation: The batches of an update.

    Example:
        >>> [count - choose_shift(count, share=0.5, length=20, accumulation=4) for count in (8, 12, 24)]
        [8, 12, 12]
        >>> 20 - choose_shift(20, share=0.95, length=20, accumulation=4)
        16
    """
    lead = count - share * length
    jump = accumulation * math.ceil(_TOLERANCE * length / accumulation)
    shift = jump * math.trunc(lead / jump)
    index = count - shift
    if index + accumulation > length and (index >= length or lead - shift >= 1):
        updates = math.ceil((index + accumulation - length) / accumulation)
        shift += accumulation * min(updates, index // accumulation)
    return shift
