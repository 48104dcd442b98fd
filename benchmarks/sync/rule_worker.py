"""One of four workers that measure the traffic or the idle time of a sync rule.

The measurement window starts after the first round.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch.nn import functional

import shoal
from benchmarks.models import LAYERS, data, mlp
from benchmarks.sync.network_namespace import loopback_bytes
from benchmarks.sync.rule_job import WORKERS
from shoal import sync
from shoal.distributed.socket_meter import SocketMeter
from shoal.fleet.sync.rounds.transport import HttpTransport

SIZE = "351k"
LOCAL_BATCH = 8
SAMPLES = 1 << 16
STEP_SLEEP_SECONDS, SLOW_SLEEP_SECONDS = 0.010, 0.045
"""Steps sleep to imitate a device, so that four workers fit on two cores."""
QUIET_SECONDS = 0.7
WARM_UP_STEPS = 16
EVERY_STEP = ("allreduce", "powersgd")

RULES: Mapping[str, Callable[[int], sync.SyncRule[Any]]] = {
    "independent": lambda period: sync.Independent(),
    "allreduce": lambda period: sync.AllReduce(),
    "powersgd": lambda period: sync.PowerSGD(warmup_steps=0),
    "leader": lambda period: sync.Leader(sync_every=period, pull=0.1),
    "local_sgd": lambda period: sync.LocalSGD(sync_every=period),
    "slowmo": lambda period: sync.SlowMo(sync_every=period),
    "bmuf": lambda period: sync.BMUF(sync_every=period),
    "diloco": lambda period: sync.DiLoCo(sync_every=period, outer_lr=0.7, outer_momentum=0.9),
    "sparse_loco": lambda period: sync.SparseLoCo(sync_every=period),
    "easgd": lambda period: sync.EASGD(sync_every=period),
    "easgd_synchronous": lambda period: sync.EASGD(sync_every=period, synchronous=True),
    "eamsgd": lambda period: sync.EAMSGD(sync_every=period),
    "downpour": lambda period: sync.Downpour(sync_every=period),
    "lookahead": lambda period: sync.Lookahead(sync_every=period),
    "sgp": lambda period: sync.SGP(sync_every=period),
}


class RuleTrainer:
    """A loop with ``fleet.backward``, advanced one step at a time."""

    def __init__(self, rule: str, period: int, trigger: str, wire: str, sleep: float) -> None:
        self.name = os.environ["SHOAL_WORKER"]
        self.sleep = sleep
        self.model = mlp(LAYERS[SIZE])
        optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-4)
        self.fleet = shoal.init(
            self.model, optimizer, sync=RULES[rule](period), trigger=trigger, wire=wire
        )
        self.meter = SocketMeter.of(self.fleet)
        self.seconds = 0.0
        self._steps = self._forever()

    def step(self) -> None:
        """Take one step and store its duration in ``seconds``."""
        started = time.perf_counter()
        next(self._steps)
        self.seconds = time.perf_counter() - started

    def _forever(self) -> Iterator[None]:
        x_y = data(LAYERS[SIZE][0], SAMPLES)
        for _ in self.fleet.epochs(1_000_000):
            for x, y in self.fleet.batches(x_y, local_batch=LOCAL_BATCH):
                loss = functional.cross_entropy(self.model(x), y)
                self.fleet.backward(loss)
                if self.sleep:
                    time.sleep(self.sleep)
                self.fleet.step()
                yield

    def read_counters(self) -> dict[str, Any]:
        """Return the bytes sent so far."""
        rounds = self.fleet._rounds
        sent = self.meter.look()
        return {
            "group": sent.group,
            "weights": sent.weights,
            "loopback": loopback_bytes(),
            "formula": dict(rounds.traffic.sent_bytes) if rounds is not None else {},
        }


def disable_shared_memory(fleet: shoal.Fleet) -> None:
    """Send weights and gradients over sockets, as between machines."""
    fleet._world.reduce_over_sockets()
    transport = fleet._rounds.transport if fleet._rounds is not None else None
    if isinstance(transport, HttpTransport):
        transport.server.shared_pool = None


def quiesce(name: str, out: Path, label: str) -> None:
    """Wait for all workers, then let traffic in flight drain."""
    (out / f".{label}.{name}").touch()
    while len(list(out.glob(f".{label}.*"))) < WORKERS:
        time.sleep(0.01)
    time.sleep(QUIET_SECONDS)


def measure_traffic(worker: RuleTrainer, period: int, rounds: int, out: Path) -> dict[str, Any]:
    """Measure the bytes sent during ``rounds`` rounds."""
    steps = rounds * period
    for _ in range(period):
        worker.step()
    quiesce(worker.name, out, "begins")
    before = worker.read_counters()
    for _ in range(steps):
        worker.step()
    quiesce(worker.name, out, "ends")
    after = worker.read_counters()
    kinds = after["formula"]
    return {
        "steps": steps,
        "numbers": sum(p.numel() for p in worker.model.parameters()),
        **{key: after[key] - before[key] for key in ("group", "weights", "loopback")},
        "formula": {kind: kinds[kind] - before["formula"].get(kind, 0) for kind in kinds},
    }


def measure_idle_time(
    worker: RuleTrainer, period: int, rounds: int, *, by_rounds: bool
) -> dict[str, Any]:
    """Time a window of ``rounds`` rounds, and the steps in it that did not synchronize.

    Without ``by_rounds``, the window is ``rounds * period`` steps. This suits rules that
    synchronize on every step or in the background.
    """
    if by_rounds:
        while not (step_and_detect_sync(worker) and worker.fleet.step_count > 1):
            pass
    else:
        for _ in range(WARM_UP_STEPS):
            worker.step()
    plain: list[float] = []
    started, sync_before, steps, syncs = time.perf_counter(), sync_seconds(worker), 0, 0
    while (syncs < rounds) if by_rounds else (steps < rounds * period):
        synced, steps = step_and_detect_sync(worker), steps + 1
        syncs += synced
        if not synced:
            plain.append(worker.seconds)
    return {
        "steps": steps,
        "rounds": syncs,
        "seconds": time.perf_counter() - started,
        "sync_seconds": sync_seconds(worker) - sync_before,
        "plain_seconds": sum(plain) / len(plain) if plain else None,
    }


def step_and_detect_sync(worker: RuleTrainer) -> bool:
    """Take one step and return whether it spent time synchronizing."""
    before = sync_seconds(worker)
    worker.step()
    return sync_seconds(worker) != before


def sync_seconds(worker: RuleTrainer) -> float:
    """Return the time this worker has spent in quorums and exchanges."""
    phases = worker.fleet.seconds_by_phase
    return phases.get("quorum", 0.0) + phases.get("exchange", 0.0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--measure", choices=("bytes", "waiting"), required=True)
    parser.add_argument("--rule", choices=sorted(RULES), required=True)
    parser.add_argument("--trigger", default="fixed")
    parser.add_argument("--wire", default="full")
    parser.add_argument("--period", type=int, required=True)
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--slow", help="name of the worker whose steps take longer")
    parser.add_argument("--out", type=Path, required=True)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    sleep = STEP_SLEEP_SECONDS if arguments.measure == "waiting" else 0.0
    if os.environ["SHOAL_WORKER"] == arguments.slow:
        sleep = SLOW_SLEEP_SECONDS
    worker = RuleTrainer(arguments.rule, arguments.period, arguments.trigger, arguments.wire, sleep)
    if arguments.measure == "bytes":
        disable_shared_memory(worker.fleet)
        found = measure_traffic(worker, arguments.period, arguments.rounds, arguments.out)
    else:
        by_rounds = arguments.trigger != "background" and arguments.rule not in EVERY_STEP
        found = measure_idle_time(worker, arguments.period, arguments.rounds, by_rounds=by_rounds)
    part = arguments.out / f".{worker.name}"
    part.write_text(json.dumps(found))
    part.rename(arguments.out / f"{worker.name}.json")
    # Other workers may still be measuring, so train until the benchmark stops the job.
    while True:
        worker.step()


if __name__ == "__main__":
    main()
