"""Give each group a contiguous segment of every epoch's order."""

from __future__ import annotations

from dataclasses import dataclass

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
        """Offset of the segment within an epoch."""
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
