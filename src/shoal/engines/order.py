from __future__ import annotations

import numpy as np
import numpy.typing as npt

from shoal.data import Order
from shoal.errors import UsageError

Indices = npt.NDArray[np.int64]

_AHEAD = 8192
"""Maximum positions to precompute: enough to amortize NumPy calls, few enough to stay in cache."""


class TrialOrder:
    """A trial's batches, as a function of its seed and the step only.

    Step t uses positions [tB, (t + 1)B) of the concatenated epochs of ``shoal.data.Order``. A batch
    may span epochs.

    Example:
        >>> order = TrialOrder(seed=1, samples=10, global_batch=4)
        >>> sorted(order.take(0, 5).reshape(-1).tolist()) == sorted(list(range(10)) * 2)
        True
    """

    def __init__(self, *, seed: int, samples: int, global_batch: int) -> None:
        if samples < 1 or global_batch < 1:
            raise UsageError(
                f"samples and global_batch must be at least 1, got {samples} and {global_batch}."
            )
        self._seed, self._samples, self._batch = seed, samples, global_batch
        self._start = 0
        self._ahead: Indices = np.empty(0, dtype=np.int64)

    def take(self, step: int, steps: int) -> Indices:
        """Return read-only indices of shape (steps, global_batch), starting at ``step``."""
        start, stop = step * self._batch, (step + steps) * self._batch
        if not (self._start <= start and stop <= self._start + len(self._ahead)):
            # Double the lookahead each time, so short trials compute few positions.
            self._start, end = start, max(stop, start + min(_AHEAD, 2 * len(self._ahead)))
            if self._samples <= _AHEAD:  # a whole epoch takes no more calls than part of one
                self._start -= start % self._samples
                end += -end % self._samples
            self._ahead = _stream(self._seed, self._samples, self._start, end)
        part = self._ahead[start - self._start : stop - self._start]
        return part.reshape(steps, self._batch)


def _stream(seed: int, samples: int, start: int, stop: int) -> Indices:
    """Return positions ``start:stop`` of the concatenated epochs."""
    pieces: list[Indices] = []
    while start < stop:
        number, offset = divmod(start, samples)
        end = min(samples, offset + stop - start)
        pieces.append(Order(n=samples, seed=seed, epoch=number).take(offset, end))
        start += end - offset
    return pieces[0] if len(pieces) == 1 else np.concatenate(pieces)
