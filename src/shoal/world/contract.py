"""Released import path. The code is in :mod:`shoal.distributed.base`."""

from shoal.distributed.base import (
    Change,
    Meeting,
    MeetingWorld,
    Membership,
    Note,
    Position,
    StateHolder,
    Tree,
    Work,
    World,
)

__all__ = [
    "Change",
    "Meeting",
    "MeetingWorld",
    "Membership",
    "Note",
    "Position",
    "StateHolder",
    "Tree",
    "Work",
    "World",
]
