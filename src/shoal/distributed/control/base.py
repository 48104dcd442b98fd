"""The interface between an elastic worker and the supervisor (or test) that started it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from shoal.distributed.control.client import ControlClient


class SupervisorClient(Protocol):
    """A worker's view of the supervisor. Only ``ready`` and ``close`` may block.

    Attributes:
        quorum: The name of the quorum that this worker takes part in.
        name: This worker's name. It is never reused in the run, even by a replacement.
        token: The run's secret. It authenticates every connection.
        advertise: The host that this worker binds and other workers connect to.
    """

    quorum: str
    name: str
    token: str
    advertise: str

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
