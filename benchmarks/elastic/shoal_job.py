"""Control a ``shoal run`` job and read its workers' commit times."""

from __future__ import annotations

import bisect
import itertools
import json
import os
import signal
import statistics
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from benchmarks.launch import set_pause, shoal_run, stop_process
from shoal.distributed.election import rank_order

HERE = Path(__file__).parent
WHOLE_JOURNALS = {"SHOAL_HISTORY_MB": "inf"}  # which a JournalCache needs


class JournalCache:
    """Reads only the new rows of a journal, so polling adds little load."""

    def __init__(self, path: Path, convert: Callable[[dict[str, Any]], Any]) -> None:
        self._path = path
        self._convert = convert
        self._offset = 0
        self._rows: list[Any] = []

    def rows(self) -> list[Any]:
        """Return all complete rows so far, converted. The list is reused between calls."""
        if self._path.exists():
            with self._path.open("rb") as file:
                file.seek(self._offset)
                new = file.read()
            complete = new[: new.rfind(b"\n") + 1]
            self._offset += len(complete)
            self._rows += [self._convert(json.loads(line)) for line in complete.splitlines()]
        return self._rows


def _commit(row: dict[str, Any]) -> tuple[float, int]:
    return row["time"], row["workers"]


class ShoalJob:
    """A ``shoal run`` job whose workers can be paused and killed."""

    def __init__(self, directory: Path, workers: int, size: str = "13k") -> None:
        self.directory = directory
        self.workers = workers
        self.signal_dir = directory.with_name(f"{directory.name}-signals")
        self.signal_dir.mkdir()
        self._tails: dict[str, JournalCache] = {}
        self.process = shoal_run(
            str(HERE / "shoal_worker.py"),
            directory=directory,
            workers=workers,
            variables={
                "SHOAL_BENCH_SIZE": size,
                "SHOAL_BENCH_SIGNAL_DIR": str(self.signal_dir),
                **WHOLE_JOURNALS,
            },
        )
        self.wait_for(workers)

    def pause(self, paused: bool) -> None:
        set_pause(self.signal_dir, paused)

    def pids(self) -> dict[str, int]:
        """Return the pid of each live worker, according to the event journal."""
        alive: dict[str, int] = {}
        for row in self.events():
            if row["kind"] == "worker_started":
                alive[row["worker"]] = row["pid"]
            elif row["kind"] == "worker_exited":
                alive.pop(row["worker"], None)
        return alive

    def events(self) -> list[dict[str, Any]]:
        return self._tail("events.jsonl").rows()

    def commits(self, name: str) -> list[tuple[float, int]]:
        """Return (time, world size) for every commit of one worker."""
        return self._tail(f"metrics/{name}.jsonl").rows()

    def _tail(self, name: str) -> JournalCache:
        if name not in self._tails:
            path = self.directory / name
            self._tails[name] = JournalCache(path, dict if name == "events.jsonl" else _commit)
        return self._tails[name]

    def wait_for(self, workers: int, seconds: float = 90.0) -> None:
        """Wait until ``workers`` workers have recently committed at that world size."""
        deadline = time.time() + seconds
        while time.time() < deadline:
            if self.process.poll() is not None:
                raise RuntimeError(f"The run exited. See {self.directory}/logs")
            last = [self.commits(name)[-1:] for name in self.pids()]
            fresh = [c for c in last if c and c[0][1] == workers and time.time() - c[0][0] < 1.0]
            if len(fresh) == workers:
                return
            time.sleep(0.1)
        raise RuntimeError(f"Waited {seconds:.0f} s for {workers} workers. See {self.directory}")

    def next_commit(self, name: str, after: float, below: int | None = None) -> float | None:
        """Return the first commit time after ``after``, optionally at a world size under ``below``."""
        commits = self.commits(name)
        for at in range(bisect.bisect_right(commits, (after, 0)), len(commits)):
            if below is None or commits[at][1] < below:
                return commits[at][0]
        return None

    def gap(
        self,
        survivors: Sequence[str],
        since: float,
        below: int | None = None,
        timeout_seconds: float = 24.0,
    ) -> float:
        """Wait for each survivor's :meth:`next_commit` and return the longest delay from ``since``."""
        deadline = time.time() + timeout_seconds
        while time.time() < deadline:
            commit_times = [self.next_commit(name, since, below) for name in survivors]
            if all(t is not None for t in commit_times):
                return max(t - since for t in commit_times if t is not None)
            time.sleep(0.05)
        raise RuntimeError(f"Survivors {survivors} did not commit. See {self.directory}/logs")

    def longest_step(self, names: Sequence[str], since: float, until: float) -> float:
        """Return the longest step of these workers that ended in (since, until]."""
        return max(
            b - a
            for name in names
            for (a, _), (b, _) in itertools.pairwise(self.commits(name))
            if since < b <= until
        )

    def step_seconds(self) -> float:
        """Median time between commits of the first worker."""
        times: list[float] = []
        while len(times) < 200:
            times = [t for t, _ in self.commits(next(iter(self.pids())))][-500:]
            time.sleep(0.1)
        return statistics.median(b - a for a, b in itertools.pairwise(times))

    def kill(self, name: str) -> float:
        """Send SIGKILL now and return the time."""
        since = time.time()
        os.kill(self.pids()[name], signal.SIGKILL)
        return since

    def kill_in_reduction(self, name: str, seconds: float = 20.0) -> float:
        """Make a worker kill itself during its next all-reduce and return the time it did."""
        (self.signal_dir / f"kill-{name}").touch()
        killed = self.signal_dir / f"killed-{name}"
        deadline = time.time() + seconds
        while not killed.exists() or not killed.read_text():
            if time.time() > deadline:
                raise RuntimeError(f"{name} did not reach an all-reduce. See {self.directory}/logs")
            time.sleep(0.002)
        return float(killed.read_text())

    def changes(self, before: int, after: int) -> list[dict[str, float]]:
        """Return the workers' timings of changes between two world sizes, oldest first."""
        rows = [
            json.loads(line)
            for path in self.signal_dir.glob("changes-*.jsonl")
            for line in path.read_text().splitlines(keepends=True)
            if line.endswith("\n")
        ]
        found = [row for row in rows if (row["before"], row["after"]) == (before, after)]
        return sorted(found, key=lambda row: row["time"])

    def names(self) -> list[str]:
        """Return live workers in rank order. The first hosts the rendezvous store."""
        return sorted(self.pids(), key=rank_order)

    def stop(self) -> None:
        self.pause(False)
        stop_process(self.process)
