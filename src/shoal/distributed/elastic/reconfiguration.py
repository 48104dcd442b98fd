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
from shoal.distributed.elastic.membership import PendingMembership
from shoal.distributed.elastic.process_group import ElasticProcessGroup
from shoal.distributed.elastic.rendezvous import Rendezvous
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.errors import ShoalError

_log = logging.getLogger(__name__)
# Slots: want a quorum, put it off, ready to change over, unable to, and one per rank for leaving. There a
# member announces that it wants to leave, or says that it leaves with this exchange.
_WANT, _DEFER, _READY, _FAILED, _LEAVE = 0, 1, 2, 3, 4
_LEAVES_SOON, _LEAVES_NOW = 0.5, 1.0
# An announced leave that the others have not prepared by then happens without preparation.
_ANNOUNCED_SECONDS = 1.0
# So often a quorum beside the exchanges may fail before all stand still for one.
_ATTEMPTS = 2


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
        plan: Callable[[], PendingMembership],
        connect: Callable[[PendingMembership, Callable[[], bool]], ElasticProcessGroup | None],
        *,
        needed: int,
        leavers: frozenset[str] = frozenset(),
        takes_part: bool = True,
    ):
        self.needed = needed
        self.leavers = leavers
        self.is_due = False
        self._plan, self._connect = plan, connect
        self._cancelled = False
        self._lock = threading.Lock()
        self._ready: tuple[PendingMembership, ElasticProcessGroup | None] | None = None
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

    def take(self) -> tuple[PendingMembership, ElasticProcessGroup | None]:
        """The membership and its connections; the caller owns them."""
        assert self._ready is not None, "all members are ready"
        return self._ready

    def drop(self) -> None:
        """Give it up, and cut what was connected; what still connects is cut by its own thread."""
        with self._lock:
            self._cancelled = True
        if self._ready is not None:
            _close_unused(*self._ready)

    def _prepare(self) -> None:
        try:
            pending = self._plan()
            if self._cancelled:
                return
            group = self._connect(pending, lambda: self._cancelled)
            with self._lock:
                if not self._cancelled:
                    self._ready = pending, group
                    return
            _close_unused(pending, group)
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


def _close_unused(pending: PendingMembership, group: ElasticProcessGroup | None) -> None:
    if group is not None and not pending.unchanged:
        group.close()


class ReconfigurationProtocol:
    """One worker's side of it.

    Args:
        name: this worker's.
        enrolment: its membership.
        timing: time constants.

    Attributes:
        leavers: members that left with the last exchange; the next one goes without them.
        left: whether this worker is one of them.
    """

    def __init__(self, name: str, rendezvous: Rendezvous, timing: ElasticTimeouts):
        self._name, self._rendezvous, self._timing = name, rendezvous, timing
        self.leavers: frozenset[str] = frozenset()
        self.left = False
        self._wanted = False
        self._attempts = 0
        self._background: BackgroundReconfiguration | None = None
        # This worker's own view; it acts on it by flags only.
        self._since_quorum = 0
        self._defer_until = float("-inf")
        self._asked_to_leave_at: float | None = None

    @staticmethod
    def slots(workers: int) -> int:
        """How many flags a membership of that size has."""
        return _LEAVE + workers

    # --- what is said

    def write(self, slots: Tensor, rank: int, *, leaving: bool, step_seconds: float) -> None:
        """Write what this worker wants the others to know.

        Args:
            slots: zeros.
            rank: this worker's.
            wants_out: whether it is to leave.
            step_seconds: what a step takes; 0 if it cannot wait for another one.
        """
        rendezvous, background = self._rendezvous, self._background
        if background is not None:
            has_failed = background.has_failed
            slots[_READY] = float(background.is_ready and not has_failed)
            slots[_FAILED] = float(has_failed)
        # Nobody wants a quorum while the coordinator is away.
        elif rendezvous.coordinator_reachable and (
            self._since_quorum >= self._timing.quorum_every or rendezvous.has_join_request
        ):
            slots[_WANT] = 1.0
        if monotonic() < self._defer_until:
            slots[_DEFER] = 1.0
        if leaving:
            slots[_LEAVE + rank] = self._leave_flag(step_seconds)

    def _leave_flag(self, step_seconds: float) -> float:
        """Whether this worker goes with this exchange, or lets the others prepare for it first.

        That is worth while where steps are short: otherwise to connect is a small part of one.
        """
        now, background = monotonic(), self._background
        if self._asked_to_leave_at is None:
            self._asked_to_leave_at = now
        is_late = now - self._asked_to_leave_at > _ANNOUNCED_SECONDS
        others_leave = (
            background is not None and background.leavers and self._name not in background.leavers
        )
        is_short = 0 < step_seconds < self._timing.short_step_seconds
        return _LEAVES_NOW if is_late or others_leave or not is_short else _LEAVES_SOON

    @staticmethod
    def leave_flags(membership: Membership, leaving: frozenset[str]) -> list[float]:
        """The sum of flags that says nothing but that these leave."""
        return [0.0] * _LEAVE + [_LEAVES_NOW * (name in leaving) for name in membership.names]

    # --- what follows from the sum

    def settle(self, seen: list[float], membership: Membership) -> None:
        """Take note of the summed flags of an exchange that succeeded."""
        self._since_quorum += 1
        background, marks = self._background, seen[_LEAVE:]
        announced = frozenset(n for n, mark in zip(membership.names, marks, strict=True) if mark)
        if max(marks) >= _LEAVES_NOW or len(announced) == len(marks):
            self.drop()
            self._record_leavers(announced)
        elif background is not None and seen[_READY] == background.needed:
            background.is_due = True
            self._record_leavers(background.leavers)
        elif background is not None and seen[_FAILED]:
            self.drop()
            self._attempts += not background.leavers
            self._record_leavers(background.leavers)
        elif background is None and announced:
            self._background = BackgroundReconfiguration(
                partial(self._rendezvous.plan_without, announced),
                self._rendezvous.form,
                needed=membership.workers - len(announced),
                leavers=announced,
                takes_part=self._name not in announced,
            )
        elif background is None and seen[_WANT] and not seen[_DEFER]:
            self._wanted = True

    def _record_leavers(self, leavers: frozenset[str]) -> None:
        """These have left with this exchange, this worker perhaps."""
        if not leavers:
            return
        self.leavers = leavers
        if self._name in leavers:
            self.left = True
            self._rendezvous.mark_left()
        else:
            # A quorum asked for now would wait for the leavers' heartbeats to expire.
            self._rendezvous.departed |= leavers
            self._defer_until = monotonic() + 1.5 * self._timing.heartbeat_timeout_seconds

    def apply_prepared(self, shrink_only: bool) -> bool | None:
        """Enter the membership that was prepared, if all are ready and it may begin now.

        Returns:
            Whether somebody has to be given the state; None if there is no change.

        Raises:
            FormFailed: it cannot be used.
        """
        background = self._background
        if background is None or not background.is_due or (shrink_only and not background.leavers):
            return None
        self._background, self.leavers = None, frozenset()
        healing = self._rendezvous.enter(*background.take())
        if not background.leavers:
            self.renewed()
        return healing

    def needs_blocking_quorum(self, workers: int) -> bool:
        """A quorum is wanted: begin one beside the exchanges, or say that this did not help before."""
        if not self._wanted or self._background is not None:
            return False
        if self._attempts >= _ATTEMPTS:
            return True
        self._wanted = False
        plan = partial(
            self._rendezvous.request_in_background, self._rendezvous.build_background_request()
        )
        self._background = BackgroundReconfiguration(plan, self._rendezvous.form, needed=workers)
        return False

    def renewed(self) -> None:
        """A quorum has led to a membership."""
        self._since_quorum = self._attempts = 0
        self._wanted = False

    def drop(self) -> None:
        """Give up what is being prepared; on all members after the same exchange, or after a failure."""
        if self._background is not None:
            self._background.drop()
            self._background = None
            if not self.left:
                self._rendezvous.restore_status()
