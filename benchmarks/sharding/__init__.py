"""Sharded models: step time and memory against torch's FSDP2, and the pause after a kill. Linux only."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.launch import environment, running, scratch_directory
from benchmarks.pairing import Row, alternate, measured, paired
from shoal._support.journal import read
from shoal.launcher.worker_group import MALLOC_TUNABLES

GROUPS = ("step", "memory", "kill")
WORKER = str(Path(__file__).with_name("worker.py"))
TIMEOUT_SECONDS = 300
WARM_UP_STEPS = 4
TIMED_STEPS = 16
# Freed tensors go back to the system at once, so that the peak counts only live ones.
RETURN_FREED_MEMORY = "glibc.malloc.mmap_threshold=65536"


class Job:
    """Observes a run of ``worker.py``."""

    def __init__(self, out: Path, process: subprocess.Popen[bytes]) -> None:
        self.run_dir = out / "run"
        self._out = out
        self._process = process

    def read_steps(self) -> dict[int, list[dict[str, Any]]]:
        """Return the committed steps of each process."""
        return {int(path.stem): read(path) for path in self._out.glob("*.jsonl")}

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"The run exited or made no progress. See {self._out / 'log'}.")
            time.sleep(0.2)

    def wait_for_steps(self, steps: int, *, processes: int, since: float = 0.0) -> None:
        """Wait until this many processes have committed ``steps`` together after the time ``since``."""

        def is_done(rows: list[dict[str, Any]]) -> bool:
            return sum(row["time"] > since and row["workers"] == processes for row in rows) >= steps

        self.wait_until(lambda: sum(map(is_done, self.read_steps().values())) >= processes)

    def read_peak(self) -> float:
        return max(rows[-1]["peak"] for rows in self.read_steps().values())


@contextlib.contextmanager
def _launch(
    system: str,
    *arguments: str,
    workers: int,
    replica_size: int,
    options: Sequence[str] = (),
    tunables: str = MALLOC_TUNABLES,
) -> Iterator[Job]:
    with scratch_directory() as out:
        if system == "torch":
            launcher = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
            launcher += [f"--nproc-per-node={workers}"]
        else:
            launcher = ["shoal", "run", f"--workers={workers}", f"--replica-size={replica_size}"]
            launcher += ["--no-report", f"--run-dir={out / 'run'}", *options]
        script = [WORKER, f"--system={system}", f"--out={out}", f"--shards={replica_size}"]
        command = [sys.executable, "-m", *launcher, *script, *arguments]
        variables = {"GLIBC_TUNABLES": tunables, "GLOO_SOCKET_IFNAME": "lo"}
        with running(command, out / "log", variables) as process:
            yield Job(out, process)


def step_rows(*, pairs: int) -> list[Row]:
    """Compare the step of two replicas of two shards with torch's HSDP."""

    def measure(system: str, _pair: int) -> dict[str, float]:
        with _launch(system, "--width=1024", "--local-batch=16", workers=4, replica_size=2) as job:
            job.wait_for_steps(WARM_UP_STEPS + TIMED_STEPS, processes=4)
            steps = next(iter(job.read_steps().values()))[WARM_UP_STEPS - 1 :]
        return {"step": statistics.median(b["time"] - a["time"] for a, b in pairwise(steps))}

    results = alternate(("shoal", "torch"), pairs, measure)
    ours = [result["step"] for result in results["shoal"]]
    theirs = [result["step"] for result in results["torch"]]
    note = "12.6 M parameters, 2 replicas of 2 shards"
    return [paired("sharded_step", "seconds per step", ours, theirs, peer="torch HSDP", note=note)]


def memory_rows(*, pairs: int) -> list[Row]:
    """Compare the largest peak of any process with that of torch's FSDP2 while it only trains."""

    def measure(case: str, _pair: int) -> dict[str, float]:
        arguments = ["--width=2048", "--local-batch=4"]
        if case == "checkpoint":
            arguments.append("--checkpoint-seconds=3")
        with _launch(
            "torch" if case == "torch" else "shoal",
            *arguments,
            workers=4,
            replica_size=4,
            options=["--no-fork"],  # A fork maps the libraries' pages after its baseline.
            tunables=RETURN_FREED_MEMORY,
        ) as job:
            job.wait_for_steps(3, processes=4)
            peaks = {"training": job.read_peak()}
            if case == "checkpoint":
                events = job.run_dir / "events.jsonl"
                job.wait_until(lambda: any(row["kind"] == "checkpoint" for row in read(events)))
                job.wait_for_steps(max(map(len, job.read_steps().values())) + 1, processes=4)
            if case == "join":
                resize = [sys.executable, "-m", "shoal", "resize", str(job.run_dir), "8"]
                subprocess.run(resize, env=environment(), check=True, capture_output=True)
                job.wait_for_steps(2, processes=8)
            return peaks | {"end": job.read_peak()}

    results = alternate(("join", "torch", "checkpoint"), pairs, measure)
    theirs = [peaks["end"] for peaks in results["torch"]]
    ours = {
        "sharded_memory": [peaks["training"] for peaks in results["join"]],
        "sharded_memory_checkpoint": [peaks["end"] for peaks in results["checkpoint"]],
        "sharded_memory_join": [peaks["end"] for peaks in results["join"]],
    }
    unit = "peak MiB above the baseline"
    note = "50 M parameters, 4 shards"
    return [paired(name, unit, ours[name], theirs, peer="torch FSDP2", note=note) for name in ours]


def kill_rows(*, kills: int) -> list[Row]:
    """Time SIGKILL to the first commit without the victim's replica."""
    generator = random.Random(0)
    pauses = []
    arguments = "--width=256", "--local-batch=16"
    options = [f"--max-restarts={kills}"]
    with _launch("shoal", *arguments, workers=6, replica_size=2, options=options) as job:
        job.wait_for_steps(TIMED_STEPS, processes=6)
        for _ in range(kills):
            events = read(job.run_dir / "events.jsonl")
            pids = {e["worker"]: e["pid"] for e in events if e["kind"] == "worker_started"}
            exited = {e["worker"] for e in events if e["kind"] == "worker_exited"}
            victim = generator.choice([pid for name, pid in pids.items() if name not in exited])
            killed_at = time.time()
            os.kill(victim, signal.SIGKILL)
            job.wait_for_steps(TIMED_STEPS, processes=6, since=killed_at)
            pauses.append(_find_first_commit_without(job, victim) - killed_at)
    note = "0.8 M parameters, 3 replicas of 2 shards"
    return [measured("sharded_kill", "seconds to the next commit", pauses, note)]


def _find_first_commit_without(job: Job, victim: int) -> float:
    steps = job.read_steps()
    last = steps[victim][-1]["step"]
    # The victim may have voted for one step more than it recorded.
    return min(
        row["time"]
        for rows in steps.values()
        for row in rows
        if row["step"] > last + 1 or (row["step"] > last and row["workers"] < 6)
    )


def run(groups: Sequence[str] = GROUPS, *, quick: bool = False) -> list[dict[str, object]]:
    rows: list[Row] = []
    if "step" in groups:
        rows += step_rows(pairs=1 if quick else 5)
    if "memory" in groups:
        rows += memory_rows(pairs=1 if quick else 2)
    if "kill" in groups:
        rows += kill_rows(kills=2 if quick else 12)
    return [row.as_dict() for row in rows]
