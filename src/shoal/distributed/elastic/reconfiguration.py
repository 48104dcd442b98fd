"""A change of membership that is prepared beside the exchanges, so that nobody stands still for it.

All members begin one after the same exchange. Each asks for the quorum, if one is needed, and connects to
the next membership's members in a thread, while it goes on training in the standing one. Its flags say when
it is ready; when the sum of an exchange's flags says that all are, all change over before the next one.
A failure in the standing membership ends it, and a quorum is asked for as if it had never begun.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from functools import partial
from time import monotonic

from torch import Tensor

from shoal.distributed.base import Membership
from shoal.distributed.elastic import threads
from shoal.distributed.elastic.membership import Prospect
from shoal.distributed.elastic.process_group import Group
from shoal.distributed.elastic.rendezvous import Enrolment
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.errors import ShoalError

_log = logging.getLogger(__name__)


class BackgroundReconfiguration:
    """One worker's side of it.

    Args:
        foresee: who will be there; may take long.
        connect: connects to them, until it is told that this was given up.
        needed: how many members have to be ready.
        leavers: members that leave when all others are ready. They only wait for that.
        takes_part: whether this worker is no leaver.

    Attributes:
        is_due: all are ready; the next exchange may be the first of the new membership.
    """

    def __init__(
        self,
        foresee: Callable[[], Prospect],
        connect: Callable[[Prospect, Callable[[], bool]], Group | None],
        *,
        needed: int,
        leavers: frozenset[str] = frozenset(),
        takes_part: bool = True,
    ):
        self.needed = needed
        self.leavers = leavers
        self.is_due = False
        self._foresee, self._connect = foresee, connect
        self._is_given_up = False
        self._handing_over = threading.Lock()
        self._ready: tuple[Prospect, Group | None] | None = None
        self._failed = False
        if takes_part:
            threads.start(self._prepare, "shoal-ahead")

    @property
    def is_ready(self) -> bool:
        """Whether this worker could change over; not once :attr:`has_failed`."""
        return self._ready is not None

    @property
    def has_failed(self) -> bool:
        """Whether this worker cannot, maybe because somebody has hung up that was to come."""
        group = self._ready[1] if self._ready is not None else None
        return self._failed or (group is not None and group.broken())

    def take(self) -> tuple[Prospect, Group | None]:
        """The membership and its connections; the caller owns them."""
        assert self._ready is not None, "all members are ready"
        return self._ready

    def drop(self) -> None:
        """Give it up, and cut what was connected; what still connects is cut by its own thread."""
        with self._handing_over:
            self._is_given_up = True
        if self._ready is not None:
            _cut(*self._ready)

    def _prepare(self) -> None:
        try:
            prospect = self._foresee()
            if self._is_given_up:
                return
            group = self._connect(prospect, lambda: self._is_given_up)
            with self._handing_over:
                if not self._is_given_up:
                    self._ready = prospect, group
                    return
            _cut(prospect, group)
        except Exception as error:
            # Whatever it is: the others wait for this worker's word, and can do without the change.
            expected = isinstance(error, ShoalError)
            _log.log(
                logging.INFO if expected else logging.ERROR,
                "no change of membership beside the exchanges: %s",
                error,
                exc_info=not expected,
            )
            self._failed = True


def _cut(prospect: Prospect, group: Group | None) -> None:
    if group is not None and not prospect.stands:
        group.close()


"""What the members agree on for the time after an exchange, by flags that travel in its sum.

All see the same sum, so all act alike without a word more: a quorum is wanted, a membership that was
prepared beside the exchanges begins, somebody has left.
"""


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

    def __init__(self, name: str, enrolment: Enrolment, timing: ElasticTimeouts):
        self._name, self._enrolment, self._timing = name, enrolment, timing
        self.leavers: frozenset[str] = frozenset()
        self.left = False
        self._wanted = False
        self._attempts = 0
        self._ahead: BackgroundReconfiguration | None = None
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
            self._ahead = BackgroundReconfiguration(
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
        self._ahead = BackgroundReconfiguration(foresee, self._enrolment.form, needed=workers)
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
