"""Rules with a server in real processes that never wait for each other, held to the same rules on stacked rows.

    from shoal.testing.sync_visits import check_visits

    def test_my_rule(tmp_path: Path) -> None:
        check_visits({"mine": MyRule(sync_every=4)}, tmp_path, workers=3)

Each process trains the task of :mod:`shoal.testing.sync` at its own pace, with the driver, the server and the
network of ``trigger="background"``, and notes which push of all each of its own was, and after which one it has
fetched. The pure rule is then trained again with its visits in that order, and must give the same bits in every
step.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.distributed.elastic.world import ElasticWorld
from shoal.fleet.rounds.driver import Rounds
from shoal.fleet.rounds.exchange import FleetExchange
from shoal.fleet.rounds.flat import AuxiliaryStateView, FlatWeights
from shoal.fleet.rounds.http_transport import HttpCarrier
from shoal.fleet.rounds.parameter_server_client import Visitor
from shoal.fleet.step.norm import RunningStatistics
from shoal.sync.asynchronous import AsyncExchange, sync_with_server
from shoal.sync.base import SyncRule
from shoal.sync.stacked import Stacked
from shoal.sync.states import reseat
from shoal.testing.links import BoardLink
from shoal.testing.sync_jobs import Job
from shoal.testing.sync_processes import SUM_TOLERANCE, Holder, launch
from shoal.testing.sync_task import LAYOUT, LR, Task

PATIENCE_SECONDS = 30.0


class _Row(nn.Module):
    """A model that is one row of the task's weights."""

    def __init__(self, row: Tensor) -> None:
        super().__init__()
        pieces = row.split([shape.numel() for shape in LAYOUT])
        self.parts = nn.ParameterList(
            nn.Parameter(piece.view(shape).clone())
            for piece, shape in zip(pieces, LAYOUT, strict=True)
        )


class _Silent:
    """A board on which nobody else writes: no worker is replaced here."""

    def post(self, row: Mapping[str, object]) -> None:
        """Nobody reads it."""

    def rows(self) -> Mapping[str, Any]:
        """None."""
        return {}


class _Worker:
    """One process's way through the jobs."""

    def __init__(self, world: ElasticWorld, carrier: HttpCarrier) -> None:
        self._world, self._carrier = world, carrier
        self._holder = Holder()
        world.attach(self._holder)

    def run(self, job: Job, workers: int) -> dict[str, Any]:
        """The weights after every step, the visits, and the variable in the end."""
        task, name = Task(), self._world.name
        rank = int(name[1:])
        model = _Row(task.start(workers)[rank])
        flat, optimizer = FlatWeights(model), torch.optim.SGD(model.parameters(), lr=LR)
        rounds = Rounds(
            job.rule,
            flat=flat,
            beside=AuxiliaryStateView(flat, optimizer, RunningStatistics(model)),
            world=self._world,
            carrier=self._carrier,
            wire="full",
        )
        visitor = Visitor(
            rounds, self._carrier, _Silent(), name, self._world.secret, idle_seconds=10.0
        )
        exchange = self._meet(rounds, visitor)
        rounds.settle_in(exchange, exchange.newcomers, is_new=True)
        visitor.meet(exchange)
        first = rounds.seat.value
        self._part(exchange)
        rows: list[Tensor] = []
        visits: list[tuple[int, int]] = []
        for step in range(job.steps):
            rounds.before_step()
            at = flat.x.clone()
            flat.write(at - task.gradients(at, (rank,), step) * LR)
            rounds.observe(lr=LR, loss=float(task.losses(at, (rank,))), samples=8)
            if rounds.is_due:
                visitor.opportunity(exchange.meeting.membership.names)
                visits.append((visitor.fetched_at, visitor.pushed_as))
            else:
                rounds.rest()
            rows.append(flat.flat.clone())
        exchange = self._meet(rounds, visitor)
        visitor.meet(exchange)
        center = visitor.center(exchange)
        self._part(exchange)
        return {"x": torch.stack(rows), "visits": visits, "first": first, "center": center}

    def _meet(self, rounds: Rounds, visitor: Visitor) -> FleetExchange:
        meeting = self._world.meet({**rounds.note(), **visitor.note()})
        is_first = rounds.seat.value is None
        newcomers = frozenset(meeting.membership.names if is_first else ())
        return rounds.exchange(meeting, newcomers, str(self._holder.meetings))

    def _part(self, exchange: FleetExchange) -> None:
        exchange.has_talked = True
        exchange.confirm()
        self._holder.meetings += 1
        self._world.adjourn()


def work(board: str, slot: int, workers: int, jobs: Sequence[Job], result: str) -> None:
    """The body of a worker's process: all jobs in turn; what came of them goes to the file ``result``."""
    torch.set_num_threads(1)
    link = BoardLink(board, slot=slot)
    world = ElasticWorld(link, timing=ElasticTimeouts(patience_seconds=60.0), min_workers=workers)
    carrier = HttpCarrier(link.advertise, link.token, idle_seconds=10.0)
    worker = _Worker(world, carrier)
    try:
        torch.save({job.key: worker.run(job, workers) for job in jobs}, result)
    finally:
        world.close()
        carrier.close()


class _Past:
    """The server variable after each push, as far as the workers have come again."""

    def __init__(self, first: Tensor) -> None:
        self.values = [first]
        self._grown = threading.Condition()

    def at(self, pushes: int) -> Tensor:
        """After so many."""
        with self._grown:
            if not self._grown.wait_for(lambda: len(self.values) > pushes, PATIENCE_SECONDS):
                raise AssertionError(f"push {pushes} was counted, and nobody has made it")
            return self.values[pushes]

    def add(self, number: int, change: Tensor) -> None:
        """The push of that number."""
        before = self.at(number - 1)
        with self._grown:
            assert len(self.values) == number, f"two pushes were counted as {number}"
            self.values.append(before + change)
            self._grown.notify_all()


class _Again(AsyncExchange):
    """The exchange of one worker whose visits come when they came before."""

    def __init__(self, rank: int, workers: int, past: _Past, times: tuple[int, int]) -> None:
        super().__init__(rank, range(workers))
        self._past, self._times = past, times

    def fetch(self, row: int) -> Tensor:
        """As it was then."""
        return self._past.at(self._times[0])

    def push(self, row: int, change: Tensor) -> None:
        """In its turn."""
        self._past.add(self._times[1], change)


def check_visits(rules: Mapping[str, SyncRule[Any]], directory: Path, *, workers: int) -> None:
    """Hold the visits of real processes to the pure rules.

    Args:
        rules: by label, ready to use, with short periods and a server.
        directory: for logs and results; empty.
        workers: processes, >= 1.

    Raises:
        AssertionError: the first rule, worker and step that differ.
        ChildFailed: a process failed; its log is in the text.
    """
    jobs = [Job(label=label, rule=rule, kind="plain") for label, rule in rules.items()]
    found = launch(work, jobs, directory, workers)
    for job in jobs:
        _check(job, [by_key[job.key] for by_key in found])


def _check(job: Job, parts: Sequence[Mapping[str, Any]]) -> None:
    workers, task = len(parts), Task()
    exchange, x = Stacked(workers), task.start(len(parts))
    state: Any = job.rule.init(x, exchange, LAYOUT)
    # A mean of all workers, which is a sum around a ring.
    first = parts[0]["first"]
    torch.testing.assert_close(first, exchange.server, rtol=SUM_TOLERANCE, atol=SUM_TOLERANCE)
    past = _Past(first)
    failures: list[Exception] = []

    def live(rank: int) -> None:
        try:
            own = reseat(state, [rank])
            _live_again(job, task, own, x[rank : rank + 1], rank, past, parts)
        except Exception as error:
            failures.append(error)

    threads = [threading.Thread(target=live, args=(rank,)) for rank in range(workers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failures:
        raise failures[0]
    for part in parts:
        if not torch.equal(part["center"], past.values[-1]):
            raise AssertionError(f"{job.key}: the variable is not what the visits made of it")


def _live_again(
    job: Job,
    task: Task,
    state: Any,
    x: Tensor,
    rank: int,
    past: _Past,
    parts: Sequence[Mapping[str, Any]],
) -> None:
    """One worker's steps under the pure rule."""
    rule, part = job.rule, parts[rank]
    visits = iter(part["visits"])
    for step, seen in enumerate(part["x"]):
        at, state = rule.before_step(state, x)
        signals = task.signals(at, (rank,), LR)
        x = at - task.gradients(at, (rank,), step) * LR
        state = rule.observe(state, signals)
        if rule.is_due(state):
            exchange = _Again(rank, len(parts), past, next(visits))
            outcome = sync_with_server(rule, state, x, exchange, signals)
        else:
            outcome = rule.rest(state, x, Stacked(1))
        x, state = outcome.x, outcome.state
        if not torch.equal(x[0], seen):
            raise AssertionError(f"{job.key}: worker {rank} has other weights after step {step}")
