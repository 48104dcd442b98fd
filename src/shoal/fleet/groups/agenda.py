"""What the groups come together for, as everybody concludes from what each has said."""

from __future__ import annotations

from typing import Any

from shoal.distributed.base import Meeting, Position
from shoal.distributed.election import elect
from shoal.fleet.groups.link import group_number


def told(position: Position) -> list[object]:
    """Encode a position for sync metadata."""
    return [position.commits, position.lineage]


class Agenda:
    """What an inter-group sync will do. All representatives derive the same plan from the metadata."""

    def __init__(self, meeting: Meeting) -> None:
        self.meeting = meeting
        names, notes = meeting.membership.names, meeting.notes
        self._notes: list[Any] = [notes[name] for name in names]
        positions = {
            name: Position(int(note["at"][0]), str(note["at"][1]))
            for name, note in zip(names, self._notes, strict=True)
        }
        verdict = elect(positions)
        self.newcomers = frozenset(verdict.sources)
        first = positions[verdict.owner]
        self.held, self.history = max(0, first.commits), first.lineage
        self.groups = [group_number(name) for name in names]
        self.cursors = {
            group: int(note["cursor"]) for group, note in zip(self.groups, self._notes, strict=True)
        }
        self.has_round = any(
            note["errand"] == "round"
            for name, note in zip(names, self._notes, strict=True)
            if name not in self.newcomers
        )
        self.is_last = not self.has_round and all(note["errand"] == "end" for note in self._notes)

    @property
    def waits_for_more(self) -> bool:
        """Whether to retry because groups are missing at the start, or after an early stop."""
        starting = all(note["starting"] for note in self._notes)
        patient = all(note["patient"] for note in self._notes)
        wanted = max(int(note["expected"]) for note in self._notes)
        # Groups that stop early disconnect first, so the quorum does not wait for them.
        regrouping = self.is_last and any(note.get("regrouping") for note in self._notes)
        return ((starting and patient) or regrouping) and len(self._notes) < wanted

    @property
    def key(self) -> str:
        """A unique name for this sync."""
        count = sum(int(note["meetings"]) for note in self._notes)
        return f"{self.meeting.membership.token}.{count}"
