"""How far a round that is due at a number of steps has come, as one worker knows it. No torch, no torchft."""

from __future__ import annotations

import math
import threading
from collections.abc import Mapping, Sequence

from shoal.errors import ShoalError

POST_SECONDS = 0.002  # step counts are posted at most this often
REPEAT_SECONDS = 0.5  # and repeated this often, for a board that was lost


class OwnRound:
    """Steps of one round: this worker's own, and of all others what the board said last.

    ``steps`` is the training thread's, the rest the two threads' of
    :class:`~shoal.control.coordination_client.BoardClient`.

    Args:
        key: of the round.
        target: steps of all workers at which it is due.
        members: who is there as it begins.
    """

    def __init__(self, key: str, target: int, members: Sequence[str]) -> None:
        self.key, self.target, self.members = key, target, tuple(members)
        self.steps = 0
        self.posted = -1  # steps the board has, -1 before it knows of this worker
        self.posted_at = -math.inf
        self.others = 0  # steps of all others, as far as known
        self.ended: tuple[str, ...] = ()
        self.was_told = False  # by the board, that it is due
        self.due_unposted = 1  # so many steps are worth a post
        self._lock = threading.Lock()

    @property
    def is_due(self) -> bool:
        """Whether the target is reached, by what is known here."""
        return self.was_told or self.steps + self.others >= self.target

    def next_post_at(self) -> float:
        """When the number of steps is to be posted, unless it grows."""
        if self.posted < 0:
            return -math.inf
        worth_it = self.steps - self.posted >= self.due_unposted
        return self.posted_at + (POST_SECONDS if worth_it else REPEAT_SECONDS)

    def hear(self, reply: Mapping[str, object]) -> None:
        """Take the board's answer."""
        if reply.get("known") is not True:
            self.posted = -1  # the board was lost, or this worker has gone on
            return
        ended = reply.get("ended")
        with self._lock:
            self.others = max(self.others, whole(reply, "total") - whole(reply, "mine"))
            self.ended = tuple(map(str, ended)) if isinstance(ended, list) else ()
            # What all workers together have not posted yet stays below what is missing, so that
            # nobody makes steps that are not wanted any more.
            missing = self.target - self.others - self.steps
            self.due_unposted = max(1, missing // (4 * whole(reply, "workers")))
            self.was_told = self.was_told or reply.get("is_due") is True


def whole(reply: Mapping[str, object], key: str) -> int:
    """A whole number of an answer.

    Raises:
        ShoalError: there is none.
    """
    value = reply.get(key)
    if not isinstance(value, int):
        raise ShoalError(f"the supervisor's answer holds no {key}: {dict(reply)}")
    return value
