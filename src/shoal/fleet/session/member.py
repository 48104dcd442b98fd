"""A worker's role among its peers, from its join to its leave."""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Final

from shoal.distributed.base import Membership, World
from shoal.fleet.callbacks import Callbacks


class Lifecycle(enum.Enum):
    """A worker's state. It goes from ``ACTIVE`` to either ``FINISHED`` or ``LEFT``."""

    ACTIVE = enum.auto()
    """Training, or about to join."""
    LEAVE_AT_NEXT_EPOCH = enum.auto()
    """Broke out after an epoch's last step. Peers may evaluate next, so the leave waits."""
    LEAVE_AT_NEXT_CALL = enum.auto()
    """Broke out in the middle of a local step. Leaves when the script next calls the fleet."""
    LEAVING = enum.auto()
    """Announcing its leave."""
    LEFT = enum.auto()
    """No longer a member. Evaluation runs locally."""
    FINISHED = enum.auto()
    """At or past the final barrier, and still a member."""


class Member:
    """This worker as a member of its world.

    Attributes:
        membership: the result of the last quorum, or None before the first.
    """

    def __init__(self, world: World, replica_size: int) -> None:
        self._world = world
        self._replica_size = replica_size
        self.membership: Membership | None = None
        self.lifecycle = Lifecycle.ACTIVE
        self.on_disconnect: Final[Callbacks[[]]] = Callbacks()
        self._departed: frozenset[str] = frozenset()
        self._rest_of_leave: Callable[[], None] | None = None

    @property
    def has_left(self) -> bool:
        return self.lifecycle is Lifecycle.LEFT

    @property
    def is_alone(self) -> bool:
        """Whether every member runs in this process."""
        return self.membership is None or self.membership.workers == len(self.membership.ranks)

    @property
    def is_writer(self) -> bool:
        """Whether this worker writes its world's checkpoints and events. Each group has one."""
        if self.membership is None:
            return False
        names = self.membership.names
        rank = self.membership.ranks[0]
        if self.has_left:
            return rank == 0 and self._world.survivors == 0
        return rank == next((i for i, name in enumerate(names) if name not in self._departed), 0)

    @property
    def writes_checkpoints(self) -> bool:
        """Whether this worker writes a checkpoint that all workers ask for. Each shard has one."""
        if self._replica_size == 1 or self.membership is None:
            return self.is_writer
        is_member = not self.has_left or self._world.survivors == 0
        return is_member and self.membership.ranks[0] < self._replica_size

    def finish(self) -> None:
        """End the training as a member. The strategy's final barrier must follow."""
        self.lifecycle = Lifecycle.FINISHED

    def leave_at_next_epoch(self) -> None:
        """Stay for the evaluation that may follow this epoch's steps."""
        self.lifecycle = Lifecycle.LEAVE_AT_NEXT_EPOCH

    def leave_at_next_call(self, leave: Callable[[], None]) -> None:
        """Stay a member until the script calls the fleet again, and then run ``leave``."""
        self.lifecycle = Lifecycle.LEAVE_AT_NEXT_CALL
        self.continue_leave_later(leave)

    def continue_leave_later(self, rest: Callable[[], None]) -> None:
        """Put off what waits for peers until the script's next call, so that a failing one exits at once."""
        self._rest_of_leave = rest

    def begin_leave(self) -> None:
        """Announce a graceful leave in the next collective."""
        self.lifecycle = Lifecycle.LEAVING
        self._world.request_leave()

    def complete_leave(self) -> None:
        """Run the part of a leave that was put off, now that the script has called the fleet again."""
        if (rest_of_leave := self._rest_of_leave) is not None:
            self._rest_of_leave = None
            rest_of_leave()

    def end_membership(self) -> None:
        """Take part in no further collective. The connections stay open."""
        self.lifecycle = Lifecycle.LEFT

    def drop_out(self) -> None:
        """Leave without an announcement, which the peers see as a failure."""
        self.end_membership()
        self.disconnect()

    def note_departures(self, names: frozenset[str]) -> None:
        """Choose the writer without workers that have left, although the membership still lists them."""
        self._departed = names

    def disconnect(self) -> None:
        """Close the connections, so that peers continue without this worker. Idempotent."""
        self.on_disconnect.call()
        self._world.close()
