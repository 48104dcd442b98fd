"""Speed and memory of the sample order.

- ``order_*``: time of ``Order.take`` on one core, including construction. If an epoch fits in
  memory, the baseline is ``torch.randperm(n)``, which can only produce all indices at once.
- ``order_peak``: peak allocation for a million positions out of 2**40 - 3 samples, against 60,000
  samples. The ratio is 1 if memory does not grow with the dataset.
"""

from __future__ import annotations

import json
import time
import tracemalloc
from collections.abc import Callable

import numpy as np
import torch

from benchmarks.pairing import Row, measured, paired
from shoal.data import Order

PAIRS = 15
WARM_UP = 2
POSITIONS = 1_000_000
UNIT = "seconds per million indices"


def run() -> list[dict[str, object]]:
    """Measure all rows. This takes about ten seconds on one core."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        rows = [
            compare_with_randperm("order_60k", 60_000),
            time_large_epoch("order_2p40", 2**40 - 3),
            compare_with_randperm("order_pow2plus1", 2**20 + 1),
            time_large_epoch("order_2p39plus1", 2**39 + 1),
            measure_peak(),
        ]
    finally:
        torch.set_num_threads(threads)
    return [row.as_dict() for row in rows]


def compare_with_randperm(name: str, n: int) -> Row:
    """Time a whole epoch, alternating with ``torch.randperm``."""
    generator = torch.Generator()
    ours: list[float] = []
    theirs: list[float] = []
    for epoch in range(WARM_UP + PAIRS):
        ours.append(time_indices(lambda epoch=epoch: Order(n=n, seed=0, epoch=epoch).take(0, n), n))
        theirs.append(time_indices(lambda: torch.randperm(n, generator=generator), n))
    return paired(
        name,
        UNIT,
        ours[WARM_UP:],
        theirs[WARM_UP:],
        peer=f"torch.randperm({n}), which stores the whole epoch",
        note=format_rate(ours[WARM_UP:]),
    )


def time_large_epoch(name: str, n: int) -> Row:
    """Time the first million positions of an epoch that does not fit in memory."""
    values = [
        time_indices(
            lambda epoch=epoch: Order(n=n, seed=0, epoch=epoch).take(0, POSITIONS), POSITIONS
        )
        for epoch in range(WARM_UP + PAIRS)
    ][WARM_UP:]
    return measured(name, UNIT, values, note=format_rate(values))


def format_rate(values: list[float]) -> str:
    return f"{1 / np.median(values):.1f} million indices/s, best {1 / min(values):.1f}"


def time_indices(call: Callable[[], object], indices: int) -> float:
    """Return seconds per million indices, repeating short calls."""
    calls = max(1, POSITIONS // indices)
    start = time.perf_counter()
    for _ in range(calls):
        call()
    return (time.perf_counter() - start) * 1e6 / (calls * indices)


def measure_peak() -> Row:
    """Measure peak bytes while looking up an array of a million positions."""
    peaks: list[float] = []
    for n in (60_000, 2**40 - 3, 60_000):
        positions = np.arange(POSITIONS, dtype=np.int64) % n
        tracemalloc.start()
        try:
            Order(n=n, seed=0, epoch=1)[positions]
            peaks.append(float(tracemalloc.get_traced_memory()[1]))
        finally:
            tracemalloc.stop()
    return paired(
        "order_peak",
        "bytes",
        peaks[1:2],
        peaks[2:3],
        peer="the same positions at n = 60,000",
        note=f"{8 * POSITIONS} of them are the output",
    )


if __name__ == "__main__":
    print(json.dumps({"rows": run()}, indent=2))
