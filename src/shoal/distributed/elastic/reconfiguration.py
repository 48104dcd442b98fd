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

from shoal.distributed.elastic import threads
from shoal.distributed.elastic.pending_membership import Prospect
from shoal.distributed.elastic.process_group import Group
from shoal.errors import ShoalError

_log = logging.getLogger(__name__)


class Ahead:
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
