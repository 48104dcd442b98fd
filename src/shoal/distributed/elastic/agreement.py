"""What the members agree on for the time after an exchange, by flags that travel in its sum.

All see the same sum, so all act alike without a word more: a quorum is wanted, a membership that was
prepared beside the exchanges begins, somebody has left.
"""

from __future__ import annotations

import logging
from functools import partial
from time import monotonic

from torch import Tensor

from shoal.distributed.base import Membership
from shoal.distributed.elastic.reconfiguration import Ahead
from shoal.distributed.elastic.rendezvous import Enrolment
from shoal.distributed.elastic.timeouts import Timing

_log = logging.getLogger(__name__)

# Slots: want a quorum, put it off, ready to change over, unable to, and one per rank for leaving. There a
# member announces that it wants to leave, or says that it leaves with this exchange.
_WANT, _DEFER, _READY, _FAILED, _LEAVE = 0, 1, 2, 3, 4
_ANNOUNCES, _GOES = 0.5, 1.0
# An announced leave that the others have not prepared by then happens without preparation.
_ANNOUNCED_SECONDS = 1.0
# So often a quorum beside the exchanges may fail before all stand still for one.
_ATTEMPTS = 2


class Agreement:
    """One worker's side of it.

    Args:
        name: this worker's.
        enrolment: its membership.
        timing: time constants.

    Attributes:
        leavers: members that left with the last exchange; the next one goes without them.
        left: whether this worker is one of them.
    """

    def __init__(self, name: str, enrolment: Enrolment, timing: Timing):
        self._name, self._enrolment, self._timing = name, enrolment, timing
        self.leavers: frozenset[str] = frozenset()
        self.left = False
        self._wanted = False
        self._attempts = 0
        self._ahead: Ahead | None = None
        # This worker's own view; it acts on it by flags only.
        self._since_quorum = 0
        self._defer_until = float("-inf")
        self._asked_to_leave_at: float | None = None

    @staticmethod
    def slots(workers: int) -> int:
        """How many flags a membership of that size has."""
        return _LEAVE + workers

    # --- what is said

    def write(self, slots: Tensor, rank: int, *, wants_out: bool, step_seconds: float) -> None:
        """Write what this worker wants the others to know.

        Args:
            slots: zeros.
            rank: this worker's.
            wants_out: whether it is to leave.
            step_seconds: what a step takes; 0 if it cannot wait for another one.
        """
        enrolment, ahead = self._enrolment, self._ahead
        if ahead is not None:
            has_failed = ahead.has_failed
            slots[_READY] = float(ahead.is_ready and not has_failed)
            slots[_FAILED] = float(has_failed)
        # Nobody wants a quorum while the coordinator is away.
        elif enrolment.coordinator_answers and (
            self._since_quorum >= self._timing.quorum_every or enrolment.is_knocked_at
        ):
            slots[_WANT] = 1.0
        if monotonic() < self._defer_until:
            slots[_DEFER] = 1.0
        if wants_out:
            slots[_LEAVE + rank] = self._farewell(step_seconds)

    def _farewell(self, step_seconds: float) -> float:
        """Whether this worker goes with this exchange, or lets the others prepare for it first.

        That is worth while where steps are short: otherwise to connect is a small part of one.
        """
        now, ahead = monotonic(), self._ahead
        if self._asked_to_leave_at is None:
            self._asked_to_leave_at = now
        is_late = now - self._asked_to_leave_at > _ANNOUNCED_SECONDS
        others_leave = ahead is not None and ahead.leavers and self._name not in ahead.leavers
        is_short = 0 < step_seconds < self._timing.short_step_seconds
        return _GOES if is_late or others_leave or not is_short else _ANNOUNCES

    @staticmethod
    def farewells(membership: Membership, leaving: frozenset[str]) -> list[float]:
        """The sum of flags that says nothing but that these leave."""
        return [0.0] * _LEAVE + [_GOES * (name in leaving) for name in membership.names]

    # --- what follows from the sum

    def settle(self, seen: list[float], membership: Membership) -> None:
        """Take note of the summed flags of an exchange that succeeded."""
        self._since_quorum += 1
        ahead, marks = self._ahead, seen[_LEAVE:]
        announced = frozenset(n for n, mark in zip(membership.names, marks, strict=True) if mark)
        if max(marks) >= _GOES or len(announced) == len(marks):
            self.drop()
            self._part_with(announced)
        elif ahead is not None and seen[_READY] == ahead.needed:
            ahead.is_due = True
            self._part_with(ahead.leavers)
        elif ahead is not None and seen[_FAILED]:
            self.drop()
            self._attempts += not ahead.leavers
            self._part_with(ahead.leavers)
        elif ahead is None and announced:
            self._ahead = Ahead(
                partial(self._enrolment.without, announced),
                self._enrolment.form,
                needed=membership.workers - len(announced),
                leavers=announced,
                takes_part=self._name not in announced,
            )
        elif ahead is None and seen[_WANT] and not seen[_DEFER]:
            self._wanted = True

    def _part_with(self, leavers: frozenset[str]) -> None:
        """These have left with this exchange, this worker perhaps."""
        if not leavers:
            return
        self.leavers = leavers
        if self._name in leavers:
            self.left = True
            self._enrolment.fall_silent()
        else:
            # A quorum asked for now would wait for the leavers' heartbeats to expire.
            self._enrolment.departed |= leavers
            self._defer_until = monotonic() + 1.5 * self._timing.heartbeat_timeout_seconds

    def change_over(self, shrink_only: bool) -> bool | None:
        """Enter the membership that was prepared, if all are ready and it may begin now.

        Returns:
            Whether somebody has to be given the state; None if there is no change.

        Raises:
            FormFailed: it cannot be used.
        """
        ahead = self._ahead
        if ahead is None or not ahead.is_due or (shrink_only and not ahead.leavers):
            return None
        self._ahead, self.leavers = None, frozenset()
        healing = self._enrolment.enter(*ahead.take())
        if not ahead.leavers:
            self.renewed()
        return healing

    def must_stand_still(self, workers: int) -> bool:
        """A quorum is wanted: begin one beside the exchanges, or say that this did not help before."""
        if not self._wanted or self._ahead is not None:
            return False
        if self._attempts >= _ATTEMPTS:
            return True
        self._wanted = False
        foresee = partial(self._enrolment.ask_beside, self._enrolment.ballot_beside())
        self._ahead = Ahead(foresee, self._enrolment.form, needed=workers)
        return False

    def renewed(self) -> None:
        """A quorum has led to a membership."""
        self._since_quorum = self._attempts = 0
        self._wanted = False

    def drop(self) -> None:
        """Give up what is being prepared; on all members after the same exchange, or after a failure."""
        if self._ahead is not None:
            self._ahead.drop()
            self._ahead = None
            if not self.left:
                self._enrolment.stay()
