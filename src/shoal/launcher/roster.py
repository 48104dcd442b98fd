"""Who is in the fleet and what they said last: what the control endpoint and the loop share.

Every method may be called from any thread. Decisions that start or end processes are left to the
supervisor's loop, which reads :attr:`Roster.wanted_local` and the members' marks.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

from shoal.errors import UsageError
from shoal.launcher import grouping
from shoal.launcher.barrier import Barrier
from shoal.launcher.board import Board
from shoal.launcher.crowd import Crowd
from shoal.launcher.mailbox import Mailbox
from shoal.launcher.member import Member, number

# A worker on another machine whose reports stop this long is believed dead; a local one is
# watched as a process.
REMOTE_SILENCE_SECONDS = 5.0
NO_LIMIT = 1_000_000


class Roster(Crowd):
    """The members, the wanted number of workers, the start barriers, and what workers sent.

    In a run with groups each has a start barrier of its own, and what a worker hears of others (knocks,
    whether one has trained) is of its group. A new worker goes to the smallest group, or with ``by_machine``
    to its machine's; the start then waits for as many machines as there are groups.

    Args:
        start: number of workers the run begins with; the barriers gather so many.
        groups: how many groups the workers are dealt to; None for a run without.
        by_machine: whether all workers of a machine are of one group, instead of groups being even.
        minimum: fewest workers, >= 1.
        maximum: most workers.
        gather_seconds: how long the barrier waits for the last of them, and for machines.
        patience_seconds: how long workers wait below ``minimum``; passed on to them.
        coordinator: address of the lighthouse; with groups, the fleet's.
        wake: called whenever the supervisor's loop has something to look at.
        clock: monotonic seconds.

    Attributes:
        board: what workers post for each other; it hears of ends here.
        mail: workers' events that wait to be taken.
        metrics: rows of metrics of other machines' workers that wait to be taken.
        group_coordinators: addresses of the groups' lighthouses; empty without groups.
    """

    def __init__(
        self,
        *,
        start: int,
        groups: int | None = None,
        by_machine: bool = False,
        minimum: int = 1,
        maximum: int = NO_LIMIT,
        gather_seconds: float = 120.0,
        patience_seconds: float = 300.0,
        coordinator: str = "",
        wake: Callable[[], None] = lambda: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.minimum, self.maximum = minimum, maximum
        self.patience_seconds = patience_seconds
        self.coordinator = coordinator
        super().__init__(start=start, groups=groups, by_machine=by_machine, wake=wake, clock=clock)
        self.group_coordinators: list[str] = []
        self.board = Board(clock)
        self.mail, self.metrics = Mailbox(), Mailbox()
        self.stopping = False
        self.finishing = False
        self.ever_committed = False
        self._marks: tuple[float | None, float | None] = (None, None)
        self._lost = False
        self._ended_elsewhere: list[Member] = []
        self._emptied: list[int] = []
        # Which machine comes first is not known, so that any group may be the one of this.
        gathered = [start] * (groups or 1) if by_machine else None
        self._barriers = [
            Barrier(workers, gather_seconds, clock())
            for workers in gathered or grouping.spread([0] * (groups or 1), start)
        ]
        self._machines_until = clock() + gather_seconds if by_machine else 0.0

    # ---- members -------------------------------------------------------------------------------

    def admit(self, count: int, host: str) -> list[Member]:
        """New workers on another machine.

        Raises:
            UsageError: they would be more than the maximum, or the run is ending.
        """
        with self._changed:
            self._refuse_if_ending()
            before = len(self.staying())
            if before + count > self.maximum:
                raise UsageError(
                    f"--workers {count}; the fleet has {before} workers and takes at most "
                    f"{self.maximum}; join with fewer or start the fleet with a larger --workers"
                )
            sizes = self.sizes()
            members = [self.add(host) for _ in range(count)]
            group = members[0].group or 0
            if self.by_machine and not sizes[group]:
                self._barriers[group].gather(count, self._clock())
            for member in members:
                self.mail.put(member.name, {"kind": "worker_joined", "host": host})
            return members

    def ended(self, name: str, code: int) -> Member | None:
        """Record a worker's end; None if it is unknown or was recorded before."""
        with self._changed:
            member = self._members.get(name)
            if member is None or not member.alive:
                return None
            member.ended, member.code = self._clock(), code
            if member.host:
                self._ended_elsewhere.append(member)
            self.board.ended(name)
            alive = [m for m in self._members.values() if m.alive]
            mates = [m for m in alive if m.group == member.group]
            if self.groups is not None and not mates:
                self._emptied.append(member.group or 0)
            if code != 0 and not _have_trained(mates) and (member.commits > 0 or not mates):
                # The state is gone: the blank workers begin together, from a checkpoint.
                group = member.group or 0
                wanted = self.wanted_local if self.groups is None else self._wanted(group)
                self._barriers[group].gather(wanted, self._clock())
                if not _have_trained(alive):
                    self._lost = member.commits > 0
                    if self._lost:
                        self.board.begin_anew()
            self._touch()
            return member

    def take_ended_elsewhere(self) -> list[Member]:
        """Workers on other machines whose end became known since the last call."""
        with self._changed:
            ended, self._ended_elsewhere = self._ended_elsewhere, []
            return ended

    def lost_everybody(self) -> bool:
        """Whether the last worker that had trained ended, other than well, since the last call."""
        with self._changed:
            lost, self._lost = self._lost, False
            return lost

    def take_emptied(self) -> list[int]:
        """Groups whose last worker has ended since the last call."""
        with self._changed:
            emptied, self._emptied = self._emptied, []
            return emptied

    # ---- what workers say ----------------------------------------------------------------------

    def hello(self, name: str, pid: int, host: str) -> bool:
        """A worker's process introduces itself; False if the supervisor started no such worker."""
        with self._changed:
            member = self._members.get(name)
            if member is None or not member.alive:
                return False
            member.hello = self._clock()
            member.pid = pid if member.pid is None else member.pid
            member.host = member.host and (host or member.host)
            self._touch()
            return True

    def wait_ready(self, name: str, seconds: float) -> bool:
        """Stand at the start barrier for at most ``seconds``; whether this worker may pass it."""
        with self._changed:
            member = self._members.get(name)
            if member is not None and not member.at_barrier:
                member.at_barrier = True
                self._touch()
            end = self._clock() + seconds
            group = 0 if member is None else member.group or 0
            while not (self._is_open(group) or self.stopping or self._is_turned_back(member)):
                left = end - self._clock()
                if left <= 0:
                    break
                self._changed.wait(min(0.5, left))
            return self._is_open(group) and not self._is_turned_back(member)

    def turned_back(self, name: str) -> bool:
        """Whether a worker was asked to leave before it took part in a run that goes on."""
        with self._changed:
            return self._is_turned_back(self._members.get(name))

    def knock(self, name: str, knocks: int) -> None:
        """A worker knocked; ``knocks`` is how often by now."""
        with self._changed:
            member = self._members.get(name)
            if member is not None and knocks > member.knocks:
                member.knocks = knocks
                self._touch()

    def progress(self, name: str, row: dict[str, object], age_seconds: float) -> None:
        """A worker's newest report, ``age_seconds`` old."""
        with self._changed:
            member = self._members.get(name)
            if member is None:
                return
            now = self._clock()
            committed_before = member.commits > 0
            member.heard, member.row = now, row
            member.progressed = now - age_seconds - number(row, "phase_seconds", 0.0)
            if member.commits > 0:
                self.ever_committed = True
                if not committed_before:
                    self._touch()
            self._wake()

    def bye(self, name: str) -> None:
        """A worker closed its link: its silence means nothing from now on."""
        with self._changed:
            member = self._members.get(name)
            if member is not None:
                member.closed = True
                self.board.retire(name)

    def take(self, name: str, first: int, rows: list[dict[str, object]]) -> None:
        """A worker's events from its ``first``-th on; those that came before are dropped."""
        if self.get(name) is not None:
            self.mail.take_in(name, first, rows)
            self._wake()

    def take_metrics(self, name: str, first: int, rows: list[dict[str, object]]) -> None:
        """Metrics of a worker on another machine from its ``first``-th row on.

        Raises:
            UsageError: it is a worker of this machine, which writes its metrics itself.
        """
        member = self.get(name)
        if member is None or not member.host:
            raise UsageError("only metrics of another machine's workers are taken")
        self.metrics.take_in(name, first, rows)
        self._wake()

    # ---- what the supervisor and the command line ask ------------------------------------------

    def ask_to_leave(self, name: str) -> bool:
        """Ask one worker to leave in order; the fleet is then one smaller."""
        with self._changed:
            member = self._members.get(name)
            if member is None or not member.staying:
                return False
            member.leave = self._clock()
            if not member.host:
                self.wanted_local = max(0, self.wanted_local - 1)
            self._touch()
            return True

    def stop(self) -> None:
        """Ask everybody to leave, for the run is to stop; nobody is let in any more."""
        with self._changed:
            self.stopping = True
            for member in self._members.values():
                if member.alive and member.leave is None:
                    member.leave = self._clock()
            self._touch()

    def resize(self, workers: int) -> tuple[int, int]:
        """Make the fleet ``workers`` large; returns the numbers before and after.

        Raises:
            UsageError: outside what ``--workers`` allows, or the run is ending.
        """
        with self._changed:
            self._refuse_if_ending()
            if not self.minimum <= workers <= self.maximum:
                most = "any number" if self.maximum == NO_LIMIT else str(self.maximum)
                raise UsageError(
                    f"workers = {workers}; this run takes {self.minimum} to {most}; ask for a "
                    "number in that range or start the run with another --workers MIN:MAX"
                )
            staying = self.staying()
            remote = [m for m in staying if m.host]
            before = self.wanted_local + len(remote)
            if workers >= before:
                self.wanted_local += workers - before
            else:
                local = [m for m in staying if not m.host]
                # Workers still to be started count towards the wanted number: give those up first.
                surplus = before - workers
                self.wanted_local -= min(surplus, max(0, self.wanted_local - len(local)))
                surplus = len(remote) + self.wanted_local - workers
                for _ in range(surplus):
                    self.ask_to_leave(self._newest_of_largest().name)
            self._touch()
            return before, workers

    def even_out(self) -> tuple[Member, int, int] | None:
        """Let a worker of a group that is larger by 2 or more leave, for a new one in the smallest.

        One at a time, and only while nobody is on the way: who comes anyhow goes to the smallest group.

        Returns:
            the worker, its group, and the group that grows; None if there is nothing to do.
        """
        with self._changed:
            alive = [m for m in self._members.values() if m.alive]
            local = sum(not m.host for m in alive)
            is_calm = all(m.staying for m in alive) and local >= self.wanted_local
            if self.groups is None or self.stopping or self.finishing or not is_calm:
                return None
            sizes = self.sizes()
            large, small = grouping.largest(sizes), grouping.smallest(sizes)
            if sizes[large] - sizes[small] < 2:
                return None
            member = self._newest_of_largest()
            # The wanted number stays, so that another one is started for it.
            member.leave, member.moves = self._clock(), True
            self._touch()
            return member, large, small

    def grow(self, workers: int) -> None:
        """Want so many more (or, negative, fewer) workers on this machine."""
        with self._changed:
            self.wanted_local = max(0, self.wanted_local + workers)
            self._touch()

    def orders(self, names: list[str]) -> tuple[list[str], list[str]]:
        """Which of these workers on another machine are to be killed there, and which to be ended."""
        with self._changed:
            known = [self._members.get(name) for name in names]
            members = [m for m in known if m is not None and m.alive]
            kill = [m.name for m in members if m.killed is not None]
            return kill, [m.name for m in members if m.is_unneeded and m.killed is None]

    def set_marks(self, step: float | None, samples: float | None) -> None:
        """The step and the number of samples at which workers should report without delay."""
        with self._changed:
            if (step, samples) != self._marks:
                self._marks = (step, samples)
                self._touch()

    def news(self, name: str) -> dict[str, object]:
        """What a worker's link wants to know."""
        with self._changed:
            member = self._members.get(name)
            all_others = [m for m in self._members.values() if m.name != name]
            group = None if member is None else member.group
            others = [m for m in all_others if m.group == group]
            at = self.group_coordinators[group or 0] if self.group_coordinators else None
            return {
                "version": self._version,
                "joins": sum(m.knocks for m in others),
                "trained": any(self._is_trained(m) for m in others),
                "leave": member is None or member.leave is not None,
                "turned_back": self._is_turned_back(member),
                "mark_step": self._marks[0],
                "mark_samples": self._marks[1],
                "coordinator": at or self.coordinator,
                "fleet_coordinator": self.coordinator,
                "group": group or 0,
                "group_sizes": self.sizes(),
                "fleet_trained": any(self._is_trained(m) for m in all_others),
                # A group may be of any size; for the fleet's the supervisor sees to the minimum.
                "min_workers": self.minimum if self.groups is None else 1,
                "patience_seconds": self.patience_seconds,
            }

    def wait_news(self, name: str, seen: int, seconds: float) -> dict[str, object]:
        """The same, once it may differ from version ``seen``, at the latest after ``seconds``."""
        with self._changed:
            self._changed.wait_for(lambda: self._version != seen, seconds)
            return self.news(name)

    # ---- inside --------------------------------------------------------------------------------

    def _refuse_if_ending(self) -> None:
        if self.stopping or self.finishing:
            raise UsageError("the run is ending; its number of workers cannot be changed any more")

    def _is_trained(self, member: Member) -> bool:
        if not member.alive or member.commits <= 0 or member.killed is not None:
            return False
        silent = self._clock() - (member.heard or 0.0)
        return not member.host or silent < REMOTE_SILENCE_SECONDS

    def _is_turned_back(self, member: Member | None) -> bool:
        if member is None or member.leave is None or self.stopping:
            return False
        return member.commits <= 0

    def _is_open(self, group: int) -> bool:
        """Once open, a group's barrier stays open until all its state is lost."""
        is_start = not self.ever_committed and self._clock() < self._machines_until
        if is_start and 0 in self.sizes():
            return False
        staying = [m for m in self._members.values() if m.staying and (m.group or 0) == group]
        waiting = sum(m.at_barrier for m in staying)
        return self._barriers[group].lets_pass(waiting, self._wanted(group), self._clock())


def _have_trained(members: Iterable[Member]) -> bool:
    return any(m.commits > 0 and m.killed is None for m in members)
