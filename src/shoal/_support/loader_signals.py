"""Let forked loader processes outlast a SIGTERM that does not come from their parent.

A scheduler signals every process of a job, and a worker needs its loader processes until it has left.
So they get a handler that does nothing. Programs that they start would inherit a blocked or ignored signal,
but not a handler. A Python handler cannot see the sender, so the parent's ``terminate()`` also sends
SIGURG, which other processes ignore by default.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from typing import Any

from shoal._support.patches import Patch

_TERMINATE = Patch(
    "`terminate()` of a `multiprocessing` process",
    active="Under `shoal run`, and from `shoal.init` under torchrun",
    purpose="It also sends `SIGURG`, which ends a loader process that ignores `SIGTERM`.",
)
_RESOURCE_TRACKER = Patch(
    "The signals that the resource tracker of `multiprocessing` ignores",
    active="Under `shoal run`",
    purpose="A scheduler's `SIGUSR1` or `SIGUSR2` would end it, and leave a loader's semaphores behind.",
)


def protect_resource_tracker() -> None:
    """Let the tracker outlast SIGUSR1 and SIGUSR2, as it does SIGTERM. Call this before it starts."""
    from multiprocessing import resource_tracker

    # These are blocked when it starts, and it unblocks only those of its own list.
    if ignored := getattr(resource_tracker, "_IGNORED_SIGNALS", None):
        blocked = (*ignored, signal.SIGUSR1, signal.SIGUSR2)
        _RESOURCE_TRACKER.set(resource_tracker, "_IGNORED_SIGNALS", blocked)


def patch_terminate() -> None:
    """Call this in a process that leaves gracefully at SIGTERM, before it forks loaders. Linux only."""
    if hasattr(signal, "sigwaitinfo") and not _is_terminate_patched():
        from multiprocessing.popen_fork import Popen

        _TERMINATE.set(Popen, "terminate", _terminate)


def obey_only_parents_sigterm() -> None:
    """Call this in a fork, before it starts threads. It does nothing without :func:`patch_terminate`."""
    if not _is_terminate_patched() or signal.getsignal(signal.SIGTERM) is _ignore:
        return
    import multiprocessing

    # Under a fork server, the process that has asked for this one is not its parent.
    requester = multiprocessing.parent_process()
    parent = requester.pid if requester else os.getppid()

    def wait() -> None:  # A thread, because the main one may be stuck outside Python.
        while signal.sigwaitinfo([signal.SIGURG]).si_pid != parent:
            pass
        os._exit(0)

    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGURG])
    threading.Thread(target=wait, name="shoal-terminate", daemon=True).start()
    ignore_scheduler_signals()


def ignore_scheduler_signals() -> None:
    """Outlast SIGTERM, SIGUSR1 and SIGUSR2. A fork of this process obeys SIGTERM again."""
    signal.signal(signal.SIGTERM, _ignore)
    signal.siginterrupt(signal.SIGTERM, False)
    for signum in (signal.SIGUSR1, signal.SIGUSR2):  # Schedulers send these too.
        if signal.getsignal(signum) == signal.SIG_DFL:
            signal.signal(signum, _ignore)
            signal.siginterrupt(signum, False)
    # A fork keeps handlers, so its SIGTERM has to wait until it has the default again.
    os.register_at_fork(
        before=block_sigterm, after_in_parent=unblock_sigterm, after_in_child=_restore_sigterm
    )


def block_sigterm() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def unblock_sigterm() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def _restore_sigterm() -> None:
    if signal.getsignal(signal.SIGTERM) is _ignore:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    unblock_sigterm()


def _ignore(_signum: int, _frame: object) -> None:
    pass


def _terminate(process: Any) -> None:
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            # In this order, a loader that is just starting cannot ignore both.
            os.kill(process.pid, signal.SIGTERM)
            os.kill(process.pid, signal.SIGURG)


def _is_terminate_patched() -> bool:
    from multiprocessing.popen_fork import Popen

    return Popen.terminate is _terminate
