"""Scriptable workers for sync rule tests. Samples carry their indices, so each worker can report what it
trained."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import nn

import shoal
from shoal.distributed.control import failover
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.distributed.elastic.world import ElasticWorld
from shoal.distributed.transfer import shm
from shoal.distributed.transfer.shm import SharedTensorPool
from shoal.errors import DivergedError, UsageError
from shoal.fleet.strategies import deferred_leave
from shoal.fleet.sync.rounds.transport import HttpTransport
from shoal.sync import SyncRule
from tests.fleet.real_fleet import FailsOnce
from tests.state_hash import state_hash
from tests.support import processes
from tests.support.links import BoardLink

HOLD_SECONDS = 30.0
"""How long a fleet waits for a worker to join or leave."""


@dataclass(frozen=True, kw_only=True)
class Job:
    """One fleet's settings and scripted faults. Workers are identified by slot.

    Attributes:
        wide: Hidden width; ``shape_of`` overrides it per worker.
        branch_of: Workers that use the model's second branch. None omits the branch.
        is_told: Report every step to the test.
        enters: The step of w0 at which each late worker joins.
        leaves, quits, poisoned: The step at which a worker asks to leave, breaks, or gets NaN weights.
        good, lies: A worker whose loss is scaled down 1,000 times.
        dies_in_transfer: (worker, broadcast number). With ``lends``, it dies writing shared memory.
        dies_in_sum, misses_sum: (worker, all-reduce number) at which it dies, or alone sees a failure.
        holds: A (step, seconds) delay per worker.
        hold_seconds: Maximum delay per step in the second half, until all joins and leaves are done.
        stops_at: The step at which all workers break.
        only: The one worker that wrongly evaluates alone.
        falls_silent: A worker that catches an error from its loop and stops calling the fleet.
        keeps_epoch: The epoch after which all workers checkpoint and stop.
        stops_after_round: The step whose sync point fails after its round, as the supervisor is lost.
        more_epochs: The length of a second training loop.
        join_seconds: The coordinator's join timeout.
    """

    name: str
    sync: SyncRule[Any] | None
    epochs: int = 2
    samples: int = 96
    local_batch: int = 4
    wide: int = 8
    settings: dict[str, Any] = field(default_factory=dict)
    branch_of: tuple[int, ...] | None = None
    is_told: bool = False
    enters: dict[int, int] = field(default_factory=dict)
    leaves: dict[int, int] = field(default_factory=dict)
    good: int | None = None
    poisoned: dict[int, int] = field(default_factory=dict)
    dies_in_transfer: tuple[int, int] | None = None
    lends: bool = False
    dies_in_sum: tuple[int, int] | None = None
    misses_sum: tuple[int, int] | None = None
    evaluates: bool = False
    is_probed: bool = False
    lies: int | None = None
    shape_of: dict[int, int] = field(default_factory=dict)
    pause_seconds: float = 0.0
    holds: dict[int, tuple[int, float]] = field(default_factory=dict)
    patience_seconds: float = 30.0
    hold_seconds: float = 0.25
    momentum: float = 0.0
    quits: dict[int, int] = field(default_factory=dict)
    falls_silent: int | None = None
    keeps_epoch: int | None = None
    stops_after_round: int | None = None
    more_epochs: int = 0
    join_seconds: float = 3.0
    stops_at: int | None = None
    only: int | None = None

    @property
    def is_changing(self) -> bool:
        """Whether any worker joins or leaves."""
        return bool(self.enters or self.leaves or self.quits) or self.falls_silent is not None


class Mistake(Exception):
    """An error raised by the user's loop."""


class StartBarrierLink(BoardLink):
    """Waits at the start barrier for all initial workers, with heartbeats running."""

    def __init__(self, board: str, *, slot: int, first: Sequence[int]) -> None:
        super().__init__(board, slot=slot)
        self._file, self._first, self._is_first = f"{board}.here", first, slot in first
        self._own = Path(f"{board}.here{slot}")

    def ready(self) -> None:
        self._own.touch()
        if self._is_first:
            for slot in self._first:
                _await(Path(f"{self._file}{slot}"))
        super().ready()


class Net(nn.Module):
    """A classifier with BatchNorm and a second branch."""

    def __init__(self, wide: int, has_branch: bool) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Linear(6, wide), nn.BatchNorm1d(wide), nn.ReLU())
        self.head = nn.Linear(wide, 3)
        self.branch = nn.Linear(wide, 3) if has_branch else None

    def forward(self, x: torch.Tensor, uses_branch: bool = False) -> torch.Tensor:
        hidden = self.body(x)
        out = self.head(hidden)
        return out + self.branch(hidden) if uses_branch and self.branch is not None else out


def data(samples: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Return inputs, labels and sample indices."""
    generator = torch.Generator().manual_seed(3)
    x = torch.randn(samples, 6, generator=generator)
    y = (x @ torch.randn(6, 3, generator=generator)).argmax(1)
    return x, y, torch.arange(samples)


def make(job: Job, slot: int) -> tuple[Net, torch.optim.Optimizer]:
    """Create a model and optimizer. Each worker starts with different weights."""
    torch.manual_seed(slot)
    model = Net(job.shape_of.get(slot, job.wide), job.branch_of is not None)
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=job.momentum)


def in_turn(board: str, slot: int, jobs: Sequence[Job], workers: int) -> None:
    """Join each fleet in turn, and report ("done", name, result)."""
    torch.set_num_threads(1)
    for job in jobs:
        processes.tell(("done", job.name, take_part(f"{board}-{job.name}", slot, job, workers)))


def take_part(board: str, slot: int, job: Job, workers: int) -> dict[str, Any]:
    """Run one worker in one fleet."""
    # Without a supervisor, the worker needs an explicit name for its files.
    os.environ["RANK"] = str(slot)
    late = slot in job.enters
    if late:
        _await(Path(f"{board}.enter{slot}"))
    link = StartBarrierLink(
        board, slot=slot, first=[n for n in range(workers) if n not in job.enters]
    )
    needed = 1 if job.is_changing or job.is_told else workers
    timing = ElasticTimeouts(patience_seconds=job.patience_seconds, transfer_idle_seconds=4.0)
    world = ElasticWorld(link, timing=timing, min_workers=needed)
    model, optimizer = make(job, slot)
    if job.dies_in_sum is not None and job.dies_in_sum[0] == slot:
        _at_sum(world, job.dies_in_sum[1], lambda: os.kill(os.getpid(), signal.SIGKILL))
    if job.misses_sum is not None and job.misses_sum[0] == slot:
        _at_sum(world, job.misses_sum[1], lambda: FailsOnce(world))
    if job.dies_in_transfer is not None and job.dies_in_transfer[0] == slot:
        (_die_lending if job.lends else _die_in_transfer)(job.dies_in_transfer[1])
    deferred_leave.LEAVE_TIMEOUT_SECONDS = 10.0 if job.falls_silent is None else 0.2
    fleet = shoal.init(model, optimizer, sync=job.sync, world=world, **{"seed": 0} | job.settings)
    failover._is_supervisor_lost = False
    if job.stops_after_round is not None:
        _fail_after_round(fleet, job.stops_after_round)
    return Life(board, slot, job, fleet, model, world, workers).run()


class Life:
    """A worker's training loop and its observations."""

    def __init__(
        self,
        board: str,
        slot: int,
        job: Job,
        fleet: shoal.Fleet,
        model: Net,
        world: ElasticWorld,
        workers: int,
    ) -> None:
        self.board, self.slot, self.job, self.workers = board, slot, job, workers
        self.fleet, self.model, self.world = fleet, model, world
        self.rows: list[list[int]] = []
        self.weights: list[torch.Tensor] = []
        self.entered: torch.Tensor | None = None
        self.begun: dict[str, list[float]] = {}
        self.scores: list[dict[str, float]] = []
        self.hashes_kept = True
        self.sizes: list[int] = []
        self.steps = 0

    def run(self) -> dict[str, Any]:
        """Train to the end, or until this worker has left."""
        try:
            self._train(self.job.epochs)
            if self.job.more_epochs:
                self._train(self.job.epochs + self.job.more_epochs)
        except SystemExit:
            return self._result("left")
        except Mistake:
            # The worker stays alive while the others finish.
            _await(Path(f"{self.board}.ended"))
            return self._result("caught")
        except UsageError as error:
            return {"how": "refused", "error": str(error)}
        except shoal.ResumableStop:
            return self._result("stopped")
        except DivergedError:
            return self._result("diverged")
        return self._result("ended")

    def _train(self, epochs: int) -> None:
        job, fleet = self.job, self.fleet
        if job.is_probed:
            fleet.probe(data(job.samples)[:2], _loss_sum, local_batch=job.samples)
        for epoch in fleet.epochs(epochs):
            for x, y, rows in fleet.batches(data(job.samples), local_batch=job.local_batch):
                if self.entered is None:
                    self.entered, self.begun = self._flat(), self._auxiliary()
                self._pace()
                if self.steps == job.stops_at:
                    break
                if self.steps == 2 and job.falls_silent == self.slot:
                    raise Mistake
                self._step(x, y, rows)
                if self.steps == job.quits.get(self.slot):
                    break
            if epoch == job.keeps_epoch:
                fleet.checkpoint()
                break
            if job.evaluates:
                self._evaluate()
            if self._has_enough() or job.only == self.slot:
                score = fleet.evaluate(data(job.samples), _metric)["loss"]
                self.scores.append({"after": score})
            if self._has_enough():
                break

    def _step(self, x: torch.Tensor, y: torch.Tensor, rows: torch.Tensor) -> None:
        job, fleet = self.job, self.fleet
        uses = job.branch_of is not None and self.slot in job.branch_of
        loss = nn.functional.cross_entropy(self.model(x, uses), y)
        if job.lies == self.slot or job.good == self.slot:
            loss = loss * 1e-3
        fleet.backward(loss)
        if self.steps >= job.leaves.get(self.slot, 1 << 30) and self._have_come():
            self.world.request_leave()
        step = fleet.step_count
        self.rows.append(rows.tolist())
        if job.is_told:
            processes.tell(("step", step, rows.tolist()))
        if not fleet.step():
            # A peer failed, so these samples are reissued.
            self.rows.pop()
            return
        self.steps += 1
        if job.poisoned.get(self.slot) == self.steps:
            with torch.no_grad():
                self.model.head.weight.fill_(float("nan"))
        self.weights.append(self._flat())
        self.sizes.append(fleet.workers)
        for slot, at in job.enters.items():
            if self.slot == 0 and self.steps == at:
                Path(f"{self.board}.enter{slot}").touch()
        if self.slot in job.enters and self.steps == 3:
            Path(f"{self.board}.entered{self.slot}").touch()

    def _has_enough(self) -> bool:
        return self.steps in (self.job.quits.get(self.slot), self.job.stops_at)

    def _pace(self) -> None:
        """Slow down late in the run until all scripted joins and leaves have happened."""
        if self.job.pause_seconds:
            time.sleep(self.job.pause_seconds)
        step, seconds = self.job.holds.get(self.slot, (-1, 0.0))
        if self.steps == step:
            time.sleep(seconds)
        fleet, job = self.fleet, self.job
        if fleet.samples_seen < job.samples * job.epochs // 2:
            return
        if self.slot == 0:
            for slot, at in job.enters.items():
                # Once it sends heartbeats, the next sync point waits for it.
                if self.steps >= at:
                    _await(Path(f"{self.board}.here{slot}"))
        over = time.monotonic() + job.hold_seconds
        while time.monotonic() < over and not self._has_changed():
            time.sleep(0.005)

    def _has_changed(self) -> bool:
        went = all(Path(f"{self.board}.left{slot}").exists() for slot in self.job.leaves)
        return went and self._have_come()

    def _have_come(self) -> bool:
        return all(Path(f"{self.board}.entered{slot}").exists() for slot in self.job.enters)

    def _evaluate(self) -> None:
        fleet, samples = self.fleet, data(self.job.samples)
        found: dict[str, float] = {}
        for which in ("leader", "mean", "near", "own"):
            before = self._trained()
            found[which] = fleet.evaluate(samples, _metric, which=which)["loss"]
            self.hashes_kept = self.hashes_kept and self._trained() == before
        with torch.no_grad():
            self.model.eval()
            found["expected"] = _metric(self.model, samples)["loss"][0] / self.job.samples
            self.model.train()
        self.scores.append(found)

    def _trained(self) -> str:
        """A hash of all that a step changes."""
        tree: Any = self.fleet._worker_state.snapshot()
        optimizer = self.fleet._session.executor.optimizer.state_dict()
        own = {"model": dict(self.model.state_dict()), "optimizer": optimizer}
        return state_hash(
            {**own, "rule": tree["rule"], "sync": tree["extra"]["shoal.sync"]["rounds"]}
        )

    def _auxiliary(self) -> dict[str, list[float]]:
        """BatchNorm's statistics, and the largest number in the optimizer's buffers."""
        norm: Any = self.model.body[1]
        held = self.fleet._session.executor.optimizer.state.values()
        buffers = [v for state in held for v in state.values() if isinstance(v, torch.Tensor)]
        largest = max((float(buffer.abs().max()) for buffer in buffers), default=0.0)
        statistics = torch.cat([norm.running_mean, norm.running_var])
        return {"statistics": statistics.tolist(), "momentum": [largest]}

    def _flat(self) -> torch.Tensor:
        return nn.utils.parameters_to_vector(self.model.parameters()).detach().clone()

    def _result(self, how: str) -> dict[str, Any]:
        fleet, job = self.fleet, self.job
        fleet._worker_state.overlay.remove()  # report this worker's own weights
        loop: Any = fleet._strategy
        accounts = getattr(loop, "accounts", None)
        ledger = None if accounts is None else accounts.ledger
        result: dict[str, Any] = {
            "how": how,
            "rows": self.rows,
            "weights": [row.tolist() for row in self.weights] if job.wide < 100 else [],
            "first_weights": [row[:8].tolist() for row in self.weights],
            "entered": None if self.entered is None else self.entered.tolist(),
            "final": self._flat().tolist() if job.wide < 100 else [],
            "begun": self.begun if job.wide < 100 else {},
            "ended": self._auxiliary() if job.wide < 100 else {},
            "finite": bool(torch.isfinite(self._flat()).all()),
            "hash": state_hash(dict(self.model.state_dict())),
            "samples_seen": fleet.samples_seen,
            "step": fleet.step_count,
            "sizes": self.sizes,
            "scores": self.scores,
            "hashes_kept": self.hashes_kept,
            "used": None if ledger is None else ledger.used,
            "discarded": None if ledger is None else ledger.discarded,
        }
        if how == "ended" and job.sync is not None:
            path = Path(f"{self.board}.saved{self.slot}")
            if fleet.is_primary:
                fleet.save(path)
            served = loop.outputs.served
            result["served"] = {
                which: nn.utils.parameters_to_vector(served[which].model.parameters()).tolist()
                for which in served
                if job.wide < 100
            }
        if how == "left":
            Path(f"{self.board}.left{self.slot}").touch()
        elif how == "ended":
            Path(f"{self.board}.ended").touch()
        fleet.close()
        return result


def _await(path: Path) -> None:
    limit = time.monotonic() + HOLD_SECONDS
    while not path.exists():
        if time.monotonic() > limit:
            raise TimeoutError(f"{path.name} did not come")
        time.sleep(0.005)


def _metric(model: nn.Module, batch: Any) -> dict[str, tuple[float, int]]:
    loss = nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="sum")
    return {"loss": (loss.double().item(), len(batch[0]))}


def _loss_sum(model: nn.Module, batch: Any) -> tuple[torch.Tensor, int]:
    return nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="sum"), len(batch[0])


def _at_sum(world: ElasticWorld, number: int, act: Callable[[], Any]) -> None:
    """Inject an action into the n-th all-reduce."""
    reduce, calls = world.all_reduce, 0

    def all_reduce(tensor: torch.Tensor) -> Any:
        nonlocal calls
        calls += 1
        if calls != number:
            return reduce(tensor)
        instead = act()
        reduce(tensor).wait()
        return instead

    world.all_reduce = all_reduce  # type: ignore[method-assign]


def _fail_after_round(fleet, step):
    def share_leader(quorum, exchange):
        if fleet.step_count == step:
            with suppress(shoal.ExchangeFailed):
                exchange.mean(torch.zeros(1, 1))  # all workers have finished the round
            failover._is_supervisor_lost = True
            raise shoal.ExchangeFailed("scripted")

    fleet._strategy.outputs.share_leader = share_leader


def _die_lending(number: int) -> None:
    """Die after writing a broadcast to shared memory, before marking it complete."""
    share, calls = SharedTensorPool.share, 0

    def deadly(self: SharedTensorPool, tensor: torch.Tensor) -> Any:
        nonlocal calls
        calls += 1
        if calls == number:
            shm.secrets.token_bytes = lambda _: os.kill(os.getpid(), signal.SIGKILL)  # type: ignore
        return share(self, tensor)

    SharedTensorPool.share = deadly  # type: ignore[method-assign]


def _die_in_transfer(number: int) -> None:
    """SIGKILL this worker once the given broadcast has sent its first bytes."""
    broadcast, calls = HttpTransport.broadcast, 0

    def deadly(self: HttpTransport, row: Any, line: Any, sync_point: Any, key: str) -> Any:
        nonlocal calls
        self.server.shared_pool = None
        is_source = list(line).index(sync_point.membership.ranks[0]) == 0
        calls += is_source
        if is_source and calls == number:
            before = self.sent_bytes
            threading.Thread(target=_kill_after, args=(self, before), daemon=True).start()
            broadcast(self, row, line, sync_point, key)
            time.sleep(HOLD_SECONDS)
        return broadcast(self, row, line, sync_point, key)

    HttpTransport.broadcast = deadly  # type: ignore[method-assign]


def _kill_after(transport: HttpTransport, before: int) -> None:
    while transport.sent_bytes == before:
        time.sleep(0.0001)
    os.kill(os.getpid(), signal.SIGKILL)
