"""Give each group a contiguous segment of every epoch's order."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from shoal.data.draws import Draws, Upcoming
from shoal.errors import UsageError


@dataclass(frozen=True, kw_only=True)
class GroupSegment:
    """One group's segment. The group counts its own positions, with ``size`` of them per epoch.

    Raises:
        UsageError: There are fewer samples than groups.

    Example:
        >>> parts = [GroupSegment(group=g, groups=3, samples=10) for g in range(3)]
        >>> [(part.start, part.size) for part in parts]
        [(0, 3), (3, 3), (6, 4)]
        >>> parts[2].position(4 + 1)
        17
    """

    group: int
    groups: int
    samples: int

    def __post_init__(self) -> None:
        if self.samples < self.groups:
            raise UsageError(
                f"The dataset has {self.samples} samples for {self.groups} groups, and each needs at "
                "least one. Use fewer --groups."
            )

    @property
    def start(self) -> int:
        """Offset of the part within an epoch."""
        return self.samples * self.group // self.groups

    @property
    def size(self) -> int:
        """Number of samples in the segment."""
        return self.samples * (self.group + 1) // self.groups - self.start

    def position(self, own: int) -> int:
        """Convert one of the group's positions to a global position."""
        epoch, offset = divmod(own, self.size)
        return epoch * self.samples + self.start + offset

    def match_progress(self, cursor: int, other: GroupSegment) -> int:
        """Convert another group's cursor to the same fraction of this segment."""
        epoch, offset = divmod(cursor, other.size)
        return epoch * self.size + offset * self.size // other.size


class SegmentDraws(Draws):
    """A view of the training set that is addressed by one group's positions."""

    def __init__(self, draws: Draws, segment: GroupSegment) -> None:
        self._whole, self._segment = draws, segment
        self.n = segment.size

    def fetch(self, start: int, stop: int, upcoming: Upcoming | None = None) -> object:
        """See :meth:`Draws.fetch`; a span lies within one epoch, and so within the part."""

        def mapped() -> Iterable[tuple[int, int]]:
            assert upcoming is not None
            return (self._span(*span) for span in upcoming())

        return self._whole.fetch(*self._span(start, stop), None if upcoming is None else mapped)

    def check_length(self) -> None:
        """See :meth:`Draws.check_length`."""
        self._whole.check_length()

    def close(self) -> None:
        """See :meth:`Draws.close`."""
        self._whole.close()

    def _span(self, start: int, stop: int) -> tuple[int, int]:
        first = self._segment.position(start)
        return first, first + stop - start
