"""The script's place in its loop over the epochs."""

from __future__ import annotations

from shoal.errors import UsageError
from shoal.fleet.batches.source import BatchSource
from shoal.fleet.state.progress import TrainingProgress


class EpochTracker:
    """Track which iteration of ``fleet.epochs`` the user's loop is in.

    The cursor moves to the next epoch with the last step, but the loop body may still evaluate. An
    epoch is complete only when its body ends. A run resumed between the two runs that body again,
    without batches.

    Attributes:
        current: the body's epoch, or None outside ``fleet.epochs``.
        drawing: the epoch that the loop over the batches draws from, until the cursor has left it.
        source: the data of the latest epoch.
    """

    def __init__(self, progress: TrainingProgress) -> None:
        self._progress = progress
        self.current: int | None = None
        self.drawing = 0
        self.source: BatchSource | None = None
        self._has_batches = False
        self._exhausted = False

    def enter(self) -> int:
        """Start the first incomplete epoch and return its number."""
        self.current = self._progress.completed_epochs
        self._has_batches = False
        self._exhausted = False
        return self.current

    @property
    def is_behind(self) -> bool:
        """Whether this worker has received the state of peers that are in a later loop body."""
        return self.current is not None and self.current < self._progress.completed_epochs

    def draw_from(self, epoch: int) -> None:
        """Let the loop over the batches run until the cursor has left ``epoch``."""
        self.drawing = epoch

    def follow_peers(self) -> None:
        """Move to the epoch of the state that this worker has just received."""
        if self.current is not None:
            self.current = self._progress.completed_epochs

    def complete(self) -> None:
        """End the loop body. An epoch that was stopped early stays incomplete."""
        assert self.current is not None
        if not self._has_batches:
            raise UsageError(
                "The body of fleet.epochs() drew no batches. Iterate over fleet.batches(...) in it. "
                "To begin at a later epoch, pass start= to fleet.epochs()."
            )
        progress = self._progress
        if not progress.stopped or progress.epoch > self.current:
            progress.completed_epochs = max(progress.completed_epochs, self.current + 1)
        self.current = None

    def end(self) -> None:
        """End the loop over the epochs."""
        self.current = None
        self._exhausted = True

    def start_batches(self) -> bool:
        """Start the epoch's batches and return whether any are left."""
        if self._exhausted:
            raise UsageError(
                "fleet.batches() was called after fleet.epochs() ended. Call it inside that loop, and "
                "pass more epochs to train longer."
            )
        if self.current is None:
            return True
        if self._has_batches:
            raise UsageError(
                "fleet.batches() was called twice in one epoch. Each sample is trained once per epoch. "
                "Make the second pass in the next epoch."
            )
        self._has_batches = True
        return self._progress.epoch <= self.current

    def follow_cursor(self) -> None:
        """Count trained epochs as complete when the script does not use ``fleet.epochs``."""
        if self.current is None:
            self._progress.completed_epochs = self._progress.epoch

    @property
    def is_over(self) -> bool:
        """Whether the last step finished the epoch."""
        return self._progress.epoch != self.drawing

    def select_source(self, source: BatchSource) -> None:
        """Select the next epoch's data, without communicating."""
        self.source = source
        source.start_epoch()
