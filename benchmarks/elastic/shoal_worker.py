"""A worker that trains an MLP until it is stopped.

``SHOAL_BENCH_SIZE`` selects the model (default 13k). ``SHOAL_BENCH_SIGNAL_DIR`` holds these files:

- ``pause``: the worker sleeps while it exists.
- ``kill-NAME``: worker NAME writes the time to ``killed-NAME`` and kills itself after launching its
  next all-reduce.
- ``changes-NAME.jsonl``: the blocking and background time of each membership change.
"""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import torch
from torch.nn import functional

import shoal
from benchmarks.models import LAYERS, LOCAL_BATCH, data, mlp
from shoal.distributed.elastic.reconfiguration import BackgroundReconfiguration


class SignalFiles:
    """The files through which the benchmark controls and observes this worker."""

    def __init__(self, signal_dir: Path, name: str) -> None:
        self._pause = str(signal_dir / "pause")
        self._kill = str(signal_dir / f"kill-{name}")
        self._killed = signal_dir / f"killed-{name}"
        self._changes = (signal_dir / f"changes-{name}.jsonl").open("a", buffering=1)

    def wait_while_paused(self) -> None:
        while os.path.exists(self._pause):
            time.sleep(0.02)

    def kill_if_requested(self) -> None:
        if os.path.exists(self._kill):
            self._killed.write_text(repr(time.time()))
            os.kill(os.getpid(), signal.SIGKILL)

    def time_changes(self, world: Any) -> None:
        """Time each ``start_step`` that changes the world size, and its background preparation."""
        start_step, prepare, workers, background = (
            world.start_step,
            BackgroundReconfiguration._prepare,
            0,
            0.0,
        )

        def timed_prepare(self: BackgroundReconfiguration) -> None:
            nonlocal background
            started = time.time()
            prepare(self)
            background = time.time() - started

        BackgroundReconfiguration._prepare = timed_prepare

        def timed(**options: Any) -> Any:
            nonlocal workers, background
            started = time.time()
            membership = start_step(**options)
            if membership.workers != workers:
                row = {"time": started, "seconds": time.time() - started}
                row |= {"before": workers, "after": membership.workers, "background": background}
                self._changes.write(json.dumps(row) + "\n")
                workers, background = membership.workers, 0.0
            return membership

        world.start_step = timed


def main() -> None:
    sizes = LAYERS[os.environ.get("SHOAL_BENCH_SIZE", "13k")]
    model = mlp(sizes)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    fleet = shoal.init(model, optimizer, scaling=shoal.scaling.Dynamic(reference_batch=LOCAL_BATCH))
    signals = SignalFiles(Path(os.environ["SHOAL_BENCH_SIGNAL_DIR"]), os.environ["SHOAL_WORKER"])
    signals.time_changes(fleet._world)
    training = data(sizes[0], 1 << 14)
    for _ in fleet.epochs(1_000_000):
        for x, y in fleet.batches(training, local_batch=LOCAL_BATCH):
            signals.wait_while_paused()
            fleet.backward(functional.cross_entropy(model(x), y))
            signals.kill_if_requested()
            fleet.step()


if __name__ == "__main__":
    main()
