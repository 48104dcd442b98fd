"""Exceptions raised by shoal. The command line prints them as one line and exits with their code."""

from __future__ import annotations


class ShoalError(Exception):
    """Base class of shoal's errors. ``exit_code`` is the process's exit code."""

    exit_code: int = 1


class UsageError(ShoalError, ValueError):
    """A setting, argument or directory is invalid."""

    exit_code = 2


class DivergedError(ShoalError):
    """The loss or gradient became non-finite. All workers stopped at the same step."""

    exit_code = 1


class ResumableStop(ShoalError):
    """The run stopped gracefully. Rerun the same command with ``--resume`` to continue."""

    exit_code = 75


class ExchangeFailed(ShoalError):
    """A peer failed during a collective. The step is discarded and its samples are drawn again."""
