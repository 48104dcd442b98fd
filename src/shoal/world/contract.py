"""Released import path. The code is in :mod:`shoal.distributed.base`."""

from shoal.distributed.base import (
    Change,
    Membership,
    Position,
    StateHolder,
    SyncMetadata,
    SyncPoint,
    SyncPointWorld,
    Tree,
    Work,
    World,
)

Meeting, MeetingWorld, Note = SyncPoint, SyncPointWorld, SyncMetadata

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
