"""Decide from the surviving weights which samples are left to train.

Position ``epoch * samples + offset`` names one sample of one epoch. All workers keep an identical
:class:`SampleLedger`, and update it at each sync point with the coverage that they report.

Invariant: a position is *used* if surviving weights cover it, *written off* if it has been discarded or
skipped, and otherwise *free*. Leases only keep two workers from training the same free position before
the next sync point. They are never stored, so nothing has to be undone when a worker dies.

An update can be lost after its epoch has ended. Its position is then written off, so that the epoch stays
over, but it is also *late* if that epoch can be read again. Late positions are leased first, and count as
used once surviving weights cover them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from shoal.data.coverage import EMPTY, Coverage
from shoal.data.spans import Span

_COVERAGES = ("accounted", "written_off", "late")


@dataclass
class SampleLedger:
    """What has become of each position, as of the last sync point.

    Attributes:
        samples: Positions per epoch.
        accounted: The positions that are used or written off.
        written_off: The positions that are discarded or skipped.
        late: The discarded positions that are offered again.
        discarded: Samples whose updates were lost, and that have not been trained again.
        skipped: Positions that were never drawn, because their epoch ended early.
        closed: Lower positions do not become free again, as their epoch is over or a stream has moved on.

    Example:
        >>> ledger = SampleLedger(samples=8)
        >>> ledger.reconcile(Coverage.of([(0, 2), (4, 6)]))  # the worker with 2 to 4 has died
        >>> ledger.free.spans
        ((2, 4), (6, 8))
        >>> ledger.reconcile(Coverage.of([(0, 8)]))
        >>> ledger.reconcile(Coverage.of([(0, 7)]))  # lost after the epoch's end
        >>> ledger.epoch, ledger.used, ledger.discarded
        (1, 7, 1)
    """

    samples: int
    accounted: Coverage = EMPTY
    written_off: Coverage = EMPTY
    discarded: int = 0
    skipped: int = 0
    closed: int = 0
    late: Coverage = EMPTY

    @property
    def cursor(self) -> int:
        """Number of samples used or discarded."""
        return self.accounted.size - self.skipped

    @property
    def used(self) -> int:
        """Number of samples that surviving weights cover."""
        return self.cursor - self.discarded

    @property
    def epoch_span(self) -> Span:
        """Positions of the current epoch."""
        return self.epoch * self.samples, (self.epoch + 1) * self.samples

    @property
    def epoch(self) -> int:
        """The first epoch that has a free position."""
        return self.accounted.prefix // self.samples

    @property
    def free(self) -> Coverage:
        """The current epoch's positions that remain to be trained."""
        return Coverage.of([self.epoch_span]) - self.accounted

    def reconcile(
        self, surviving: Coverage, abandoned: Coverage = EMPTY, *, rereads: bool = False
    ) -> None:
        """Free what the ``surviving`` weights lack, or discard it if it is closed or ``abandoned``.

        Args:
            rereads: Whether closed positions can be read again, and so become late.
        """
        regained = self.late - (self.late - surviving)
        self.discarded -= regained.size
        self.written_off -= regained
        self.accounted = surviving | self.written_off
        lost = Coverage.of([(0, self.closed)]) - self.accounted
        self.late = (self.late | lost) - regained - abandoned if rereads else EMPTY
        self.discard(lost | abandoned)

    def discard(self, positions: Coverage) -> None:
        """Give up those of the ``positions`` that are free."""
        self.discarded += self._write_off(positions)

    def skip_rest(self) -> None:
        """End the epoch without counting its free positions as drawn."""
        self.skipped += self._write_off(self.free)

    def _write_off(self, positions: Coverage) -> int:
        missing = positions - self.accounted
        if missing:
            self.written_off |= missing
            self.accounted |= missing
        self.closed = max(self.closed, self.epoch_span[0])
        return missing.size

    def state_dict(self) -> dict[str, Any]:
        """Encode as JSON values."""
        return vars(self) | {key: getattr(self, key).encode() for key in _COVERAGES}

    @classmethod
    def from_state(cls, values: Mapping[str, Any]) -> SampleLedger:
        """Invert :meth:`state_dict`."""
        spans: dict[str, Any] = {key: Coverage.decode(values[key]) for key in _COVERAGES}
        return cls(**{**values, **spans})
