"""Exceptions raised by shoal. The command line prints them as one line and exits with their code."""

from __future__ import annotations

import atexit
import os
import sys
from types import TracebackType

from shoal._support.patches import Patch

_EXCEPTHOOK = Patch(
    "`sys.excepthook`",
    active="From `shoal.init`, except at an interactive prompt",
    purpose="An uncaught error of shoal's prints one line and sets the exit code.",
)

UNUSABLE_DEVICE = "This worker cannot use its device."
"""Begins each :class:`UsageError` for which the launcher sets a joining worker's device aside."""


class ShoalError(Exception):
    """Base class of shoal's errors. ``exit_code`` is the process's exit code."""

    exit_code: int = 1

    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        # An argument of shoal.init(), such as Leader(pull=2), can fail before init installs the hook.
        if "shoal.fleet.init" in sys.modules:
            install_excepthook()


class UsageError(ShoalError, ValueError):
    """A setting, argument or directory is invalid."""

    exit_code = 2


class DivergedError(ShoalError):
    """The loss or gradient became non-finite. All workers stopped at the same step."""

    exit_code = 1


class ResumableStop(ShoalError):
    """The run stopped gracefully. Rerun the same command with ``--resume`` to continue."""

    exit_code = 75


class PlannedRestart(ShoalError):
    """A healthy worker of a sharded run cannot use its state any more. The launcher starts it again."""

    exit_code = 76


class ExchangeFailed(ShoalError):
    """A peer failed during a collective. The step is discarded and its samples are drawn again."""


def install_excepthook() -> None:
    """Make an uncaught :class:`ShoalError` print one line and set the exit status."""
    previous = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        # At a prompt, and before one with `python -i`, the interpreter must go on.
        if not isinstance(error, ShoalError) or hasattr(sys, "ps1") or sys.flags.inspect:
            previous(kind, error, trace)
            return
        # torch.distributed wraps this hook and replaces sys.stderr with a buffer.
        stream = sys.__stderr__ or sys.stderr
        stream.write(
            f"shoal: {error}\n"
        )  # The script may have replaced print to silence this rank.
        stream.flush()
        sys.stdout.flush()
        # Returning would always exit with status 1.
        atexit._run_exitfuncs()
        os._exit(error.exit_code)

    if getattr(previous, "__module__", "") != __name__:
        _EXCEPTHOOK.set(sys, "excepthook", hook)
