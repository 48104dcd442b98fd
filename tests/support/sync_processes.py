"""Check that sync rules give the same results in real processes as on stacked rows.

For example::

    check_in_processes({"mine": MyRule(sync_every=4)}, tmp_path, workers=3)

One elastic fleet runs every rule on every task, saving and reloading the state after each step. Rules
that only copy weights must match exactly. Rules that average must match up to rounding.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from shoal.distributed.base import Position, Tree
from shoal.distributed.elastic.world import ElasticWorld
from shoal.errors import ExchangeFailed
from shoal.fleet.sync.rounds.exchange import FleetExchange
from shoal.fleet.sync.rounds.messages import ReplicaReport
from shoal.fleet.sync.rounds.parameter_server import ParameterServer
from shoal.fleet.sync.rounds.transport import HttpTransport
from shoal.sync.base import Exchange, Outcome, SyncRule
from shoal.sync.traffic import TrafficLog
from shoal.testing.sync_task import LAYOUT, Place, Task, run, run_integers, save_and_load
from tests.support import processes
from tests.support.coordinator import Coordinator
from tests.support.links import Board, BoardLink
from tests.support.processes import Child, ChildFailed, WorkerProcesses
from tests.support.sync_jobs import Job, Trains

SUM_TOLERANCE = 1e-5
"""Relative tolerance for a float32 ring all-reduce."""
TRACE_TOLERANCE = 1e-12
"""Relative tolerance for a float64 all-reduce of more than two workers."""
RESULT_SECONDS = 300.0


class Holder:
    """A minimal replica whose only state is the number of sync points."""

    def __init__(self) -> None:
        self.sync_points = -1

    def position(self) -> Position:
        """Count each sync point as a commit."""
        return Position(self.sync_points, str(self.sync_points) if self.sync_points >= 0 else "")

    def bootstrap(self, *, lineage: str = "", seed: int | None = None) -> None:
        """Start at zero."""
        self.sync_points = 0

    def snapshot(self) -> dict[str, Tree]:
        """Save the count."""
        return {"sync_points": self.sync_points}

    def restore(self, tree: dict[str, Tree]) -> None:
        """Load the count."""
        sync_points = tree["sync_points"]
        assert isinstance(sync_points, int)
        self.sync_points = sync_points


class FleetWorker:
    """A process of a fleet that :func:`launch` has started. Closing it disconnects."""

    def __init__(self, board: str, slot: int, workers: int) -> None:
        torch.set_num_threads(1)
        logging.getLogger("shoal").setLevel(logging.INFO)
        logging.getLogger("shoal").handlers.clear()
        logging.getLogger("shoal").propagate = True
        logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
        link = BoardLink(board, slot=slot)
        self._world = ElasticWorld(link, min_workers=workers)
        idle_seconds = self._world.timing.transfer_idle_seconds
        self._transport = HttpTransport(link.advertise, link.token, idle_seconds=idle_seconds)
        self._holder = Holder()
        self._world.attach(self._holder)

    def _end_sync(self, exchange: FleetExchange) -> None:
        exchange.confirm()
        self._holder.sync_points += 1
        self._world.finish_sync_point()

    def close(self) -> None:
        self._world.close()
        self._transport.close()


class _RoundWorker(FleetWorker):
    def _reset(self) -> None:
        self._server_state, self._traffic = ParameterServer(), TrafficLog(nodes={})

    def begin(self) -> None:
        self._reset()
        while True:
            try:
                exchange = self._begin_sync(None)
                exchange.needs_confirmation = True
                self._end_sync(exchange)
            except ExchangeFailed:
                self._world.finish_step(None)
                continue
            return

    def run(self, job: Job) -> dict[str, Any]:
        self._reset()
        exchange = self._begin_sync(None)
        task = job.task(exchange.workers)
        x = task.start(exchange.workers)[list(exchange.ranks)]
        layout = None if job.kind == "trace" else LAYOUT
        place: Place[Any] = Place(x=x, state=job.rule.init(x, exchange, layout))
        self._end_sync(exchange)
        rows: list[Tensor] = []
        for _ in range(job.steps):
            place, exchange = self._step(job, task, place, exchange)
            rows.append(place.x[0])
            place = replace(place, state=save_and_load(job.rule, place.state))
        return {"x": torch.stack(rows), "sent": dict(self._traffic.sent_bytes)}

    def _step(
        self, job: Job, task: Trains, place: Place[Any], quiet: Exchange
    ) -> tuple[Place[Any], Exchange]:
        rule, ranks = job.rule, quiet.ranks
        opened: FleetExchange | None = None
        at, state = rule.before_step(place.state, place.x)
        gradients = task.gradients(at, ranks, place.step)
        signals = task.signals(at, ranks, job.lr)
        if rule.reduces_gradients:
            opened = self._begin_sync(None)
            gradients, state = rule.reduce_gradients(state, gradients, opened, signals)
        state = rule.observe(state, signals)
        x = at - gradients * job.lr
        outcome: Outcome[Any]
        if rule.is_due(state):
            opened = opened or self._begin_sync(rule.own_scores(state, x, signals))
            outcome = rule.exchange_round(state, x, opened, signals)
        else:
            outcome = rule.rest(state, x, quiet)
        if opened is not None:
            self._end_sync(opened)
        return Place(x=outcome.x, state=outcome.state, step=place.step + 1), opened or quiet

    def _begin_sync(self, scores: Sequence[float] | None) -> FleetExchange:
        server = self._server_state
        report = ReplicaReport(
            score=None if scores is None else float(scores[0]),
            server_version=-1 if server.value is None else server.version,
            address=self._transport.address,
        )
        sync_point = self._world.start_sync_point(report.encode())
        return FleetExchange(
            self._world,
            sync_point,
            transport=self._transport,
            server_state=self._server_state,
            joiners=frozenset(),
            wire="full",
            traffic=self._traffic,
            key=str(self._holder.sync_points),
        )

    def _end_sync(self, exchange: FleetExchange) -> None:
        super()._end_sync(exchange)
        exchange.commit()


def coordinate(ports: Sequence[int], join_seconds: Sequence[float] | None = None) -> None:
    """Run one coordinator per port, and send their addresses to the parent process.

    Port 0 picks a free port. ``join_seconds`` sets how long each waits for a healthy straggler (default
    3).
    """
    timeouts = join_seconds or [3.0] * len(ports)
    servers = [Coordinator(port, seconds) for port, seconds in zip(ports, timeouts, strict=True)]
    processes.tell([server.address for server in servers])
    threading.Event().wait()


def work(board: str, slot: int, workers: int, jobs: Sequence[Job], result: str) -> None:
    """Run all jobs in a worker process and save the results to the file ``result``."""
    with closing(_RoundWorker(board, slot, workers)) as worker:
        worker.begin()
        torch.save({job.key: worker.run(job) for job in jobs}, result)


def check_in_processes(
    rules: Mapping[str, SyncRule[Any]],
    directory: Path,
    *,
    workers: int,
    golden: Mapping[str, list[list[float]]] | None = None,
    kinds: Sequence[str] = ("plain", "ill", "trace"),
) -> None:
    """Compare rules in real processes with the same rules on stacked rows.

    Args:
        rules: Rules with short periods, by label.
        directory: An empty directory for logs and results.
        workers: Number of processes, >= 1.
        golden: Integer traces keyed by ``"{label} x {workers}"``. Defaults to the stacked result.
        kinds: Tasks to run. ``"ill"`` is skipped with one worker.

    Raises:
        AssertionError: A step differs.
        ChildFailed: A process failed. The message includes its log.
    """
    chosen = [kind for kind in kinds if workers > 1 or kind != "ill"]
    jobs = [
        Job(label=label, rule=rule, kind=kind) for label, rule in rules.items() for kind in chosen
    ]
    found = launch(work, jobs, directory, workers)
    for job in jobs:
        parts = [by_key[job.key] for by_key in found]
        if job.kind == "trace":
            _check_trace(job, parts, workers, golden)
        else:
            _check_rows(job, parts, workers)


def launch(
    body: Callable[..., None], jobs: Sequence[Job], directory: Path, workers: int
) -> list[dict[str, Any]]:
    """Run ``body``, a function like :func:`work`, on a fleet and return the results by rank."""
    board = directory / "board"
    files = [directory / f"w{slot}.pt" for slot in range(workers)]
    with WorkerProcesses(directory, {"OMP_NUM_THREADS": "1"}) as herd:
        create_boards(herd, [board], workers)
        children = [
            herd.start(body, str(board), slot, workers, jobs, str(file), name=f"w{slot}")
            for slot, file in enumerate(files)
        ]
        _await(children)
    return [torch.load(file, weights_only=True) for file in files]


def create_boards(herd: WorkerProcesses, boards: Sequence[Path], workers: int) -> None:
    """Create the boards of fleets. Each has its own coordinator, which keeps them from mixing."""
    addresses = herd.start(coordinate, [0] * len(boards), name="coordinator").message(60)
    assert isinstance(addresses, list)
    for board, address in zip(boards, addresses, strict=True):
        Board.create(board, workers=workers, coordinator=str(address))


def _await(children: Sequence[Child]) -> None:
    """Wait for all children, and prefer the root cause if several fail."""
    failures: list[ChildFailed] = []
    for child in children:
        try:
            child.result(10.0 if failures else RESULT_SECONDS)
        except ChildFailed as error:
            failures.append(error)
    if failures:
        raise min(failures, key=lambda error: "a peer was lost" in str(error))


def _check_rows(job: Job, parts: Sequence[Mapping[str, Any]], workers: int) -> None:
    task = job.task(workers)
    assert isinstance(task, Task)
    expected, _, exchange = run(job.rule, workers=workers, steps=job.steps, task=task)
    sent = exchange.traffic.sent_bytes
    tolerance = SUM_TOLERANCE if "mean" in sent else 0.0
    for number, row in enumerate(expected):
        together = torch.stack([part["x"][number] for part in parts])
        if not _is_close(together, row.x, tolerance):
            raise AssertionError(
                f"{job.key}: step {number} gives {together.flatten()[:6].tolist()}... in {workers} processes, "
                f"and {row.x.flatten()[:6].tolist()}... on stacked rows"
            )
    for kind, size in sent.items():
        counted = parts[0]["sent"].get(kind, 0)
        if kind in ("fetch", "push"):  # the first worker hosts the parameter server
            size = size * (workers - 1) // workers
        if counted != size:
            raise AssertionError(
                f"{job.key}: {counted} bytes of {kind} in {workers} processes, {size} on stacked rows"
            )


def _check_trace(
    job: Job,
    parts: Sequence[Mapping[str, Any]],
    workers: int,
    golden: Mapping[str, list[list[float]]] | None,
) -> None:
    stacked, exchange = run_integers(job.rule, workers, job.steps)
    name = f"{job.label} x {workers}"
    expected = golden[name] if golden is not None and name in golden else stacked
    tolerance = TRACE_TOLERANCE if "mean" in exchange.traffic.sent_bytes and workers > 2 else 0.0
    for number, values in enumerate(expected):
        together = torch.stack([part["x"][number] for part in parts]).flatten()
        if not _is_close(together, torch.tensor(values, dtype=torch.float64), tolerance):
            raise AssertionError(
                f"{name}: step {number} gives {together.tolist()} in processes; stored is {values}"
            )


def _is_close(found: Tensor, expected: Tensor, tolerance: float) -> bool:
    if tolerance == 0:
        return torch.equal(found, expected)
    return torch.allclose(found, expected, rtol=tolerance, atol=tolerance)
