"""A training script whose weights record which samples they were trained on.

Usage: ``counting_worker.py DIRECTORY MODE EPOCHS [DATA [STEP_SECONDS]]``.
Steps are slow until ``DIRECTORY/hurry`` exists. ``DIRECTORY/stop`` stops the run, at once or in the epoch
that it names. With the data ``uneven``, workers differ in speed, and those that take more than an equal
share of a step create ``DIRECTORY/uneven``.

A leader's weights lack its followers' updates, so each worker also lists its samples in
``DIRECTORY/reported`` just before it reports them to its peers or copies its state for a checkpoint or a
joiner. Those that it takes to its death are not listed, and another worker must train them.
"""

import os
import sys
import threading
import time
from dataclasses import replace
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, Sampler

import shoal
from shoal import sync
from shoal._support.dtensors import local_part
from shoal.data.reading import SpanReader
from shoal.distributed.base import PendingWork
from shoal.distributed.control.coordination_client import CoordinationClient
from shoal.distributed.control.supervisor_client import HttpSupervisorClient
from shoal.fleet.recovery.worker_state import WorkerState
from shoal.fleet.strategies import balance
from shoal.fleet.sync.rounds.driver import SyncDriver
from shoal.fleet.sync.rounds.exchange import FleetExchange

SAMPLES, LOCAL_BATCH, PERIOD = 200, 4, 4


class LosslessCodec:
    """Rounded updates would not show which samples they come from."""

    def __init__(self, size):
        self.message_bytes = 4 * size

    def encode(self, vector):
        return vector.clone().view(torch.uint8)

    def add_to(self, total, message, factor=1.0):
        total += message.view(torch.float32) * factor


class LosslessSparseLoCo(sync.SparseLoCo):
    create_codec = LosslessCodec


SPARSE = {"sync_every": PERIOD, "outer_lr": 1.0, "outer_momentum": 0.0, "decay": 1.0}
MODES = {
    "all-reduce": {},
    "powersgd": {"sync": sync.PowerSGD()},
    "local-sgd": {"sync": sync.LocalSGD(sync_every=PERIOD)},
    "diloco-total-count": {
        "sync": sync.DiLoCo(sync_every=PERIOD, outer_lr=0.7, outer_momentum=0.9),
        "trigger": "total-count",
    },
    "leader": {"sync": sync.Leader(sync_every=PERIOD, pull=0.1)},
    "leader-background": {
        "sync": sync.Leader(sync_every=PERIOD, pull=0.1),
        "trigger": "background",
    },
    "parameter-server": {"sync": sync.Downpour(sync_every=PERIOD), "trigger": "background"},
    "groups": {"sync": sync.LocalSGD(sync_every=PERIOD)},
    "leader-groups": {"sync": sync.Leader(sync_every=PERIOD, pull=0.1)},
    "sparse-overlap": {"sync": LosslessSparseLoCo(**SPARSE, overlap=True)},
    "sparse-groups": {"sync": LosslessSparseLoCo(**SPARSE, overlap=True)},
}
# Further modes, which the campaign leaves out.
VARIANTS = {
    "sharded": {},  # The campaign has this one with --sharded.
    "sparse": {"sync": LosslessSparseLoCo(**SPARSE)},
    "leader-background-leaders": {
        "sync": sync.Leader(sync_every=PERIOD, groups=2, pull=0.1, global_pull=0.1),
        "trigger": "background",
    },
    "leader-background-discard": {**MODES["leader-background"], "lost": "discard"},
    "leader-groups-background": MODES["leader-background"],
    "leader-groups-leaders": {
        "sync": sync.Leader(sync_every=PERIOD, groups=2, pull=0.1, global_pull=0.1)
    },
    "groups-total-count": {**MODES["groups"], "trigger": "total-count"},
    "groups-discard": {**MODES["groups"], "lost": "discard"},
    "groups-shards": {**MODES["groups"], "shards": "fixed"},
    "groups-sync-norm": {**MODES["groups"], "batch_norm": "sync"},
    "local-sgd-shards": {**MODES["local-sgd"], "shards": "fixed"},
    "distant-rounds": {"sync": sync.LocalSGD(sync_every=10_000)},
    "distant-groups": {"sync": sync.LocalSGD(sync_every=10_000)},
    "distant-groups-total": {"sync": sync.LocalSGD(sync_every=10_000), "trigger": "total-count"},
    "leader-distant-groups": {
        "sync": sync.Leader(sync_every=10_000, pull=0.1),
        "trigger": "background",
    },
}
LIMIT_STEPS = 9


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.arange(SAMPLES))


class UnsizedSampler(Sampler):
    def __iter__(self):
        return iter(range(SAMPLES - 1, -1, -1))


def list_batches(fleet, kind):
    """Return an epoch's batches of sample numbers, from the given kind of data."""
    numbers = torch.arange(SAMPLES)
    uneven = [part.tolist() for part in numbers.tensor_split(SAMPLES // LOCAL_BATCH + 7)]
    data = {
        "stream": lambda: DataLoader(Stream(), LOCAL_BATCH),
        "batch-sampler": lambda: DataLoader(numbers, batch_sampler=uneven),
        "unsized": lambda: DataLoader(numbers, LOCAL_BATCH, sampler=UnsizedSampler()),
        "sampler": lambda: DataLoader(numbers, LOCAL_BATCH, sampler=range(SAMPLES - 1, -1, -1)),
        "loader-process": lambda: DataLoader(range(SAMPLES), LOCAL_BATCH, num_workers=1),
        "drop-last": lambda: DataLoader(numbers, 7, shuffle=True, drop_last=True),
    }
    if kind in data:
        return fleet.batches(data[kind]())
    limit = LIMIT_STEPS if kind == "limit" else None
    return fleet.batches(numbers, local_batch=LOCAL_BATCH, limit_steps=limit)


def log_before(owner, method, unreported, path):
    """Move the ``unreported`` samples to the file whenever the method is called."""
    original = getattr(owner, method)

    def logged(*arguments, **options):
        samples, unreported[:] = list(unreported), []
        with path.open("a") as file:
            file.write("".join(f"{sample}\n" for sample in samples))
        return original(*arguments, **options)

    setattr(owner, method, logged)


def watch_epochs():
    """Return a list that holds the epoch from whose order the last batch was read.

    That is an earlier one than ``fleet.epoch`` for samples that are trained late.
    """
    epochs, read = [], SpanReader.read

    def watched(reader, span):
        epochs[:] = [span[0] // SAMPLES if isinstance(span, tuple) else span.epoch]
        return read(reader, span)

    SpanReader.read = watched
    return epochs


class Counter(nn.Module):
    """Has two weights for each sample of each epoch. Averaging leaves a positive weight positive.

    A sharded counter has a row for each shard, so that every step changes all shards.
    """

    def __init__(self, size):
        super().__init__()
        self.trained = nn.Parameter(torch.zeros(size))
        self.repeated = nn.Parameter(torch.zeros(size))

    def forward(self, indices):
        return (self.trained[..., indices] + self.repeated[..., indices]).mean()


class CountingOptimizer(torch.optim.SGD):
    """Adds 1 to ``trained`` for each sample of a step, and its earlier value to ``repeated``."""

    unreported = None

    @torch.no_grad()
    def step(self, closure=None):
        trained, repeated = self.param_groups[0]["params"]
        trained, repeated, gradient = map(local_part, (trained, repeated, trained.grad))
        if gradient is not None and gradient.any():
            counts = (gradient / gradient[gradient > 0].min()).round()
            repeated += counts * trained
            trained += counts
            if self.unreported is not None:
                self.unreported += counts.nonzero()[:, -1].tolist()


def hang_in_a_sum(trigger):
    """Block for ever in a sum, as a stuck GPU does, once the file ``trigger`` exists."""
    wait = PendingWork.wait

    def wait_for_stuck_device(work):
        if trigger.exists():
            threading.Event().wait()
        return wait(work)

    PendingWork.wait = wait_for_stuck_device


def disconnect_after_a_round(trigger):
    """Lose the peers just before the next round's transfer starts, and remove the file ``trigger``."""
    send_early = FleetExchange.send_early

    def send_disconnected(exchange, messages):
        if exchange.workers > 1 and trigger.exists():
            trigger.unlink()
            exchange._world._rendezvous.group.close()
        return send_early(exchange, messages)

    FleetExchange.send_early = send_disconnected


def main(directory, mode, epochs, data="tensor", step_seconds="0.25"):
    if (directory / "ignore-remote-leaves").exists() and os.environ["SHOAL_WORKER"][0] == "x":
        HttpSupervisorClient.state = property(lambda link: replace(link._state, is_stopping=False))
        HttpSupervisorClient.leave_requested = lambda self: False
    hang_in_a_sum(directory / f"hang-{os.getpid()}")
    disconnect_after_a_round(directory / f"disconnect-{os.getpid()}")
    stop = directory / "stop"
    model = Counter(epochs * SAMPLES)
    if mode == "sharded":
        from torch.distributed.fsdp import fully_shard

        shoal.init_process_group()
        model = Counter((int(os.environ["SHOAL_REPLICA_SIZE"]), epochs * SAMPLES))
        fully_shard(
            model, mesh=torch.distributed.init_device_mesh("cpu", (int(os.environ["WORLD_SIZE"]),))
        )
    optimizer = CountingOptimizer(model.parameters(), lr=1.0)
    fleet = shoal.init(model, optimizer, **(MODES | VARIANTS)[mode])
    unreported = optimizer.unreported = []
    log_before(SyncDriver, "report", unreported, directory / "reported")
    log_before(WorkerState, "snapshot", unreported, directory / "reported")
    log_before(CoordinationClient, "record_trained", unreported, directory / "reported")
    read_epochs = watch_epochs()
    seconds = float(step_seconds)

    def train(batch):
        time.sleep(0.0 if (directory / "hurry").exists() else seconds)
        if stop.exists() and fleet.is_primary and fleet.epoch >= int(stop.read_text() or 0):
            fleet.stop()
        epoch = read_epochs[0] if read_epochs else fleet.epoch
        fleet.backward(model(batch + epoch * SAMPLES))
        if fleet.step():
            log.write(f"{os.getppid()} {os.getpid()}\n")

    if data == "uneven":
        balance.ROW_STEPS, balance.WINDOW_ROWS, balance.WINDOW_SECONDS = 1, 1, 0.0
        seconds *= (0.1, 0.3, 0.2)[int(os.environ["SHOAL_WORKER"][1:]) % 3]
    with (directory / "steps").open("a", buffering=1) as log:
        for _ in fleet.epochs(epochs):
            if data != "uneven":
                for batch in list_batches(fleet, data):
                    train(batch)
                continue
            numbers = torch.arange(SAMPLES)
            for batch in fleet.batches(
                numbers, local_batch=LOCAL_BATCH, micro_batch=1, balance=True
            ):
                if len(fleet._session.steps.plan.micro_batches) > LOCAL_BATCH:
                    (directory / "uneven").touch()
                train(batch)
    if fleet.is_primary:
        with (directory / "final").open("a") as log:
            log.write(f"{os.getpid()}\n")
    which = "center" if mode == "parameter-server" else None
    fleet.save(directory / "counts.safetensors", which=which)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), *sys.argv[4:])
