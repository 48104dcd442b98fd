"""Check asynchronous parameter server rules in real processes against a replay of the pure rule.

For example::

    check_server_rules({"mine": MyRule(sync_every=4)}, tmp_path, workers=3)

Each process trains at its own pace, as under ``trigger="background"``, and records the server version of
each pull and push. Replaying the rule in that order must give identical weights in every step.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from shoal.fleet.step.buffers import RunningStatistics
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.fleet.sync.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.sync.rounds.parameter_server_client import ParameterServerClient
from shoal.sync.asynchronous import AsyncExchange, sync_with_server
from shoal.sync.base import SyncRule
from shoal.sync.stacked import Stacked
from shoal.sync.states import remap_rows
from shoal.testing.lockstep import run_in_threads
from shoal.testing.sync_task import LAYOUT, LR, Task
from tests.support.sync_jobs import Job
from tests.support.sync_processes import SUM_TOLERANCE, FleetWorker, launch

PATIENCE_SECONDS = 30.0


class _Row(nn.Module):
    def __init__(self, row: Tensor) -> None:
        super().__init__()
        pieces = row.split([shape.numel() for shape in LAYOUT])
        self.parts = nn.ParameterList(
            nn.Parameter(piece.view(shape).clone())
            for piece, shape in zip(pieces, LAYOUT, strict=True)
        )


class _EmptyStore:
    """A coordination store with no other writers."""

    def post(self, row: Mapping[str, object]) -> None:
        """Discard the row."""

    def rows(self) -> Mapping[str, Any]:
        return {}


class _ParameterServerWorker(FleetWorker):
    def run(self, job: Job, workers: int) -> dict[str, Any]:
        task, name = Task(), self._world.name
        rank = int(name[1:])
        model = _Row(task.start(workers)[rank])
        flat, optimizer = FlatWeights(model), torch.optim.SGD(model.parameters(), lr=LR)
        rounds = SyncDriver(
            job.rule,
            flat=flat,
            auxiliary=AuxiliaryStateView(flat, optimizer, RunningStatistics(model)),
            world=self._world,
            transport=self._transport,
            wire="full",
        )
        store: Any = _EmptyStore()
        client = ParameterServerClient(
            rounds, self._transport, store, name, self._world.secret, idle_seconds=10.0
        )
        exchange = self._begin_sync(rounds, client)
        rounds.admit(exchange, exchange.joiners, is_new=True)
        client.on_quorum(exchange)
        first = rounds.server_state.value
        self._end_sync(exchange)
        rows: list[Tensor] = []
        versions: list[tuple[int, int]] = []
        for step in range(job.steps):
            rounds.before_step()
            at = flat.x.clone()
            flat.write(at - task.gradients(at, (rank,), step) * LR)
            rounds.observe(lr=LR, loss=float(task.losses(at, (rank,))), samples=8)
            if rounds.is_due:
                client.run_round(exchange.sync_point.membership.names)
                versions.append((client.fetched_at, client.pushed_as))
            else:
                rounds.rest()
            rows.append(flat.flat.clone())
        exchange = self._begin_sync(rounds, client)
        client.on_quorum(exchange)
        center = client.center(exchange)
        self._end_sync(exchange)
        return {"x": torch.stack(rows), "versions": versions, "first": first, "center": center}

    def _begin_sync(self, rounds: SyncDriver, client: ParameterServerClient) -> FleetExchange:
        sync_point = self._world.start_sync_point(
            rounds.report().encode() | client.report().encode()
        )
        is_first = rounds.server_state.value is None
        joiners = frozenset(sync_point.membership.names if is_first else ())
        return rounds.exchange(sync_point, joiners, str(self._holder.sync_points))

    def _end_sync(self, exchange: FleetExchange) -> None:
        exchange.needs_confirmation = True
        super()._end_sync(exchange)


def work(board: str, slot: int, workers: int, jobs: Sequence[Job], result: str) -> None:
    """Run all jobs in a worker process and save the results to the file ``result``."""
    with closing(_ParameterServerWorker(board, slot, workers)) as worker:
        torch.save({job.key: worker.run(job, workers) for job in jobs}, result)


class _ServerHistory:
    """The server's value after each replayed push."""

    def __init__(self, first: Tensor) -> None:
        self.values = [first]
        self._grown = threading.Condition()

    def at(self, pushes: int) -> Tensor:
        with self._grown:
            if not self._grown.wait_for(lambda: len(self.values) > pushes, PATIENCE_SECONDS):
                raise AssertionError(f"The server counted push {pushes}, but no worker made it")
            return self.values[pushes]

    def add(self, number: int, change: Tensor) -> None:
        before = self.at(number - 1)
        with self._grown:
            assert len(self.values) == number, f"two pushes were counted as {number}"
            self.values.append(before + change)
            self._grown.notify_all()


class _ReplayExchange(AsyncExchange):
    """Replays one pull and push at their recorded server versions."""

    def __init__(
        self, rank: int, workers: int, past: _ServerHistory, times: tuple[int, int]
    ) -> None:
        super().__init__(rank, range(workers))
        self._past, self._times = past, times

    def fetch(self, row: int) -> Tensor:
        return self._past.at(self._times[0])

    def push(self, row: int, change: Tensor) -> None:
        self._past.add(self._times[1], change)


def check_server_rules(
    rules: Mapping[str, SyncRule[Any]], directory: Path, *, workers: int
) -> None:
    """Run parameter server rules in ``workers`` processes and compare them with a replay.

    Give the rules short periods, and an empty ``directory`` for logs and results.

    Raises:
        AssertionError: A step differs.
        ChildFailed: A process failed. The message includes its log.
    """
    jobs = [Job(label=label, rule=rule, kind="plain") for label, rule in rules.items()]
    found = launch(work, jobs, directory, workers)
    for job in jobs:
        _check(job, [by_key[job.key] for by_key in found])


def _check(job: Job, parts: Sequence[Mapping[str, Any]]) -> None:
    workers, task = len(parts), Task()
    exchange, x = Stacked(workers), task.start(len(parts))
    state: Any = job.rule.init(x, exchange, LAYOUT)
    # The initial value is an all-reduce, so it matches only up to rounding.
    first = parts[0]["first"]
    torch.testing.assert_close(first, exchange.server, rtol=SUM_TOLERANCE, atol=SUM_TOLERANCE)
    past = _ServerHistory(first)
    run_in_threads(workers, lambda rank: _replay_worker(job, state, rank, past, parts))
    for part in parts:
        if not torch.equal(part["center"], past.values[-1]):
            raise AssertionError(f"{job.key}: the server's value differs from the replay")


def _replay_worker(
    job: Job, initial: Any, rank: int, past: _ServerHistory, parts: Sequence[Mapping[str, Any]]
) -> None:
    rule, part, task = job.rule, parts[rank], Task()
    state, x = remap_rows(initial, [rank]), task.start(len(parts))[rank : rank + 1]
    versions = iter(part["versions"])
    for step, seen in enumerate(part["x"]):
        at, state = rule.before_step(state, x)
        signals = task.signals(at, (rank,), LR)
        x = at - task.gradients(at, (rank,), step) * LR
        state = rule.observe(state, signals)
        if rule.is_due(state):
            exchange = _ReplayExchange(rank, len(parts), past, next(versions))
            outcome = sync_with_server(rule, state, x, exchange, signals)
        else:
            outcome = rule.rest(state, x, Stacked(1))
        x, state = outcome.x, outcome.state
        if not torch.equal(x[0], seen):
            raise AssertionError(f"{job.key}: worker {rank} has other weights after step {step}")
