"""Run real exchanges between threads, without sockets."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from queue import Queue
from typing import Any

import torch
from torch import Tensor, nn

from shoal.distributed.base import CompletedWork, Membership, SyncPoint
from shoal.fleet.step.buffers import ModelBuffers, RunningStatistics
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.fleet.sync.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.sync.rounds.transport import ChainTransport
from shoal.sync import SyncRule

_SECONDS = 30.0


class ThreadChannels:
    """The barrier and message queues shared by the threads."""

    def __init__(self, workers: int) -> None:
        self.barrier = threading.Barrier(workers, timeout=_SECONDS)
        self.given: list[Tensor] = [torch.empty(0)] * workers
        self.sent: dict[tuple[int, int], Queue[Tensor]] = {
            (a, b): Queue() for a in range(workers) for b in range(workers)
        }


class ChannelWorld:
    """The collectives and messages that rounds need from a world."""

    def __init__(self, room: ThreadChannels, rank: int) -> None:
        self._room, self._rank = room, rank

    def all_reduce(self, tensor: Tensor) -> CompletedWork:
        self._room.given[self._rank] = tensor.clone()
        self._room.barrier.wait()
        total = torch.stack(self._room.given).sum(0)
        self._room.barrier.wait()
        tensor.copy_(total)
        return CompletedWork()

    def send(self, tensor: Tensor, rank: int) -> CompletedWork:
        self._room.sent[self._rank, rank].put(tensor.clone())
        return CompletedWork()

    def receive(self, tensor: Tensor, rank: int) -> CompletedWork:
        tensor.copy_(self._room.sent[rank, self._rank].get(timeout=_SECONDS))
        return CompletedWork()


class Worker:
    """A model, optimizer and sync driver."""

    def __init__(
        self, room: ThreadChannels, rank: int, model: nn.Module, rule: SyncRule[Any]
    ) -> None:
        self.rank, self.name, self.model = rank, f"w{rank}", model
        self.optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        world: Any = ChannelWorld(room, rank)
        flat, norm = FlatWeights(model), RunningStatistics(model)
        self.rounds = SyncDriver(
            rule,
            flat=flat,
            auxiliary=AuxiliaryStateView(flat, self.optimizer, norm, ModelBuffers(model, norm)),
            world=world,
            transport=ChainTransport(world),
            wire="full",
        )


class ThreadFleet:
    """One worker thread per model."""

    def __init__(self, models: Sequence[nn.Module], rule: SyncRule[Any]) -> None:
        room = ThreadChannels(len(models))
        self.workers = [Worker(room, rank, model, rule) for rank, model in enumerate(models)]
        self._sync_count = 0

    def run_sync_point[T](self, act: Callable[[Worker, FleetExchange], T]) -> list[T]:
        """Call ``act`` on all workers at a sync point and return the results."""
        self._sync_count += 1
        names = tuple(worker.name for worker in self.workers)
        notes = {worker.name: worker.rounds.report().encode() for worker in self.workers}
        key = f"sync_point{self._sync_count}"

        def part(worker: Worker) -> T:
            here = Membership(names=names, ranks=(worker.rank,), token="t")
            exchange = worker.rounds.exchange(SyncPoint(here, notes, frozenset()), frozenset(), key)
            worker.rounds.admit(exchange, frozenset(), is_new=False)
            return act(worker, exchange)

        with ThreadPoolExecutor(len(self.workers)) as threads:
            return list(threads.map(part, self.workers))
