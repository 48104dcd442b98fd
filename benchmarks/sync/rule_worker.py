"""One of four workers that train under one sync rule, and measure what it sends or how long it stands still.

Started by ``benchmarks/sync_bytes.py`` and ``benchmarks/sync_waiting.py`` under ``shoal run``. A window begins
when the first round is over.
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
from shoal.fleet.rounds.transport import HttpTransport
from shoal.fleet.socket_meter import SocketMeter

SIZE = "351k"
LOCAL_BATCH = 8
SAMPLES = 1 << 16
STEP_SLEEP_SECONDS, SLOW_SLEEP_SECONDS = 0.010, 0.045
"""Beside its arithmetic a step sleeps for so long, as if a device computed: 2 cores carry 4 workers."""
QUIET_SECONDS = 0.7
WARM_UP_STEPS = 16
EVERY_STEP = ("allreduce", "powersgd")

RULES: Mapping[str, Callable[[int], sync.SyncRule[Any]]] = {
    "independent": lambda period: sync.Independent(),
    "allreduce": lambda period: sync.AllReduce(),
    "powersgd": lambda period: sync.PowerSGD(warmup_steps=0),
    "leader": lambda period: sync.Leader(sync_every=period),
    "local_sgd": lambda period: sync.LocalSGD(sync_every=period),
    "slowmo": lambda period: sync.SlowMo(sync_every=period),
    "bmuf": lambda period: sync.BMUF(sync_every=period),
    "diloco": lambda period: sync.DiLoCo(sync_every=period),
    "easgd": lambda period: sync.EASGD(sync_every=period),
    "easgd_synchronous": lambda period: sync.EASGD(sync_every=period, synchronous=True),
    "eamsgd": lambda period: sync.EAMSGD(sync_every=period),
    "downpour": lambda period: sync.Downpour(sync_every=period),
    "lookahead": lambda period: sync.Lookahead(sync_every=period),
    "sgp": lambda period: sync.SGP(sync_every=period),
}


class Worker:
    """The loop of the README, a step at a time."""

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
        """One step; ``seconds`` is then what it took."""
        begun = time.perf_counter()
        next(self._steps)
        self.seconds = time.perf_counter() - begun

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

    def counted(self) -> dict[str, Any]:
        """What has been sent so far."""
        rounds = self.fleet._rounds
        sent = self.meter.look()
        return {
            "group": sent.group,
            "weights": sent.weights,
            "loopback": loopback_bytes(),
            "formula": dict(rounds.traffic.sent_bytes) if rounds is not None else {},
        }


def send_over_the_network(fleet: shoal.Fleet) -> None:
    """As between machines: the workers of this one would read a leader's weights in shared memory."""
    transport = fleet._rounds.transport if fleet._rounds is not None else None
    if isinstance(transport, HttpTransport):
        transport.server.shared_pool = None


def be_quiet(name: str, out: Path, moment: str) -> None:
    """Wait until all workers have come to this moment, and nothing is under way."""
    (out / f".{moment}.{name}").touch()
    while len(list(out.glob(f".{moment}.*"))) < WORKERS:
        time.sleep(0.01)
    time.sleep(QUIET_SECONDS)


def bytes_of(worker: Worker, period: int, rounds: int, out: Path) -> dict[str, Any]:
    """What is sent in a window of rounds; everybody is quiet at both of its ends."""
    steps = rounds * period
    for _ in range(period):
        worker.step()
    be_quiet(worker.name, out, "begins")
    before = worker.counted()
    for _ in range(steps):
        worker.step()
    be_quiet(worker.name, out, "ends")
    after = worker.counted()
    kinds = after["formula"]
    return {
        "steps": steps,
        "numbers": sum(p.numel() for p in worker.model.parameters()),
        **{key: after[key] - before[key] for key in ("group", "weights", "loopback")},
        "formula": {kind: kinds[kind] - before["formula"].get(kind, 0) for kind in kinds},
    }


def waiting_of(worker: Worker, period: int, rounds: int, *, by_rounds: bool) -> dict[str, Any]:
    """A window, and the mean seconds of those steps in it in which nobody was met.

    Args:
        worker: this one.
        period: steps between rounds.
        rounds: how many the window holds.
        by_rounds: it ends with a round; otherwise, where nobody or everybody is met in every step, with
            as many periods of steps.
    """
    if by_rounds:
        while not (is_meeting(worker) and worker.fleet.step_count > 1):
            pass
    else:
        for _ in range(WARM_UP_STEPS):
            worker.step()
    plain: list[float] = []
    begun, met_before, made, met = time.perf_counter(), seconds_met(worker), 0, 0
    while (met < rounds) if by_rounds else (made < rounds * period):
        has_met, made = is_meeting(worker), made + 1
        met += has_met
        if not has_met:
            plain.append(worker.seconds)
    return {
        "steps": made,
        "rounds": met,
        "seconds": time.perf_counter() - begun,
        "met_seconds": seconds_met(worker) - met_before,
        "plain_seconds": sum(plain) / len(plain) if plain else None,
    }


def is_meeting(worker: Worker) -> bool:
    """Make one step; whether any time was spent in meetings or exchanges."""
    before = seconds_met(worker)
    worker.step()
    return seconds_met(worker) != before


def seconds_met(worker: Worker) -> float:
    """Seconds that this worker has spent in meetings and exchanges."""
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
    worker = Worker(arguments.rule, arguments.period, arguments.trigger, arguments.wire, sleep)
    if arguments.measure == "bytes":
        send_over_the_network(worker.fleet)
        found = bytes_of(worker, arguments.period, arguments.rounds, arguments.out)
    else:
        by_rounds = arguments.trigger != "background" and arguments.rule not in EVERY_STEP
        found = waiting_of(worker, arguments.period, arguments.rounds, by_rounds=by_rounds)
    part = arguments.out / f".{worker.name}"
    part.write_text(json.dumps(found))
    part.rename(arguments.out / f"{worker.name}.json")
    # The others may still measure: train on until whoever started this ends it.
    while True:
        worker.step()


if __name__ == "__main__":
    main()
