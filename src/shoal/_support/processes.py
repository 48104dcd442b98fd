"""Set up a process: tie it to its parent, handle signals and release inherited descriptors.

A worker may also get a pseudo-terminal before its log, so that the script draws as it does in a terminal.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import signal
import socket
import stat
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from typing import IO

# Schedulers announce a job's end with these, often to all its processes.
SCHEDULER_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
# A worker prints its stack at this signal. Schedulers and scripts already use SIGUSR1 and SIGUSR2.
STACK_SIGNAL = signal.SIGRTMAX - 1 if hasattr(signal, "SIGRTMAX") else signal.SIGPROF
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
INTERNET = (socket.AF_INET, socket.AF_INET6)
_RESIZE_SECONDS = 0.5


def die_with_parent(parent: int | None = None) -> None:
    """On Linux, have the kernel kill this process when the thread that started it exits.

    Pass the ``parent`` pid to also exit if the parent died before this call.
    """
    with contextlib.suppress(OSError, AttributeError):  # Other systems have no prctl.
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
    if parent is not None and os.getppid() != parent:
        os._exit(1)


def signal_main_thread(pid: int, signum: int) -> None:
    """Signal a process's main thread. Where the C library has no ``tgkill``, any thread may get it."""
    try:
        tgkill = ctypes.CDLL(None, use_errno=True).tgkill
    except AttributeError:
        os.kill(pid, signum)
        return
    if tgkill(pid, pid, int(signum)) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def is_running(pid: int) -> bool:
    """Return whether a process with this positive pid exists."""
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)  # It belongs to another user.
    return True


@contextlib.contextmanager
def interrupt_on(*signals: signal.Signals) -> Iterator[None]:
    """In the main thread, turn those of ``signals`` that have no handler into KeyboardInterrupt."""
    is_main = threading.current_thread() is threading.main_thread()
    with contextlib.ExitStack() as stack:
        for number in signals:
            if is_main and signal.getsignal(number) == signal.SIG_DFL:
                signal.signal(number, signal.default_int_handler)
                stack.callback(signal.signal, number, signal.SIG_DFL)
        yield


class _SignalEvent(ctypes.Structure):
    """Linux's ``struct sigevent``. With zeros in the other fields, it sends the signal to the process."""

    _fields_ = (("value", ctypes.c_void_p), ("signal", ctypes.c_int), ("rest", ctypes.c_int * 14))


@contextlib.contextmanager
def kill_after(seconds: float) -> Iterator[None]:
    """On Linux, have the kernel kill this process if the block takes longer. That needs no GIL.

    ``faulthandler`` and ``signal.alarm`` have one timer each, which the script may be using.
    """
    if sys.platform != "linux":
        yield
        return
    library = ctypes.CDLL("librt.so.1", use_errno=True)
    timer, event = ctypes.c_void_p(), _SignalEvent(signal=signal.SIGKILL)
    if library.timer_create(time.CLOCK_MONOTONIC, ctypes.byref(event), ctypes.byref(timer)):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    try:
        no_interval = 0, 0
        delay = divmod(round(seconds * 1e9), 10**9)
        library.timer_settime(timer, 0, (ctypes.c_long * 4)(*no_interval, *delay), None)
        yield
    finally:
        library.timer_delete(timer)


def adopt_orphans(adopts: bool) -> None:
    """Set whether descendants that lose their parent become this process's children. Linux only."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, int(adopts), 0, 0, 0)


def release_descriptors(descriptors: Iterable[int]) -> None:
    """Redirect descriptors to the null device.

    A peer sees a connection close only when its last copy is closed. Redirecting keeps the numbers
    in use, so objects that still own them cannot close an unrelated file later.
    """
    targets = list(descriptors)
    if targets:
        null = os.open(os.devnull, os.O_RDWR)
        for descriptor in targets:
            os.dup2(null, descriptor, inheritable=False)
        os.close(null)


def internet_sockets() -> list[int]:
    """Return this process's IPv4 and IPv6 socket descriptors, excluding the standard streams."""
    folder = "/proc/self/fd" if os.path.isdir("/proc/self/fd") else "/dev/fd"
    numbers = [int(name) for name in os.listdir(folder)]
    return [number for number in numbers if number > 2 and _is_internet_socket(number)]


def _is_internet_socket(descriptor: int) -> bool:
    try:
        if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            return False
    except OSError:  # the descriptor that listdir used is already closed
        return False
    with socket.socket(fileno=os.dup(descriptor)) as view:
        return view.family in INTERNET


def set_exit_code(code: int) -> None:
    """Make the process exit with ``code`` after Python has shut down. For ``atexit`` handlers.

    Python ignores their exceptions, and ``os._exit`` would skip the other handlers and lose the
    buffers of the script's open files.
    """
    libc = ctypes.CDLL(None)
    libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(code), None)


class LoggedTerminal:
    """Copies what is written to :attr:`output` into ``log``, which it then owns.

    It keeps the size of the real terminal with the descriptor ``screen``. Raises ``OSError`` if the
    system has no pseudo-terminal left.
    """

    def __init__(self, log: IO[bytes], screen: int) -> None:
        import termios  # Only POSIX has it, and every training script imports this module.

        self._master, slave = os.openpty()
        self.output = open(slave, "wb")  # noqa: SIM115
        self._log = log
        self._screen = screen
        self._is_closing = False
        modes = termios.tcgetattr(slave)
        modes[1] &= ~termios.OPOST  # The log gets "\n", not "\r\n".
        termios.tcsetattr(slave, termios.TCSANOW, modes)
        self._copy_size()
        self._thread = threading.Thread(target=self._copy, name="shoal-terminal", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Finish copying after the worker has exited."""
        self.output.close()
        # A process that has left the worker's group may keep the terminal open, and keep writing.
        self._is_closing = True
        self._thread.join(2 * _RESIZE_SECONDS)

    def _copy(self) -> None:
        with contextlib.suppress(OSError):  # Reading fails once all writers are gone.
            while True:
                if select.select([self._master], [], [], _RESIZE_SECONDS)[0]:
                    if not (data := os.read(self._master, 1 << 16)):
                        break
                    with contextlib.suppress(OSError):  # A full disk must not block the worker.
                        os.write(self._log.fileno(), data)
                elif self._is_closing:
                    break
                self._copy_size()
        os.close(self._master)
        self._log.close()

    def _copy_size(self) -> None:
        import termios

        with contextlib.suppress(termios.error):
            termios.tcsetwinsize(self._master, termios.tcgetwinsize(self._screen))
