"""What a worker of a group needs to be told, and the link by which its group meets the others."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from shoal.control.base import SupervisorClient
from shoal.distributed.base import World


class GroupLink(SupervisorClient, Protocol):
    """A worker's link in a run with groups; ``coordinator`` and what it hears of others are its group's."""

    @property
    def fleet_coordinator(self) -> str:
        """Address of the whole fleet's lighthouse."""
        ...

    @property
    def group(self) -> int:
        """This worker's group, from 0 on."""
        ...

    @property
    def groups(self) -> int:
        """How many groups the run has."""
        ...

    @property
    def group_sizes(self) -> tuple[int, ...]:
        """How many workers stay, by group."""
        ...

    def fleet_trained(self) -> bool:
        """Whether another worker that has committed something is believed alive, in any group."""
        ...


def group_link(world: World) -> GroupLink | None:
    """The link of a worker in a run with several groups; None in any other run."""
    link = getattr(world, "link", None)
    return link if getattr(link, "groups", 1) > 1 else None


class FleetLink:
    """The :class:`~shoal.control.base.SupervisorClient` of a worker that speaks for its group.

    Args:
        link: this worker's own.
        seat: counts its seats among the groups, each of which has a name of its own.

    Attributes:
        closing: set when the seat is given up, so that nothing waits for others any more.
    """

    def __init__(self, link: GroupLink, seat: int) -> None:
        self._link = link
        self.closing = False
        self.name = f"g{link.group:04d}.{link.name}.{seat}"

    @property
    def coordinator(self) -> str:
        """The fleet's lighthouse."""
        return self._link.fleet_coordinator

    @property
    def token(self) -> str:
        """The run's secret."""
        return self._link.token

    @property
    def advertise(self) -> str:
        """As the worker's own."""
        return self._link.advertise

    def ready(self) -> None:
        """The start barrier is behind the worker."""

    def announce(self) -> None:
        """Nobody is told: groups come to meet by themselves."""

    def joins(self) -> int:
        """Nobody knocks."""
        return 0

    def trained(self) -> bool:
        """Whether some group trains, so that blank ones do not begin among themselves."""
        return self._link.fleet_trained()

    def leave_requested(self) -> bool:
        """Whether the seat is given up; a worker's own leave is its group's business."""
        return self.closing

    def report(self, progress: Mapping[str, float | int | str]) -> None:
        """The worker reports for itself."""

    def event(self, row: Mapping[str, object]) -> None:
        """The worker tells its events itself."""

    def close(self) -> None:
        """The worker's own link stays."""


def group_number(name: str) -> int:
    """The group for which a member of the groups' meetings speaks.

    Example:
        >>> group_number("g0003.w12.1")
        3
    """
    return int(name[1 : name.index(".")])
