"""Stop a rank's main thread when the launcher signals a change, even if a collective never returns.

A signal's handler only sets a flag or raises :class:`Interrupted`. The checkpoint is written by the main
thread once that exception has left the trainer, or else by a thread of this module. The main thread is then
in native code, and raises at its next line of Python.
"""

from __future__ import annotations

import os
import select
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from shoal._support.patches import Patch
from shoal._support.processes import SCHEDULER_SIGNALS
from shoal._support.worker_thread import WorkerThread
from shoal.distributed.control.failover import SUPERVISOR_LOST_SIGNAL

BOUNDARY_SECONDS = 10.0
"""A planned change waits this long for a step's boundary, since a machine's notice is short."""
_UNWIND_SECONDS = 0.5
# No signal has this number. Closing the pipe would not do, since a loader's processes keep it open.
_END = b"\0"
_HANDLERS = Patch(
    "The handlers of `SIGTERM`, `SIGUSR1`, `SIGUSR2` and `SIGRTMAX`, and Python's wakeup descriptor",
    active="While a restarted trainer trains",
    purpose="The rank writes a checkpoint before it exits.",
)
os.register_at_fork(after_in_child=_HANDLERS.undo)


class Interrupted(BaseException):
    """The ranks restart. Like ``KeyboardInterrupt``, it passes a script's ``except Exception``."""


class Interrupts:
    """The signals that one training has had.

    Attributes:
        wants_leave: A change is planned, and this rank should stop at the next boundary.
        is_stopped: It must stop now.
        awaits_boundary: A planned change has no time limit, because only all ranks together can save.
    """

    def __init__(self) -> None:
        self.wants_leave = False
        self.is_stopped = False
        self.awaits_boundary = False
        self._busy = threading.RLock()
        self._depth = 0
        self._has_raised = False

    def check(self) -> None:
        if self.is_stopped and not self._depth:
            self._has_raised = True
            raise Interrupted

    def stop(self) -> None:
        """Note that the calling thread ends this process, which no signal may interrupt."""
        self._has_raised |= threading.current_thread() is threading.main_thread()
        self.is_stopped = True

    @contextmanager
    def deferred(self) -> Iterator[None]:
        """Enclose work of the main thread that must not be cut short, such as an update."""
        with self._busy:
            self.check()
            self._depth += 1
            try:
                yield
            finally:
                self._depth -= 1
        self.check()

    def wait_for_main_thread(self, seconds: float) -> bool:
        """Return whether it has left :meth:`deferred`, which it can then not enter again."""
        return self._busy.acquire(timeout=seconds)

    @contextmanager
    def listening(self, hand_over: Callable[[], object]) -> Iterator[None]:
        """Handle the signals in this block, and call ``hand_over`` if the main thread does not stop."""
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        with _keeping_errors(), ExitStack() as stack:
            stack.callback(_end_pipe, writer)
            earlier = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
            stack.callback(_HANDLERS.track(lambda: signal.set_wakeup_fd(earlier)))
            for number in (*SCHEDULER_SIGNALS, SUPERVISOR_LOST_SIGNAL):
                stack.callback(_set_handler(number, self._handle))
            arguments = reader, hand_over
            watch = WorkerThread(target=self._watch, args=arguments, name="shoal-stop", daemon=True)
            watch.start()
            yield
        watch.join()  # Not after an error: its traceback must not wait for a hand-over.

    def _handle(self, number: int, _frame: object) -> None:
        if number in SCHEDULER_SIGNALS:
            self.wants_leave = True
        elif not self._has_raised:  # A second exception would interrupt the checkpoint.
            self.is_stopped = True
            self.check()

    def _watch(self, reader: int, hand_over: Callable[[], object]) -> None:
        deadline = None
        with open(reader, "rb", buffering=0) as numbers:
            while True:
                seconds = None if deadline is None else max(0.0, deadline - time.monotonic())
                if not select.select([numbers], [], [], seconds)[0]:
                    break
                if (number := numbers.read(1)) in (b"", _END):
                    return  # Training has ended.
                if number[0] == SUPERVISOR_LOST_SIGNAL:
                    break
                if number[0] in SCHEDULER_SIGNALS and not self.awaits_boundary:
                    deadline = deadline or time.monotonic() + BOUNDARY_SECONDS
            signal.pthread_kill(threading.main_thread().ident or 0, SUPERVISOR_LOST_SIGNAL)
            time.sleep(_UNWIND_SECONDS)
            hand_over()


def _end_pipe(writer: int) -> None:
    with suppress(OSError):
        os.write(writer, _END)
    os.close(writer)


@contextmanager
def _keeping_errors() -> Iterator[None]:
    """The other ranks notice a script's error at once, and their restart must not cut its traceback off."""
    try:
        yield
    except Exception:
        signal.signal(SUPERVISOR_LOST_SIGNAL, signal.SIG_IGN)
        raise


def _set_handler(number: int, handler: Callable[[int, object], None]) -> Callable[[], None]:
    earlier = signal.signal(number, handler)
    return _HANDLERS.track(lambda: signal.signal(number, earlier or signal.SIG_DFL))
