"""What the supervisor knows about one worker."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field


@dataclass(kw_only=True)
class WorkerRecord:
    """What the supervisor knows about one worker. Times are on its monotonic clock."""

    name: str
    index: int
    host: str  # empty on the supervisor's own machine
    started_at: float
    group: int | None = None  # None in a run without groups
    shard: int = 0
    pid: int | None = None
    connected_at: float | None = None
    at_barrier: bool = False
    reported_at: float | None = None
    row: dict[str, object] = field(default_factory=dict)
    phase_started_at: float = 0.0
    progressed_at: float = -math.inf  # when its count of progress last changed
    printed_at: float = -math.inf  # when the size of its output last changed
    first_step: float = 0.0  # the step count at its first report with the fleet's state
    first_commits: float = 0.0  # the commits in that report
    advanced_at: float = 0.0  # when its step count last changed
    agent_polled_at: float = 0.0  # when its node agent last listed it as running
    heartbeat_at: float = math.inf  # its launcher's last one. The supervisor's children need none.
    is_running: bool = True  # False while it is stopped, and until its exit is recorded
    leave_requested_at: float | None = None
    rebalancing: bool = False  # leaving to start again, in a smaller group or as rank 0
    is_held_back: bool = False  # leaving until a growing batch needs a worker in its place
    is_restarting: bool = False  # it was told to end because all ranks restart
    will_return: bool = False  # its agent was told to replace it in the next attempt
    closed: bool = False  # it disconnected cleanly
    killed: str | None = None  # why the supervisor killed it: "script", "hang", "drain"
    is_victim: bool = False  # killed as hung while another worker caused the stall
    exited_at: float | None = None
    code: int | None = None
    join_requests: int = 0
    fleet: int = 0  # the number of the script's fleet that it is in, or waits for
    start_rank: int | None = None  # the rank that its script has read, if no other worker has it
    lacked_memory: bool = False  # that was the cause of its exit
    is_terminated: bool = False  # it was signaled to end, because it is not needed
    is_adopted: bool = False  # an earlier supervisor started it

    @property
    def alive(self) -> bool:
        return self.exited_at is None

    @property
    def active(self) -> bool:
        """Whether the worker is alive and has been neither asked to leave nor killed."""
        return self.alive and self.leave_requested_at is None and self.killed is None

    @property
    def is_training(self) -> bool:
        """Whether the worker has committed something, and is neither gone nor being killed."""
        return self.alive and self.commits > 0 and self.killed is None

    @property
    def active_at(self) -> float:
        """When the worker last began a phase or made progress in one."""
        return max(self.phase_started_at, self.progressed_at)

    @property
    def is_unclaimed(self) -> bool:
        """Whether the worker cannot report, because its agent has yet to find this supervisor."""
        return self.is_adopted and bool(self.host) and not self.agent_polled_at

    @property
    def cancelled_before_connect(self) -> bool:
        """Whether the worker was asked to leave before it connected."""
        return self.alive and self.leave_requested_at is not None and self.connected_at is None

    @property
    def group_field(self) -> dict[str, object]:
        """The ``group`` field for event rows. Empty in a run without groups."""
        return {} if self.group is None else {"group": self.group}

    @property
    def commits(self) -> float:
        """The reported number of committed collectives, or -1 before the first report."""
        return get_number(self.row, "commits", -1)


def get_number[T](row: Mapping[str, object], key: str, default: T) -> float | T:
    """Return ``row[key]`` if it is a number, else ``default``."""
    value = row.get(key)
    return value if isinstance(value, int | float) and not isinstance(value, bool) else default


def group_sizes(members: Iterable[WorkerRecord], groups: int) -> list[int]:
    """Count the active workers in each group."""
    sizes = [0] * groups
    for member in members:
        sizes[member.group or 0] += member.active
    return sizes
