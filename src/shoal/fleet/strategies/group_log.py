"""Log what a group knows about the run's samples."""

from __future__ import annotations

from collections.abc import Callable

from shoal.data.coverage import Coverage
from shoal.data.order import MAX_SAMPLES
from shoal.fleet.session import WorkerSession
from shoal.fleet.sync.groups.samples import GroupSamples


class GroupSampleLog:
    """Writes the events ``account``, ``group_entered`` and ``group_replaced``.

    Args:
        epoch_size: Returns the positions of all groups in an epoch, or None before the first batch.
    """

    def __init__(
        self, session: WorkerSession, samples: GroupSamples, epoch_size: Callable[[], int | None]
    ) -> None:
        self._session = session
        self._samples = samples
        self._epoch_size = epoch_size

    def log_totals(self, used: Coverage, **more: object) -> None:
        """Record the whole run's sample counts, as far as this group knows them."""
        session = self._session
        length = session.length
        source = session.epochs.source
        size = self._epoch_size() or MAX_SAMPLES
        discarded = self._samples.lost.size
        totals = {"drawn": used.size + discarded, "used": used.size, "discarded": discarded}
        is_limited = length.max_steps or length.max_samples or source is None or source.limit_steps
        if length.max_epochs and size < MAX_SAMPLES and not is_limited:
            rest = Coverage.of([(session.progress.epoch * size, length.max_epochs * size)])
            totals["planned"] = (self._samples.planned | rest).size
        session.recorder.event({"kind": "account", "step": session.progress.step, **totals, **more})

    def log_replacement(self, *, is_new: bool) -> None:
        """Record that this group has taken another's weights."""
        progress = self._session.progress
        samples = self._samples
        size = self._epoch_size() or 0
        # Earlier epochs' samples that no weights have. Some group may still train them.
        missing = (samples.planned - samples.surviving).within((0, progress.epoch * size))
        self._session.recorder.event(
            {
                "kind": "group_entered" if is_new else "group_replaced",
                "group": samples.group,
                "step": progress.step,
                "samples": progress.cursor,
                "epoch": progress.epoch,
                "untrained_samples": missing.size,
            }
        )
