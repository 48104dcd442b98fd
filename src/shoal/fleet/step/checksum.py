"""Compare a checksum between workers through a float32 sum."""

from __future__ import annotations

from collections.abc import Sequence

# Sums of squared 6-bit digits are exact in float32 for up to 4,096 workers.
_DIGITS, _DIGIT_BITS = 4, 6
CHECKSUM_SLOTS = 2 * _DIGITS

DATA_MISMATCH = (
    "The sampler or stream differs between workers at step {step}, so samples would be skipped or "
    "repeated. Give it the same seed and files on every worker, and do not split it by rank: shoal does "
    "that. For a stream that cannot repeat its samples, pass replayable=False. If only their "
    'augmentation differs, pass worker_data="unchecked".'
)


def encode_checksum(checksum: int) -> list[float]:
    """Return the checksum's low digits and their squares, to be summed over workers."""
    digits = [float((checksum >> (_DIGIT_BITS * i)) % 2**_DIGIT_BITS) for i in range(_DIGITS)]
    return [*digits, *(digit**2 for digit in digits)]


def checksums_agree(summed: Sequence[float], workers: int) -> bool:
    """Whether each digit has zero variance. All workers get the same answer."""
    return all(workers * summed[_DIGITS + i] == summed[i] ** 2 for i in range(_DIGITS))
