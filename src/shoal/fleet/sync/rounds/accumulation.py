"""Combine a plain loop's batches into the optimizer steps that a sync rule counts.

Each batch of a plain loop is a step of the fleet, also if the script only accumulates its gradient. A rule's
period and its scores are in optimizer steps, so the rule hears of a batch only with the update that applies it.
"""

from __future__ import annotations

from dataclasses import dataclass

# A script that changes its weights without an optimizer never shows an update, and still needs rounds.
_MAX_BATCHES = 256


@dataclass(frozen=True)
class Update:
    """An optimizer step. Without samples, its loss has no meaning."""

    loss: float = 0.0
    samples: int = 0


class Accumulation:
    """The batches since this worker's last update.

    Attributes:
        length: The most batches that one update has had, here or on a peer.
    """

    def __init__(self) -> None:
        self.length = 1
        self._losses: list[float] = []
        self._samples = 0

    @property
    def is_open(self) -> bool:
        return bool(self._losses)

    def add(self, *, loss: float, samples: int, has_update: bool) -> Update | None:
        """Count a batch, and return the update that it completes, if any."""
        if samples:
            self._losses.append(loss)
            self._samples += samples
        elif self.length == 1:
            # A skipped batch takes the place of an update, so that all reach the next round together.
            return Update()
        if has_update or len(self._losses) >= _MAX_BATCHES:
            return self.close()
        self.length = max(self.length, len(self._losses) + 1)
        return None

    def close(self) -> Update:
        """End the update. Its gradient is that of its losses' sum, which a short one scales up."""
        losses, samples = self._losses, self._samples
        self._losses = []
        self._samples = 0
        if not losses:
            return Update()
        return Update(loss=sum(losses) * (self.length / len(losses)), samples=samples)
