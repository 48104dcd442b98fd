"""Supervisor links for workers in groups and for their representatives."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from shoal.distributed.control.base import SupervisorClient, SupervisorState
from shoal.distributed.control.client import ControlClient
from shoal.distributed.control.quorum import GROUPS


class GroupLink(SupervisorClient, Protocol):
    """A worker's link in a run with groups. Its quorum and peers are those of its group."""

    def fleet_trained(self) -> bool:
        """Return whether any group has another live worker with committed steps."""
        ...


class InterGroupLink(SupervisorClient):
    """Adapts a worker's link for the inter-group world. Each reconnection gets a new name.

    Attributes:
        closing: Set on disconnect, to interrupt any wait for other groups.
    """

    def __init__(self, link: GroupLink, connection: int) -> None:
        self._link = link
        self.closing = False
        self.name = f"g{link.group:04d}.{link.name}.{connection}"
        self.quorum = GROUPS
        self.token = link.token
        self.advertise = link.advertise

    @property
    def state(self) -> SupervisorState:
        """The timeouts follow the whole fleet's size. Nothing else concerns the inter-group world."""
        return SupervisorState(timeout_scale=self._link.state.timeout_scale)

    def connect(self) -> ControlClient:
        """Return a new client of the supervisor."""
        return self._link.connect()

    def ready(self) -> None:
        """Do nothing, because the worker has already passed the start barrier."""

    def announce(self) -> None:
        """Do nothing, because groups sync on their own schedule."""

    def joins(self) -> int:
        """Return 0, because groups send no join requests."""
        return 0

    def trained(self) -> bool:
        """Return whether any group has trained, so that new groups do not start from scratch."""
        return self._link.fleet_trained()

    def leave_requested(self) -> bool:
        """Return whether the connection is closing. A worker's leave concerns only its group."""
        return self.closing

    def report(self, progress: Mapping[str, float | int | str]) -> None:
        """Do nothing, because the worker's own link handles this."""

    def event(self, row: Mapping[str, object]) -> None:
        """Do nothing, because the worker's own link handles this."""

    def close(self) -> None:
        """Do nothing, because the worker's own link handles this."""


def group_number(name: str) -> int:
    """Extract the group index from a representative's name.

    Example:
        >>> group_number("g0003.w12.1")
        3
    """
    return int(name[1 : name.index(".")])
