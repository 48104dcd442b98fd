"""Real workers on a real control endpoint, with the test acting as supervisor. Each worker appends the
indices it trains to a file that survives its death."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any

import torch
from torch import nn

import shoal
from shoal.distributed.control.supervisor_client import HttpSupervisorClient
from shoal.distributed.elastic.timeouts import ElasticTimeouts
from shoal.distributed.elastic.world import ElasticWorld
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.supervisor.server import ControlHandlers, ControlServer
from shoal.sync import SyncRule
from tests.fleet.sync.rounds import rounds_fleet
from tests.launcher.supervised import until
from tests.support.processes import Child, WorkerProcesses

TOKEN = "a token"


@dataclass(frozen=True, kw_only=True)
class Task:
    """Training settings. ``slow`` workers take four times as long per step, the loss is NaN from
    ``last_good_step``, and ``settings`` goes to ``shoal.init``."""

    sync: SyncRule[Any]
    trigger: str
    samples: int = 4500
    epochs: int = 2
    local_batch: int = 8
    slow: tuple[str, ...] = ()
    last_good_step: int | None = None
    settings: dict[str, Any] = field(default_factory=dict)


def enter(address: str, name: str) -> ElasticWorld:
    """Connect a worker process to the control endpoint."""
    torch.set_num_threads(1)
    os.environ["SHOAL_WORKER"] = name
    link = HttpSupervisorClient(address, TOKEN, name, "127.0.0.1")
    timing = ElasticTimeouts(patience_seconds=60.0, transfer_idle_seconds=4.0)
    return ElasticWorld(link, timing=timing, min_workers=1)


def take_part(address: str, name: str, task: Task, directory: str) -> dict[str, Any]:
    """Run one worker."""
    here, world = Path(directory), enter(address, name)
    torch.manual_seed(int(name[1:]))
    model = rounds_fleet.Net(8, has_branch=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)
    fleet = shoal.init(
        model, optimizer, sync=task.sync, trigger=task.trigger, world=world, **task.settings
    )
    samples = rounds_fleet.data(task.samples)
    steps, how = 0, "ended"
    with (here / f"{name}.rows").open("ab", buffering=0) as rows:
        try:
            for _ in fleet.epochs(task.epochs):
                for x, y, numbers in fleet.batches(samples, local_batch=task.local_batch):
                    loss = nn.functional.cross_entropy(model(x), y)
                    is_bad = task.last_good_step is not None and steps >= task.last_good_step
                    fleet.backward(loss * float("nan") if is_bad else loss)
                    rows.write(numbers.numpy().tobytes())
                    fleet.step()
                    steps += 1
                    pace(here, steps, is_slow=name in task.slow)
        except SystemExit:
            how = "left"
    result = {
        "how": how,
        "steps": steps,
        "seen": fleet.samples_seen,
        "is_finite": all(bool(torch.isfinite(p).all()) for p in model.parameters()),
    }
    fleet.close()
    return result


def pace(here: Path, steps: int, *, is_slow: bool) -> None:
    """Slow the steps down, so that the scripted events fit into the first epoch."""
    if (here / "hurry").exists():
        time.sleep(0.004 if is_slow else 0.0)
    elif steps < 80:
        time.sleep(0.04 if is_slow else 0.01)
    else:
        time.sleep(0.25 if is_slow else 0.2)


class SupervisedFleet:
    """Starts, stops and observes workers in place of the supervisor."""

    def __init__(
        self,
        directory: Path,
        task: Task,
        workers: int,
        life: Callable[[str, str, Task, str], dict[str, Any]] = take_part,
    ) -> None:
        self.directory, self.task, self._life = directory, task, life
        self.registry = WorkerRegistry(start=workers)
        self.server = ControlServer(
            "127.0.0.1", 0, TOKEN, ControlHandlers(self.registry, dict, dict)
        )
        self.workers: dict[str, Child] = {}
        self.server.service_actions = self._notice_stops
        self.server.start()
        self.herd = WorkerProcesses(directory, {"OMP_NUM_THREADS": "1"})
        self.add(workers)

    def _notice_stops(self) -> None:
        """Tell the registry which workers are suspended, as their launcher would."""
        for name, child in list(self.workers.items()):
            with contextlib.suppress(OSError):
                state = Path(f"/proc/{child.pid}/stat").read_text().rpartition(")")[2].split()[0]
                self.registry.get(name).is_running = state != "T"
        self.registry.quorums.update()

    def add(self, count: int = 1) -> None:
        """Start workers."""
        address = f"127.0.0.1:{self.server.port}"
        for _ in range(count):
            name = self.registry.add().name
            self.workers[name] = self.herd.start(
                self._life, address, name, self.task, str(self.directory), name=name
            )

    def rows(self, name: str) -> torch.Tensor:
        """Numbers of the samples that a worker has trained so far."""
        path = self.directory / f"{name}.rows"
        raw = path.read_bytes() if path.exists() else b""
        return torch.frombuffer(bytearray(raw), dtype=torch.int64) if raw else torch.empty(0)

    def until_steps(self, more: int, *names: str) -> None:
        """Wait until each of these workers has taken the given number of further steps."""
        size = self.task.local_batch
        wanted = {name: len(self.rows(name)) + more * size for name in names}

        def all_there() -> bool:
            failed = [self.workers[name] for name in names if not self.workers[name].alive]
            assert not failed, f"{failed[0].name} has ended:\n{failed[0].log}"
            return all(len(self.rows(name)) >= count for name, count in wanted.items())

        until(all_there, f"{more} steps of {names}")

    def leave(self, name: str) -> dict[str, Any]:
        """Ask a worker to leave and wait until it has."""
        self.registry.size.request_leave(name)
        return self.result(name)

    def kill(self, name: str) -> None:
        """SIGKILL, seen by the supervisor at once."""
        self.workers[name].kill()
        self.registry.record_exit(name, -signal.SIGKILL)

    def result(self, name: str) -> dict[str, Any]:
        """Wait for a worker's result."""
        result: Any = self.workers[name].result(180)  # this can include all of its training
        self.registry.record_exit(name, 0)
        return result

    def hurry(self) -> None:
        """Let the workers finish at full speed."""
        (self.directory / "hurry").touch()

    def __enter__(self) -> SupervisedFleet:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.herd.close()
        self.server.close()
