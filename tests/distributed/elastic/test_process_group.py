"""Connections of a group, with members that share one process."""

from __future__ import annotations

import threading

import pytest
from torch._C import _distributed_c10d as dist

from shoal.distributed.elastic.peers import FormFailed
from shoal.distributed.elastic.process_group import Door
from shoal.transfer.sockets import is_closed


class Attempt:
    """Two members that connect to a group of ``size``."""

    def __init__(self, store: dist.Store, size: int, limit_seconds: float) -> None:
        self.doors = [Door("127.0.0.1", limit_seconds) for _ in range(2)]
        self.engines: list[object] = []
        self.failures: list[FormFailed] = []
        self.threads = [
            threading.Thread(target=self._connect, args=(store, rank, size)) for rank in range(2)
        ]
        for thread in self.threads:
            thread.start()

    def _connect(self, store: dist.Store, rank: int, size: int) -> None:
        try:
            self.engines.append(self.doors[rank].connect(store, rank, size, lambda: None))
        except FormFailed as error:
            self.failures.append(error)

    def connections(self) -> dict[int, str]:
        first, second = self.doors
        return first.connections({second.port}) | second.connections({first.port})

    def join(self) -> None:
        for thread in self.threads:
            thread.join(30)


def test_what_is_left_of_an_attempt_is_no_part_of_the_next_group() -> None:
    store = dist.HashStore()
    # Two are connected and wait for a third, who never comes, until their time is over.
    old = Attempt(dist.PrefixStore("old", store), 3, 1.0)
    new = Attempt(dist.PrefixStore("new", store), 2, 30.0)
    new.join()
    connections = new.connections()
    assert len(connections) == 2, "both ends are here"
    old.join()
    assert len(old.failures) == 2
    assert not any(is_closed(*connection) for connection in connections.items())


def test_members_that_cannot_connect_say_so() -> None:
    door = Door("127.0.0.1", 0.2)
    with pytest.raises(FormFailed, match="the members could not connect"):
        door.connect(dist.HashStore(), 0, 2, lambda: None)
    assert door.connections({door.port}) == {}
