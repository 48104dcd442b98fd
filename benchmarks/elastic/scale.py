"""Large fleets at the default timeouts, with exactly-once training read from the final weights."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from safetensors.numpy import load_file

from benchmarks.elastic.shoal_job import WHOLE_JOURNALS, JournalCache
from benchmarks.launch import environment, stop_process
from benchmarks.pairing import Row, measured
from shoal._support.journal import read
from shoal.distributed.control.client import ControlClient
from shoal.launcher.rundir import find_control

WORKER = Path(__file__).with_name("counting_worker.py")
STEPS_PER_SIZE = 4
TIMEOUT_SECONDS = 400.0


class CountingJob:
    """Observes a run of ``counting_worker.py`` through the commits of w1."""

    def __init__(self, directory: Path, process: subprocess.Popen[bytes]) -> None:
        self._directory, self._process = directory, process
        self._commits = JournalCache(directory / "metrics" / "w1.jsonl", dict)
        self._changed_at = time.time()

    def _call(self, route: str, **body: object) -> dict:
        # The supervisor competes with all the workers for the CPU.
        client = ControlClient(*find_control(str(self._directory)), TIMEOUT_SECONDS)
        with contextlib.closing(client):
            return client.call(route, body)

    def resize(self, workers: int) -> None:
        self._changed_at = time.time()
        self._call("resize", workers=workers)

    def kill_quarter(self) -> None:
        """Kill every fourth worker, including rank 0, which hosts the rendezvous store."""
        members = self._call("status")["members"]
        self._changed_at = time.time()
        for member in members[::4]:
            os.kill(member["pid"], signal.SIGKILL)

    def measure(self, name: str, workers: int) -> Row:
        """Wait for a few steps at this size, and time the last change."""
        times: list[float] = []
        while len(times) < STEPS_PER_SIZE:
            if self._process.poll() is not None or time.time() > self._changed_at + TIMEOUT_SECONDS:
                raise RuntimeError(f"The run did not reach {workers} workers: {self._directory}")
            time.sleep(0.2)
            rows = [row for row in self._commits.rows() if row["time"] > self._changed_at]
            times = [row["time"] for row in rows if row["workers"] == workers]
        step = statistics.median(b - a for a, b in itertools.pairwise(times))
        sizes = [size for size, _ in itertools.groupby(row["workers"] for row in rows)]
        return Row(
            name=name,
            unit=f"seconds to the first step of {workers} workers",
            ours=times[0] - self._changed_at,
            note=f"then {step:.3f} s per step; sizes {sizes}",
        )

    def measure_memory(self, name: str) -> Row:
        """Sum the proportional set sizes of the launcher and its children, so shared pages count once."""
        launcher = self._process.pid
        pids = [launcher, *Path(f"/proc/{launcher}/task/{launcher}/children").read_text().split()]
        rollups = [Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids]
        kibibytes = sum(int(text.partition("\nPss:")[2].split()[0]) for text in rollups)
        return Row(name=name, unit="GiB", ours=kibibytes / 2**20, note=f"{len(pids)} processes")

    def finish(self, name: str) -> Row:
        """Stop after this epoch and compare every sample's count with the number of epochs."""
        (self._directory / "stop").touch()
        if self._process.wait(TIMEOUT_SECONDS) != 0:
            raise RuntimeError(f"The run failed: {self._directory}")
        counts = load_file(self._directory / "model.safetensors")["weight"]
        epochs = self._commits.rows()[-1]["samples"] / counts.size
        events = read(self._directory / "events.jsonl")
        failed = sum(row["kind"] == "worker_exited" and row["code"] != 0 for row in events)
        return Row(
            name=name,
            unit=f"of {counts.size} samples not trained exactly once per epoch",
            ours=int((counts != epochs).sum()),
            note=f"{epochs:g} epochs; {failed} workers were killed or failed",
        )


@contextlib.contextmanager
def _launch(directory: Path, *options: str) -> Iterator[CountingJob]:
    command = [
        sys.executable,
        "-m",
        "shoal",
        "run",
        f"--run-dir={directory}",
        *options,
        str(WORKER),
    ]
    process = subprocess.Popen(command, env=environment(WHOLE_JOURNALS), stdout=subprocess.DEVNULL)
    try:
        yield CountingJob(directory, process)
    finally:
        stop_process(process)


def scale_rows(out: Path, *, small: int = 8, large: int = 128) -> Iterator[Row]:
    """Grow a fleet, kill a quarter at once without replacing them, and shrink it."""
    options = f"--workers={small}", "--max-restarts=0", "--no-report"
    with _launch(out / "scale", *options) as job:
        yield job.measure("scale_start", small)
        job.resize(large)
        yield job.measure("scale_grow", large)
        job.kill_quarter()
        yield job.measure("scale_kill", large * 3 // 4)
        job.resize(small)
        yield job.measure("scale_shrink", small)
        yield job.finish("scale_miscounted")


def start_rows(out: Path, *, workers: int = 64, times: int = 3) -> list[Row]:
    """Time ``shoal run --workers N`` to its first step, and measure the memory of all its processes."""
    runs = []
    for index in range(times):
        with _launch(out / f"start-{index}", f"--workers={workers}") as job:
            start = job.measure("start", workers)
            runs.append((start, job.measure_memory("start_memory"), job.finish("start_miscounted")))
    return [
        measured(rows[0].name, rows[0].unit, [row.ours for row in rows])
        for rows in zip(*runs, strict=True)
    ]
