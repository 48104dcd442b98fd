"""Combine a plain loop's batches into the optimizer steps that a sync rule counts.

Each batch of a plain loop is a step of the fleet, also if the script only accumulates its gradient. A rule's
period and its scores are in optimizer steps, so the rule hears of a batch only with the update that applies it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from shoal.fleet.step.local import LocalStepExecutor
from shoal.fleet.sync.rounds.driver import SyncDriver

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


class UpdateCounter:
    """Tells the rule where each of a worker's updates begins and ends."""

    def __init__(self, rounds: SyncDriver, executor: LocalStepExecutor) -> None:
        self._rounds = rounds
        self._executor = executor
        self._batches = Accumulation()
        self._shared_length = 0  # the largest that the latest sync point has reported
        self._continues_update = False  # whether the rule has already begun the next batch's step

    @property
    def length(self) -> int:
        """The most batches that one update has had, here or on a peer."""
        return self._batches.length

    @property
    def steps_per_update(self) -> int:
        """The same on all workers, which divide the samples by it."""
        return 1 if self._rounds.reduces else max(1, self._shared_length)

    @property
    def next_update_batches(self) -> int:
        """If the next batch begins an update of this worker's own replica, the batches in it. Otherwise 0."""
        return 0 if self._rounds.reduces or self._continues_update else self.length

    @property
    def is_plain(self) -> bool:
        """Whether the script calls its optimizer itself. A worker that has had no batch asks its peers."""
        return self._executor.style.is_plain or self._shared_length > 0

    @property
    def is_own_plain_step(self) -> bool:
        """A rule that reduces gradients counts every batch, since an idle worker sees no update."""
        return self.is_plain and self._executor.reduce is None

    def agree(self, lengths: Iterable[int]) -> None:
        """Take the lengths that a sync point has reported."""
        self._shared_length = max(lengths, default=0)
        self._batches.length = max(self._batches.length, self._shared_length)

    def begin_batch(self) -> None:
        self._rounds.totals.begin_training()
        if not self._continues_update:
            self._rounds.before_step()

    def count_batch(
        self, *, lr: float, loss: float, samples: int, has_update: bool
    ) -> Update | None:
        """Return the update that this batch completes, if any. The rule has then counted it."""
        update = Update(loss, samples)
        if self.is_own_plain_step:
            update = self._batches.add(loss=loss, samples=samples, has_update=has_update)
        self._continues_update = update is None
        if update is not None:
            self._rounds.observe(lr=lr, loss=update.loss, samples=update.samples)
        return update

    def end_open_update(self) -> None:
        if self._batches.is_open:
            self._count_outside_step(self._batches.close())

    def count_missed_updates(self, since: Sequence[int]) -> None:
        """Catch up with the workers' steps ``since`` the last round, which should be equal."""
        if self._shared_length > 1:
            # A worker without a batch has missed its peers' update. All must find the same steps left.
            for _ in range(max(since) - self._rounds.since):
                self._count_outside_step(Update())

    def forget(self) -> None:
        """Drop the open update, after this worker has loaded a state."""
        self._batches.close()
        self._continues_update = False

    def _count_outside_step(self, update: Update) -> None:
        """Let the rule count a step that the fleet has not made."""
        rounds = self._rounds
        if not self._continues_update:
            rounds.before_step()
        self._continues_update = False
        rounds.observe(lr=rounds.score.signals.lr, loss=update.loss, samples=update.samples)
        if not rounds.is_due:
            rounds.rest()
