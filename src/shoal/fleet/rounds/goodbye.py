"""The goodbye of a worker that has left its loop over the batches in the middle of a period."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable

from shoal.distributed.base import MeetingWorld

GOODBYE_SECONDS = 10.0
"""For so long others wait in a meeting for a worker that has broken out of its loop and says nothing."""

_LOOK_SECONDS = 0.5


class Goodbye:
    """Put off until this process calls the fleet again, but not for ever.

    An error may have ended the loop, and a goodbye can take until the others' next meeting: a process that
    ends says none. One that lives on and has nothing more to say would hold that meeting up. So once others
    have waited in it for a while, this worker is taken out of the fleet without a word.

    Args:
        world: in which the workers meet.
        forsake: leave without a word; called in a thread of its own.

    Attributes:
        is_owed: whether it has been put off.
        is_being_said: whether this worker has come to its last meeting.
    """

    def __init__(self, world: MeetingWorld, forsake: Callable[[], None]) -> None:
        self._world, self._forsake = world, forsake
        self._lock = threading.Lock()
        self.is_owed = self.is_being_said = False

    def put_off(self) -> None:
        """It is to be said, or not."""
        self.is_owed = True
        threading.Thread(target=self._watch, name="shoal-goodbye", daemon=True).start()

    def take(self) -> bool:
        """Whether it is still owed; whoever asks says it now."""
        with self._lock:
            was_owed, self.is_owed = self.is_owed, False
        return was_owed

    def say(self, meet: Callable[[], object]) -> None:
        """Say it in the next meeting, which ``meet`` holds."""
        self.is_being_said = True
        self._world.request_leave()
        if not self._world.left:
            meet()

    def _watch(self) -> None:
        awaited_from: float | None = None
        while self.is_owed:
            now = time.monotonic()
            awaited_from = (awaited_from or now) if self._world.is_awaited() else None
            if awaited_from is not None and now - awaited_from >= GOODBYE_SECONDS:
                with self._lock:
                    if self.is_owed:
                        self._forsake()
                        _tell_forsaken()
                        self.is_owed = False
                return
            time.sleep(min(_LOOK_SECONDS, GOODBYE_SECONDS))


def _tell_forsaken() -> None:
    print(
        "shoal: this worker broke out of its loop over the batches and has not called the fleet since; the "
        f"others have waited for it for {GOODBYE_SECONDS:g} s and go on without it",
        file=sys.stderr,
        flush=True,
    )
