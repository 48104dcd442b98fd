"""The time of one all-reduce training step against the number of workers."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

import numpy as np

from shoal.errors import UsageError
from shoal.study.network import LinkClass, NetworkTopology
from shoal.sync.allreduce import AllReduce

_PAUSE_FACTOR = 5
# Of a step. Backward has two thirds of the passes' arithmetic, and the optimizer and the data take time too.
_BACKWARD_SHARE = 0.55
LINKS = {
    "local": NetworkTopology().intra,
    "1gbe": NetworkTopology().inter,
    "10gbe": LinkClass(latency_seconds=5e-5, bytes_per_second=1.17e9),
    "100gbe": LinkClass(latency_seconds=1e-5, bytes_per_second=11.7e9),
}
_NUMBER = r"(\d{1,12}(?:\.\d{1,9})?)"
_LINK = re.compile(rf"{_NUMBER} ?([kKmMgG]?)((?i:bit(?:/s)?|bps)|b/s|B/s)(?:, ?{_NUMBER} ?ms)?")
_PAYLOAD_SHARE = LINKS["1gbe"].bytes_per_second * 8 / 1e9


def parse_link(text: str) -> LinkClass:
    """Parse a key of ``LINKS``, or a rate with an optional latency, such as ``10mbit,20ms``.

    A rate has the share of payload and, by default, the latency of Gigabit Ethernet.
    """
    if text.lower() in LINKS:
        return LINKS[text.lower()]
    match = _LINK.fullmatch(text.strip())
    if match is None or not float(match[1]) or match[3] == "Bps":
        raise UsageError(
            f"Unknown link {text!r}. Expected {', '.join(LINKS)}, a rate such as 10mbit or 5MB/s, or "
            "a rate and a latency such as 10mbit,20ms."
        )
    rate = float(match[1]) * 1000 ** ["", "k", "m", "g"].index(match[2].lower())
    return LinkClass(
        latency_seconds=float(match[4]) / 1e3 if match[4] else LINKS["1gbe"].latency_seconds,
        bytes_per_second=_PAYLOAD_SHARE * rate / (1 if match[3] == "B/s" else 8),
    )


@dataclass(frozen=True, kw_only=True)
class StepTime:
    """t(w) = compute_seconds + (w - 1) worker_seconds + T - overlap_share min(T, backward pass).

    T = 2 transfer_seconds (w - 1) / w is the transfer of a ring all-reduce. With n equal buckets, the
    backward pass and the transfer form a pipeline, which hides (n - 1) / n of the shorter one.

    Attributes:
        transfer_seconds: The time to send all gradients once.
        overlap_share: The share of the gradients outside the largest bucket.
    """

    compute_seconds: float
    worker_seconds: float = 0.0
    transfer_seconds: float = 0.0
    overlap_share: float = 0.0

    def _ring_seconds(self, workers: int) -> float:
        return 2 * self.transfer_seconds * (workers - 1) / workers

    def communication_seconds(self, workers: int) -> float:
        """Return the time that communication adds to a step."""
        ring = self._ring_seconds(workers)
        hidden = self.overlap_share * min(ring, _BACKWARD_SHARE * self.compute_seconds)
        return (workers - 1) * self.worker_seconds + ring - hidden

    def _find_compute_seconds(self, workers: int, seconds: float) -> float:
        """Invert :meth:`seconds`."""
        ring, share = self._ring_seconds(workers), self.overlap_share
        rest = seconds - (workers - 1) * self.worker_seconds - ring
        return min(rest + share * ring, rest / (1 - share * _BACKWARD_SHARE))

    def seconds(self, workers: int) -> float:
        return self.compute_seconds + self.communication_seconds(workers)

    def with_link(
        self, name: str, gradient_bytes: float, largest_tensor_bytes: int = 0
    ) -> StepTime:
        """Take the communication cost from a link, as :func:`parse_link` takes it."""
        link = parse_link(name)
        bucket_bytes = max(AllReduce.bucket_bytes, largest_tensor_bytes)  # No tensor is split.
        return replace(
            self,
            worker_seconds=2 * link.latency_seconds,
            transfer_seconds=gradient_bytes / link.bytes_per_second,
            overlap_share=1 - bucket_bytes / max(gradient_bytes, bucket_bytes),
        )

    def calibrate(self, measured: dict[int, float]) -> StepTime:
        """Fit a line to step times by worker count. One count keeps the communication cost."""
        if len(measured) == 1:
            ((workers, seconds),) = measured.items()
            fitted = replace(self, compute_seconds=self._find_compute_seconds(workers, seconds))
        else:
            added, times = np.array(list(measured)) - 1, np.array(list(measured.values()))
            slope = max(float(np.polyfit(added, times, 1)[0]), 0.0)
            fitted = StepTime(
                compute_seconds=float(np.mean(times - slope * added)), worker_seconds=slope
            )
        if fitted.compute_seconds <= 0:
            raise UsageError(
                "Communication would take longer than the run's whole step. Use a run on one "
                "worker, or --step-seconds."
            )
        return fitted


def _average(times: np.ndarray) -> float:
    # Step times are skewed, so their median would underestimate the total.
    return float(times[times <= _PAUSE_FACTOR * np.median(times)].mean())


def summarize_steps(
    seconds: np.ndarray, workers: np.ndarray, global_batch: np.ndarray
) -> tuple[int, dict[int, float]]:
    """Return a run's usual local batch and its mean step time by worker count, without pauses."""
    times, counts, local = np.diff(seconds), workers[1:], (global_batch / workers)[1:].round()
    steady = (np.diff(workers) == 0) & (times > 0) & (local >= 1)
    if not steady.any():
        raise UsageError("The run has too few steps to time. Use --step-seconds instead of --run.")
    usual = int(np.bincount(local[steady].astype(int)).argmax())
    steady &= local == usual
    return usual, {int(w): _average(times[steady & (counts == w)]) for w in set(counts[steady])}
