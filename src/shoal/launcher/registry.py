"""One worker as the supervisor knows it."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from shoal.errors import UsageError
from shoal.launcher import grouping
from shoal.launcher.coordination_store import CoordinationStore


@dataclass(kw_only=True)
class WorkerRecord:
    """One worker, from its start to its end. Times are monotonic seconds of the supervisor."""

    name: str
    index: int
    host: str  # "" for the supervisor's own machine, else the joining machine's name
    started: float
    group: int | None = None  # None in a run without groups
    pid: int | None = None
    hello: float | None = None
    at_barrier: bool = False
    heard: float | None = None  # last report
    row: dict[str, object] = field(default_factory=dict)
    progressed: float = 0.0  # when its phase last began or its report last changed
    leave: float | None = None  # when it was asked to leave
    moves: bool = False  # it leaves so that another one can start in a smaller group
    closed: bool = False  # its link was closed in order; it says nothing any more
    killed: str | None = None  # why the supervisor killed it: "script", "hang", "drain"
    is_victim: bool = False  # killed for hanging, but another one did
    ended: float | None = None
    code: int | None = None
    knocks: int = 0

    @property
    def alive(self) -> bool:
        """Whether its process is not known to have ended."""
        return self.ended is None

    @property
    def staying(self) -> bool:
        """Alive, and neither asked to leave nor killed."""
        return self.alive and self.leave is None and self.killed is None

    @property
    def is_unneeded(self) -> bool:
        """Asked to leave before it has said hello: it has no state to save, and cannot hear of it."""
        return self.alive and self.leave is not None and self.hello is None

    @property
    def group_field(self) -> dict[str, object]:
        """Its group as a field of an event row; nothing in a run without groups."""
        return {} if self.group is None else {"group": self.group}

    @property
    def commits(self) -> float:
        """Exchanges its state went through, as reported; -1 before the first report."""
        return get_number(self.row, "commits", -1)


def get_number(row: Mapping[str, object], key: str, default: float) -> float:
    """The number at ``key`` of a worker's report, or ``default`` where it holds none."""
    value = row.get(key)
    return value if isinstance(value, int | float) and not isinstance(value, bool) else default


"""The start barrier: who begins together. Pure, without a clock."""


class StartBarrier:
    """Closed until enough workers stand at it, or the patience with the last of them is over.

    Once open it stays open, for whoever comes later joins those that train, until it gathers anew.

    Args:
        workers: how many it gathers.
        patience_seconds: how long it waits for the last of them.
        now: monotonic seconds.
    """

    def __init__(self, workers: int, patience_seconds: float, now: float) -> None:
        self._patience_seconds = patience_seconds
        self._workers = workers
        self._since: float | None = now

    def gather(self, workers: int, now: float) -> None:
        """Close, and gather so many."""
        self._workers, self._since = max(1, workers), now

    def lets_pass(self, waiting: int, wanted: int, now: float) -> bool:
        """Whether it is open.

        Args:
            waiting: workers that stand at it.
            wanted: how many there are to be by now: fewer than at first when some were asked to leave,
                or given up.
            now: monotonic seconds.
        """
        if self._since is not None:
            late = now - self._since > self._patience_seconds
            if waiting >= max(1, min(self._workers, wanted)) or (late and waiting):
                self._since = None
        return self._since is None


"""What workers sent and nobody has taken yet: events, and metrics of other machines."""


Rows = list[tuple[str, dict[str, object]]]


class RowInbox:
    """Rows with their workers' names, in order, each once. Every method may be called from any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._rows: Rows = []
        self._seen: dict[str, int] = {}

    def put(self, name: str, row: dict[str, object]) -> None:
        """A row of the supervisor's own about a worker."""
        with self._lock:
            self._rows.append((name, row))

    def take_in(self, name: str, first: int, rows: Iterable[dict[str, object]]) -> None:
        """A worker's rows from its ``first``-th on; those that came before are dropped."""
        with self._lock:
            for index, row in enumerate(rows, start=first):
                if index == self._seen.get(name, 0):
                    self._rows.append((name, row))
                    self._seen[name] = index + 1

    def empty(self) -> Rows:
        """The rows that came since the last call."""
        with self._lock:
            rows, self._rows = self._rows, []
            return rows


"""The table of a run's workers, and how many there are to be, in all and by group."""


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
        self._members: dict[str, WorkerRecord] = {}
        self._next_index = 0
        self._version = 0

    def reserve_names(self, taken: int) -> None:
        """Number the coming workers from ``taken`` on, so that a resumed run uses no name again."""
        with self._changed:
            self._next_index = max(self._next_index, taken)

    def add(self, host: str = "") -> WorkerRecord:
        """A new worker under a name that was never used in this run.

        Workers here are called ``w0``, ``w1``, ..., those on other machines ``x2``, ``x3``, ...: ranks
        follow the names (:mod:`shoal.distributed.election`), so one of ours speaks for the fleet, and
        writes its checkpoints here, as long as there is one.
        """
        with self._changed:
            member = WorkerRecord(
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

    def members(self) -> list[WorkerRecord]:
        """All workers ever, oldest first."""
        with self._changed:
            return list(self._members.values())

    def alive(self) -> list[WorkerRecord]:
        """Workers whose process is not known to have ended, oldest first."""
        return [m for m in self.members() if m.alive]

    def staying(self) -> list[WorkerRecord]:
        """Workers that are alive and not on their way out, oldest first."""
        return [m for m in self.members() if m.staying]

    def get(self, name: str) -> WorkerRecord | None:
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
            return group_sizes(self._members.values(), self.groups or 1)

    def another_group_trains(self, member: WorkerRecord) -> bool:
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
        sizes = self.sizes()
        if self.by_machine:
            # A machine is never in two groups. It returns to its last group if that is still empty.
            same_host = [m for m in self._members.values() if m.host == host]
            if active := [m for m in same_host if m.staying]:
                return active[-1].group
            if same_host and sizes[same_host[-1].group or 0] == 0:
                return same_host[-1].group
        return grouping.smallest(sizes)

    def _newest_of_largest(self) -> WorkerRecord:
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


"""Who is in the fleet and what they said last: what the control endpoint and the loop share.

Every method may be called from any thread. Decisions that start or end processes are left to the
supervisor's loop, which reads :attr:`WorkerRegistry.wanted_local` and the members' marks.
"""


# A worker on another machine whose reports stop this long is believed dead; a local one is
# watched as a process.
REMOTE_SILENCE_SECONDS = 5.0
NO_LIMIT = 1_000_000


class WorkerRegistry(Crowd):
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
        self.board = CoordinationStore(clock)
        self.mail, self.metrics = RowInbox(), RowInbox()
        self.stopping = False
        self.finishing = False
        self.ever_committed = False
        self._marks: tuple[float | None, float | None] = (None, None)
        self._lost = False
        self._ended_elsewhere: list[WorkerRecord] = []
        self._emptied: list[int] = []
        # Which machine comes first is not known, so that any group may be the one of this.
        gathered = [start] * (groups or 1) if by_machine else None
        self._barriers = [
            StartBarrier(workers, gather_seconds, clock())
            for workers in gathered or grouping.spread([0] * (groups or 1), start)
        ]
        self._machines_until = clock() + gather_seconds if by_machine else 0.0

    # ---- members -------------------------------------------------------------------------------

    def admit(self, count: int, host: str) -> list[WorkerRecord]:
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

    def ended(self, name: str, code: int) -> WorkerRecord | None:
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

    def take_ended_elsewhere(self) -> list[WorkerRecord]:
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
            member.progressed = now - age_seconds - get_number(row, "phase_seconds", 0.0)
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

    def even_out(self) -> tuple[WorkerRecord, int, int] | None:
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

    def _is_trained(self, member: WorkerRecord) -> bool:
        if not member.alive or member.commits <= 0 or member.killed is not None:
            return False
        silent = self._clock() - (member.heard or 0.0)
        return not member.host or silent < REMOTE_SILENCE_SECONDS

    def _is_turned_back(self, member: WorkerRecord | None) -> bool:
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


def _have_trained(members: Iterable[WorkerRecord]) -> bool:
    return any(m.commits > 0 and m.killed is None for m in members)


def group_sizes(members: Iterable[WorkerRecord], groups: int) -> list[int]:
    """Count the active workers in each group."""
    sizes = [0] * groups
    for member in members:
        sizes[member.group or 0] += member.staying
    return sizes
