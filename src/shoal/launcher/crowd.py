"""The table of a run's workers, and how many there are to be, in all and by group."""

from __future__ import annotations

import threading
from collections.abc import Callable

from shoal.launcher import grouping
from shoal.launcher.member import Member


class Crowd:
    """All workers ever. Every method may be called from any thread.

    Args:
        start: number of workers wanted on this machine at first.
        groups: how many groups they are dealt to; None for a run without.
        by_machine: whether all workers of a machine are of one group, instead of groups being even.
        wake: called whenever something has changed.
        clock: monotonic seconds.

    Attributes:
        groups: as given.
        by_machine: as given.
        wanted_local: number of workers wanted on this machine.
    """

    def __init__(
        self,
        *,
        start: int,
        groups: int | None,
        by_machine: bool = False,
        wake: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self.groups = groups
        self.by_machine = by_machine
        self.wanted_local = start
        self._wake = wake
        self._clock = clock
        self._changed = threading.Condition(threading.RLock())
        self._members: dict[str, Member] = {}
        self._next_index = 0
        self._version = 0

    def reserve_names(self, taken: int) -> None:
        """Number the coming workers from ``taken`` on, so that a resumed run uses no name again."""
        with self._changed:
            self._next_index = max(self._next_index, taken)

    def add(self, host: str = "") -> Member:
        """A new worker under a name that was never used in this run.

        Workers here are called ``w0``, ``w1``, ..., those on other machines ``x2``, ``x3``, ...: ranks
        follow the names (:mod:`shoal.distributed.election`), so one of ours speaks for the fleet, and
        writes its checkpoints here, as long as there is one.
        """
        with self._changed:
            member = Member(
                name=f"{'x' if host else 'w'}{self._next_index}",
                index=self._next_index,
                host=host,
                started=self._clock(),
                group=self._next_group(host),
            )
            self._next_index += 1
            self._members[member.name] = member
            self._touch()
            return member

    def members(self) -> list[Member]:
        """All workers ever, oldest first."""
        with self._changed:
            return list(self._members.values())

    def alive(self) -> list[Member]:
        """Workers whose process is not known to have ended, oldest first."""
        return [m for m in self.members() if m.alive]

    def staying(self) -> list[Member]:
        """Workers that are alive and not on their way out, oldest first."""
        return [m for m in self.members() if m.staying]

    def get(self, name: str) -> Member | None:
        """The worker of that name."""
        with self._changed:
            return self._members.get(name)

    def lives(self, name: str) -> bool:
        """Whether a worker of that name was started in this run and has not ended."""
        member = self.get(name)
        return member is not None and member.alive

    def sizes(self) -> list[int]:
        """How many workers stay, by group; one number in a run without groups."""
        with self._changed:
            return grouping.sizes(self._members.values(), self.groups or 1)

    def another_group_trains(self, member: Member) -> bool:
        """Whether a worker of another group than this one's is alive and has trained."""
        others = (m for m in self.alive() if m.group != member.group)
        return any(m.commits > 0 and m.killed is None for m in others)

    def touch(self) -> None:
        """Let everybody look again."""
        with self._changed:
            self._touch()

    # ---- inside --------------------------------------------------------------------------------

    def _touch(self) -> None:
        self._version += 1
        self._changed.notify_all()
        self._wake()

    def _next_group(self, host: str) -> int | None:
        if self.groups is None:
            return None
        if self.by_machine:
            return grouping.of_machine(self._members.values(), self.groups, host)
        return grouping.smallest(self.sizes())

    def _newest_of_largest(self) -> Member:
        """Who leaves when one is to: of the largest group, before others those of this machine if any."""
        large = grouping.largest(self.sizes())
        there = [m for m in self.staying() if (m.group or 0) == large]
        if self.groups is not None:
            there = [m for m in there if not m.host] or there
        return there[-1]

    def _wanted(self, group: int) -> int:
        """How many workers a group is to have by now."""
        staying = [m for m in self._members.values() if m.staying]
        remote = sum(m.host != "" for m in staying)
        if self.groups is None:
            return self.wanted_local + remote
        missing = max(0, self.wanted_local + remote - len(staying))
        if self.by_machine:
            return self.sizes()[group] + (missing if self._next_group("") == group else 0)
        return grouping.spread(self.sizes(), missing)[group]
