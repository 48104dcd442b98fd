"""The interface between an elastic worker and the supervisor (or test) that started it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Protocol

from shoal.distributed.control.client import ControlClient
from shoal.distributed.control.coordination_client import CoordinationClient


@dataclass(frozen=True, kw_only=True)
class SupervisorState:
    """What the supervisor last told a worker. The defaults are those of a supervisor that imposes nothing.

    Attributes:
        version: Changes with the supervisor's table of workers.
        joins, trained, fleet_trained, leave: See the methods of :class:`SupervisorClient`.
        is_stopping: Whether all workers have been asked to leave.
        group: This worker's group index. A run without groups has the single group 0.
        group_sizes: Active workers per group, including those that are still starting.
        trained_groups: The groups with a connected worker that holds their state.
        trained_workers: The other workers of its group that hold the state.
        min_workers: The run's present minimum, or 0 if the supervisor has none.
        patience_seconds: How long workers wait below ``min_workers`` before they stop gracefully.
        replacement_seconds: How much longer they wait, because the script's set-up is long.
        mark_step, mark_samples: A report that reaches one of these triggers a scripted event.
        timeouts: The timeouts that were set for this run, by option name.
        timeout_scale: The factor on timeouts and polling intervals at the fleet's current size.
        report_seconds: The least time between two reports.
        shard, replica_size: Which of how many parts of the model this worker holds.
        awaits_rank_zero: Whether a missing rank 0 will be replaced by a worker that starts with that rank.
        first_step: The ``workers``, ``global_batch`` and ``seed`` of the run's first step, if it is known.
        planned_workers: The size that the command asks for on all machines together.
        chosen_sync: The settings that the run has chosen for its sync rule, or None if it has yet to.
    """

    version: int = 0
    joins: int = 0
    trained: bool = False
    fleet_trained: bool = False
    leave: bool = False
    is_stopping: bool = False
    group: int = 0
    group_sizes: tuple[int, ...] = ()
    trained_groups: tuple[int, ...] = ()
    trained_workers: int = 0
    min_workers: int = 0
    patience_seconds: float = 0.0
    replacement_seconds: float = 0.0
    mark_step: float | None = None
    mark_samples: float | None = None
    timeouts: dict[str, float] = field(default_factory=dict)
    timeout_scale: int = 1
    report_seconds: float = 0.0
    shard: int = 0
    replica_size: int = 1
    awaits_rank_zero: bool = False
    first_step: dict[str, Any] | None = None
    planned_workers: int = 0
    chosen_sync: dict[str, Any] | None = None

    @classmethod
    def from_reply(cls, reply: dict[str, Any]) -> SupervisorState:
        values = {item.name: reply[item.name] for item in fields(cls) if item.name in reply}
        values["is_stopping"] = reply["stopping"]
        values["group_sizes"] = tuple(reply["group_sizes"])
        values["trained_groups"] = tuple(reply["trained_groups"])
        return cls(**values)


_NOTHING_IMPOSED = SupervisorState()


class SupervisorClient(Protocol):
    """A worker's view of the supervisor. Only ``ready``, ``claim_results`` and ``close`` may block.

    A client that inherits from this class gets the defaults, which suit a run without groups or takeovers.

    Attributes:
        quorum: The name of the quorum that this worker takes part in.
        name: This worker's name. It is never reused in the run, even by a replacement.
        token: The run's secret. It authenticates every connection.
        advertise: The host that this worker binds and other workers connect to.
        group, groups: This worker's group index, and how many groups the run has.
        start_rank: After :meth:`ready`, the rank that this worker holds since its start-up, if any.
        needs_rank_zero: The script has read its rank before training, so some worker has to start as rank 0.
    """

    quorum: str
    name: str
    token: str
    advertise: str
    group: int = 0
    groups: int = 1
    start_rank: int | None = None
    needs_rank_zero: bool = False

    @property
    def state(self) -> SupervisorState:
        """The supervisor's latest word. It is replaced as a whole, by another thread."""
        return _NOTHING_IMPOSED

    @property
    def coordination(self) -> CoordinationClient | None:
        """The client of the supervisor's coordination store, if it has one."""
        return None

    def claim_results(self, step: int) -> None:
        """Wait until this worker may write the run's results, or raise ``ResumableStop``."""
        return None

    def connect(self) -> ControlClient:
        """Return a new client of the endpoint that forms the quorums."""
        ...

    def ready(self) -> None:
        """Wait at the start barrier. Raises ``ResumableStop`` if the start is cancelled."""
        ...

    def announce(self) -> None:
        """Send a join request, which makes the other workers ask for a new quorum.

        A new worker calls this just after its first quorum request.
        Any worker repeats it periodically while its request is unanswered.
        """
        ...

    def joins(self) -> int:
        """Return the number of join requests from other workers.

        The count may reset if the supervisor is replaced, so treat any change as a request.
        """
        ...

    def trained(self) -> bool:
        """Return whether another worker holds trained state, or training has finished.

        While this is true, uninitialized workers must not start training among themselves.
        """
        ...

    def leave_requested(self) -> bool:
        """Return whether this worker should leave gracefully (resize, drain or preemption)."""
        ...

    def report(self, progress: Mapping[str, float | int | str]) -> None:
        """Publish this worker's progress. Only the latest report is guaranteed to arrive."""
        ...

    def event(self, row: Mapping[str, object]) -> None:
        """Queue a JSON-serializable event. Events arrive once each and in order."""
        ...

    def close(self) -> None:
        """Deliver queued messages, within a time limit, and release resources. Idempotent."""
        ...
