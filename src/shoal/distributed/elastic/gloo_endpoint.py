"""Where the members of one group connect to each other.

Every group has listening sockets of its own, so that an attempt which was given up while it connected, and may
go on for some seconds, has nothing in common with the next one.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta

from torch._C import _distributed_c10d as dist

from shoal.distributed.elastic import threads
from shoal.distributed.elastic.members import FormFailed
from shoal.distributed.elastic.sockets import connections_of, listening_ports, own_sockets

_PAUSE_SECONDS = 0.01


class Door:
    """This worker's Gloo device for one group.

    Args:
        host: the address to listen at.
        limit_seconds: for connecting.

    Attributes:
        port: where it listens, 0 if that cannot be known.
    """

    def __init__(self, host: str, limit_seconds: float):
        self._options = dist.ProcessGroupGloo._Options()  # pyright: ignore - stubs lack it
        self._options._threads = 2
        self._options._timeout = timedelta(seconds=limit_seconds)
        ports: set[int] = set()
        while len(ports) != 1:  # another thread may have begun to listen in the same moment
            self._before = frozenset(own_sockets().values())
            device = dist.ProcessGroupGloo.create_device(hostname=host, lazy_init=False)
            found = own_sockets().items()
            ports = listening_ports({at for at, name in found if name not in self._before}) or {0}
            self._options._devices = [device]
        self.port = ports.pop()

    def connect(
        self, store: dist.Store, rank: int, size: int, look: Callable[[], None]
    ) -> dist.ProcessGroupGloo:
        """Connect to all members, in a thread.

        A thread that is left behind ends by its time limit, and its connections with it.

        Args:
            store: where the members find each other's doors.
            rank: this worker's.
            size: number of members.
            look: called while it lasts; what it raises is raised here.

        Raises:
            FormFailed: the members could not connect.
        """
        outcome: list[dist.ProcessGroupGloo | BaseException] = []
        done = threading.Event()

        def connect() -> None:
            try:
                outcome.append(dist.ProcessGroupGloo(store, rank, size, self._options))
            except BaseException as error:
                outcome.append(error)
            done.set()

        threads.start(connect, "shoal-connect")
        while not done.wait(_PAUSE_SECONDS):
            look()
        engine = outcome.pop()
        if isinstance(engine, BaseException):
            raise FormFailed(f"the members could not connect: {engine}") from engine
        return engine

    def connections(self, peers: set[int]) -> dict[int, str]:
        """Connections with the doors at these ports, as descriptor → identity."""
        found = connections_of(self.port, peers).items()
        # One that was there before goes to another host, where that port is something else.
        return {place: identity for place, identity in found if identity not in self._before}
