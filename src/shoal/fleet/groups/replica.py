"""A replica of a group: what its members share, and how it begins with another group's state."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from shoal.distributed.base import Tree
from shoal.fleet.groups.segment import Segment
from shoal.fleet.replica import Replica

GROUP_STATE = "shoal.groups"


class GroupReplica(Replica):
    """A replica whose group may have been empty while others trained.

    Attributes:
        lock: held while a snapshot is taken, and by whoever puts other weights into the model for a while.
        healed_at: the lineage of the state last taken over from another member.
        fleet_trained: whether some group trains.
        started: told that the group starts here, new or from a checkpoint.
    """

    fleet_trained: Callable[[], bool] = staticmethod(lambda: False)
    started: Callable[[], None] = staticmethod(lambda: None)

    def __init__(self, *replica: Any, **others: Any) -> None:
        super().__init__(*replica, **others)
        self.lock = threading.RLock()
        self.healed_at = ""

    def bootstrap(self) -> None:
        """Start the group here; what it wrote before it was lost is older than what the others have."""
        held = self._checkpoints
        if self.fleet_trained():
            self._checkpoints = None
        try:
            super().bootstrap()
        finally:
            self._checkpoints = held
        self.started()

    def snapshot(self) -> dict[str, Tree]:
        """A copy of the whole state at the last commit point."""
        with self.lock:
            return super().snapshot()

    def restore(self, tree: dict[str, Tree]) -> None:
        """Take over the state of another member of the group."""
        super().restore(tree)
        self.healed_at = self.progress.lineage

    def adopt(self, tree: dict[str, Any], *, group: int, is_blank: bool) -> int:
        """Take over another group's state.

        Args:
            tree: its snapshot.
            group: this worker's.
            is_blank: this group begins, as far in its part of the data as that one is in its own; if not,
                it goes on where it is.

        Returns:
            Where the group is in its data.

        Raises:
            UsageError: as :meth:`restore`.
        """
        progress, theirs = self.progress.state_dict(), tree["progress"]
        if is_blank:
            progress |= {key: theirs[key] for key in ("seed", "step", "bodies", "row", "mark")}
            shared = tree["extra"][GROUP_STATE]
            if shared["samples"] is not None:
                there = Segment(
                    group=shared["group"], groups=shared["groups"], samples=shared["samples"]
                )
                here = Segment(group=group, groups=shared["groups"], samples=shared["samples"])
                progress["samples"] = here.size
                progress["cursor"] = here.abreast(theirs["cursor"], there)
        own = {
            "progress": progress,
            "evaluation": self.evaluation.state_dict(),
            "coming": "",
        }
        self._load({**tree, **own}, from_peer=True)
        return self.progress.cursor

    def relearn(self, lineage: str) -> None:
        """What the coming exchange is for stays known after a round of the groups, begun at ``lineage``."""
        kind, learned_at = self._healed_for
        if learned_at == lineage:
            self._healed_for = (kind, self.progress.lineage)
