"""Run a fleet's workers as threads, with scripted failures and no sockets.

Each thread runs an ordinary training loop with its own :class:`ThreadWorld`, through the same fleet
code as a real worker. Only one thread runs at a time, and each keeps its own state of the
global generators, so results are deterministic.

Example:
    >>> import torch, shoal
    >>> def worker(world):
    ...     model = torch.nn.Linear(2, 1)
    ...     optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    ...     with shoal.init(model, optimizer, world=world) as fleet:
    ...         for epoch in fleet.epochs(1):
    ...             for x in fleet.batches(torch.ones(8, 2), local_batch=2):
    ...                 fleet.backward(model(x).mean())
    ...                 done = fleet.step()
    ...     return fleet.step_count
    >>> run_workers(2, worker)
    [2, 2]
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from shoal.data.randomness import GlobalRandomState
from shoal.distributed.base import Membership, UnsupervisedWorld
from shoal.distributed.rank_store import RankRecord, RankStore, Stamp
from shoal.errors import ExchangeFailed
from tests.support.thread_coordinator import Mismatch, Over, ThreadCoordinator, ThreadScript

__all__ = ["Ended", "Mismatch", "ThreadScript", "ThreadWorld", "run_workers"]


@dataclass(frozen=True)
class Ended:
    """The result of a worker that was ``killed``, ``left`` with an exit code, or joined too ``late``."""

    how: str
    code: int | None = None


def run_workers[ResultT](
    workers: int,
    function: Callable[[ThreadWorld], ResultT],
    script: ThreadScript | None = None,
    *,
    timeout_seconds: float = 60.0,
) -> list[ResultT | Ended]:
    """Run ``function(world)`` in ``workers`` threads, counting later joiners.

    Returns:
        Each worker's return value, or :class:`Ended` if it did not return.

    Raises:
        BaseException: The first error of any worker. The others are stopped.
        TimeoutError: The workers did not finish within ``timeout_seconds``.
    """
    coordinator = ThreadCoordinator(workers, script or ThreadScript(), timeout_seconds)
    results: list[Any] = [None] * workers

    def run_worker(number: int) -> None:
        world = ThreadWorld(coordinator, number)
        with coordinator.turn:
            try:
                coordinator.take_turn(number)
                results[number] = function(world)
            except Over as over:
                results[number] = Ended(str(over))
            except SystemExit as left:
                results[number] = Ended("left", int(left.code or 0))
            except BaseException as error:
                coordinator.abort(error)
            finally:
                world.close()
                coordinator.pass_turn()

    threads = [
        threading.Thread(target=run_worker, args=(n,), name=f"shoal-worker-{n}", daemon=True)
        for n in range(workers)
    ]
    state = GlobalRandomState()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(timeout=max(0.1, coordinator.deadline + 5.0 - time.monotonic()))
    state.restore()
    if coordinator.error is not None:
        raise coordinator.error
    if any(thread.is_alive() for thread in threads):
        raise TimeoutError(f"Workers are still running after {timeout_seconds:g} s.")
    return results


class ThreadWorld(UnsupervisedWorld):
    """The ``World`` of one thread. ``events`` collects the events that it reports."""

    def __init__(self, coordinator: ThreadCoordinator, number: int) -> None:
        super().__init__()
        self.number = number
        self._coordinator = coordinator
        self._membership: Membership | None = None
        self._open = False
        self._place = 0
        self._failed = False
        self._closed = False
        self.events: list[dict[str, object]] = []
        self.rank_store = _ThreadRankStore(coordinator, number)

    @property
    def exchange(self) -> int:
        """Index of the current exchange."""
        return self._coordinator.exchange

    def start_step(self, *, shrink_only: bool = False) -> Membership:
        assert self._holder is not None, "attach() comes first"
        assert not self.left and not self._closed, "a worker that has left starts no exchange"
        if self._open:
            assert self._membership is not None
            return self._membership
        self._changes += self._coordinator.arrive(self.number, shrink_only, self._holder)
        members = self._coordinator.members
        self._membership = Membership(
            names=tuple(f"t{n}" for n in members),
            ranks=(members.index(self.number),),
            token=self._coordinator.token,
        )
        self.flag_slots = len(members)  # one leave flag per worker
        self._open, self._place = True, 0
        script, exchange = self._coordinator.script, self._coordinator.exchange
        self._failed = self.number in script.failures.get(exchange, ())
        if script.leaves.get(self.number, exchange + 1) <= exchange:
            self._is_leaving = True
        return self._membership

    def all_reduce(self, tensor: Tensor) -> _Sum:
        """Sum over the members, in rank order."""
        assert self._open, "Call start_step() before all_reduce()."
        script, exchange = self._coordinator.script, self._coordinator.exchange
        if script.kills.get(self.number, exchange + 1) <= exchange:
            raise Over("killed")
        place, self._place = self._place, self._place + 1
        if not self._coordinator.torn(self.number):
            self._coordinator.contribute(self.number, place, tensor)
        return _Sum(self, place, tensor)

    def vote(self) -> None:
        """Raise ``ExchangeFailed`` if this exchange has failed for any member."""
        self.all_reduce(torch.zeros(1, dtype=torch.int64)).wait()

    def finish(self, place: int, tensor: Tensor) -> None:
        """Put the sum into ``tensor``."""
        torn = self._coordinator.torn(self.number)
        total = None if torn else self._coordinator.total(self.number, place)
        if total is None or self._failed:
            self._coordinator.tear(self.number)
            raise ExchangeFailed("The exchange failed because of the script or a lost worker.")
        with torch.no_grad():
            tensor.copy_(total)

    def write_flags(self, slots: Tensor) -> None:
        assert self._membership is not None
        if self._is_leaving:
            slots[self._membership.ranks[0]] = 1.0

    def finish_step(self, flags: Tensor | None) -> None:
        assert self._open and self._membership is not None, (
            "Call start_step() before finish_step()."
        )
        self._open = False
        if flags is None:
            return
        assert len(flags) == self._membership.workers
        leaving = [
            n for n, flag in zip(self._coordinator.members, flags.tolist(), strict=True) if flag
        ]
        if self.number in leaving:
            self.left = True
            self.survivors = self._membership.workers - len(leaving)
            self._coordinator.leave(self.number, "leave")

    def event(self, row: Mapping[str, object]) -> None:
        self.events.append(dict(row))

    def close(self) -> None:
        """Disconnect. Without a prior leave, the peers see a kill."""
        if not self._closed:
            self._closed = True
            with self._coordinator.turn:
                self._coordinator.leave(self.number, "kill")


class _ThreadRankStore(RankStore):
    """The records of a thread that has ended stay readable, as if a peer had kept them."""

    def __init__(self, coordinator: ThreadCoordinator, number: int) -> None:
        super().__init__()
        self._coordinator = coordinator
        self._number = number
        coordinator.rank_stores[number] = self

    def discard_after(self, commits: int) -> None:
        for store in self._coordinator.rank_stores.values():
            RankStore.discard_after(store, commits)

    def collect(self, stamp: Stamp | None, patience_seconds: float) -> list[RankRecord]:
        coordinator = self._coordinator
        stores = coordinator.rank_stores
        for store in stores.values():
            store.is_in_use = True

        def have_reached() -> bool:
            live = (n for n in coordinator.members if n not in coordinator.gone)
            return all(stores[n].has_reached(stamp) for n in live)

        coordinator.wait(have_reached, f"worker {self._number} waits for the ranks' states")
        return [record for store in stores.values() for record in store.list_records()]


class _Sum:
    def __init__(self, world: ThreadWorld, place: int, tensor: Tensor) -> None:
        self._world, self._place, self._tensor = world, place, tensor

    def wait(self) -> None:
        self._world.finish(self._place, self._tensor)
