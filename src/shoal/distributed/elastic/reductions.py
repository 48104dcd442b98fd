"""Handles of reductions under way, as the fleet waits for them."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

import torch

from shoal.distributed.elastic.members import FormFailed
from shoal.distributed.elastic.process_group import Group, Pending
from shoal.errors import ExchangeFailed

_LOOK = timedelta(seconds=0.25)


class Reduction:
    """A reduction in a group.

    Gloo has a gap: a reduction that was about to send when its peer's connection closed can wait for
    its whole time limit, although nobody is there. So a wait that lasts looks at the connections
    from time to time, and leaves a reduction that cannot end any more to itself. It holds its own
    reference to the tensor, and writes nothing without a connection.

    Args:
        pending: torch's handle.
        group: the group in which it runs.
        fail: told of the first error; gives what is to be raised.
    """

    __slots__ = ("_fail", "_group", "_pending")

    def __init__(
        self, pending: Pending, group: Group, fail: Callable[[BaseException], ExchangeFailed]
    ):
        self._pending = pending
        self._group = group
        self._fail = fail

    def wait(self) -> None:
        """Block until the tensor holds the sum.

        Raises:
            ExchangeFailed: a peer was lost, or the time limit passed.
        """
        pending = self._pending
        broken = False
        while True:
            # Asked before the wait: it may end well just after that has run out of patience.
            is_over = pending.is_completed()
            try:
                pending.wait(_LOOK)
                return
            except RuntimeError as error:
                # Broken twice in a row: what had arrived before the end has been worked off by now.
                if is_over or broken:
                    raise self._fail(error) from error
                broken = self._group.broken()


class Message:
    """A message between two members.

    Its wait is one wait: Gloo takes one that runs out for the end of all connections. A peer that dies
    closes its own, which ends the wait at once.

    Args:
        pending: torch's handle.
        limit_seconds: the longest wait.
        fail: as :class:`Reduction`'s.
    """

    __slots__ = ("_fail", "_limit", "_pending")

    def __init__(
        self,
        pending: Pending,
        limit_seconds: float,
        fail: Callable[[BaseException], ExchangeFailed],
    ):
        self._pending = pending
        self._limit = timedelta(seconds=limit_seconds)
        self._fail = fail

    def wait(self) -> None:
        """Block until the message is there, or has gone.

        Raises:
            ExchangeFailed: the peer was lost, or the time limit passed.
        """
        try:
            self._pending.wait(self._limit)
        except RuntimeError as error:
            raise self._fail(error) from error


def gather(group: Group, limit_seconds: float) -> None:
    """Wait until all members have come to a group.

    Raises:
        FormFailed: one will not come, or the time limit has passed.
    """
    try:
        pending = group.all_reduce(torch.zeros(1), limit_seconds)
        Reduction(pending, group, lambda error: ExchangeFailed(str(error))).wait()
    except (RuntimeError, ExchangeFailed) as error:
        raise FormFailed(f"the members did not all come: {error}") from error


class LostReduction:
    """A reduction that was never started, because its exchange had failed before."""

    __slots__ = ("_cause",)

    def __init__(self, cause: BaseException):
        self._cause = cause

    def wait(self) -> None:
        """Raise ExchangeFailed."""
        raise ExchangeFailed(f"a peer was lost during an exchange: {self._cause}")


class _Done:
    __slots__ = ()

    def wait(self) -> None:
        """Nothing to wait for."""


DONE = _Done()
"""The reduction of a world of one: the tensor is its own sum."""
