"""A running fleet that a benchmark disturbs, seen by its workers' times of commit."""

from __future__ import annotations

import bisect
import itertools
import json
import os
import signal
import statistics
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from benchmarks.launch import set_pause, shoal_run
from shoal.distributed.election import rank_order

HERE = Path(__file__).parent


class Tail:
    """The rows of a growing journal; each look reads only what is new, so that it disturbs nobody."""

    def __init__(self, path: Path, make: Callable[[dict[str, Any]], Any]) -> None:
        self._path = path
        self._make = make
        self._at = 0
        self._rows: list[Any] = []

    def rows(self) -> list[Any]:
        """What ``make`` made of every complete row so far; the same list each time."""
        if self._path.exists():
            with self._path.open("rb") as file:
                file.seek(self._at)
                new = file.read()
            whole = new[: new.rfind(b"\n") + 1]
            self._at += len(whole)
            self._rows += [self._make(json.loads(line)) for line in whole.splitlines()]
        return self._rows


def _commit(row: dict[str, Any]) -> tuple[float, int]:
    return row["time"], row["workers"]


class Watched:
    """A running fleet that is disturbed, and its workers' times of commit."""

    def __init__(self, directory: Path, workers: int, size: str = "13k") -> None:
        self.directory = directory
        self.workers = workers
        self.place = directory.with_name(f"{directory.name}-signals")
        self.place.mkdir()
        self._tails: dict[str, Tail] = {}
        self.process = shoal_run(
            str(HERE / "shoal_worker.py"),
            directory=directory,
            workers=workers,
            variables={"SHOAL_BENCH_SIZE": size, "SHOAL_BENCH_PLACE": str(self.place)},
        )
        self.wait_for(workers)

    def pause(self, paused: bool) -> None:
        """Let the workers stand still, or go on."""
        set_pause(self.place, paused)

    def pids(self) -> dict[str, int]:
        """Live workers and their processes, newest information from the event journal."""
        alive: dict[str, int] = {}
        for row in self.events():
            if row["kind"] == "worker_started":
                alive[row["worker"]] = row["pid"]
            elif row["kind"] == "worker_exited":
                alive.pop(row["worker"], None)
        return alive

    def events(self) -> list[dict[str, Any]]:
        """The run's events so far."""
        return self._tail("events.jsonl").rows()

    def commits(self, name: str) -> list[tuple[float, int]]:
        """(time, workers) of every commit of one worker."""
        return self._tail(f"metrics/{name}.jsonl").rows()

    def _tail(self, name: str) -> Tail:
        if name not in self._tails:
            path = self.directory / name
            self._tails[name] = Tail(path, dict if name == "events.jsonl" else _commit)
        return self._tails[name]

    def wait_for(self, workers: int, seconds: float = 90.0) -> None:
        """Until every live worker's last commit had ``workers`` members."""
        limit = time.time() + seconds
        while time.time() < limit:
            if self.process.poll() is not None:
                raise RuntimeError(f"the run ended; see {self.directory}/logs")
            last = [self.commits(name)[-1:] for name in self.pids()]
            fresh = [c for c in last if c and c[0][1] == workers and time.time() - c[0][0] < 1.0]
            if len(fresh) == workers:
                return
            time.sleep(0.1)
        raise RuntimeError(f"no {workers} workers within {seconds:.0f} s; see {self.directory}")

    def next_commit(self, name: str, after: float, below: int | None = None) -> float | None:
        """Time of the first commit of ``name`` after ``after``, by fewer than ``below`` workers if given."""
        commits = self.commits(name)
        for at in range(bisect.bisect_right(commits, (after, 0)), len(commits)):
            if below is None or commits[at][1] < below:
                return commits[at][0]
        return None

    def gap(
        self, survivors: Sequence[str], since: float, below: int | None = None, settle: float = 4.0
    ) -> float:
        """Longest time from ``since`` to a survivor's next commit (see :meth:`next_commit`)."""
        limit = time.time() + settle + 20
        while time.time() < limit:
            nexts = [self.next_commit(name, since, below) for name in survivors]
            if all(t is not None for t in nexts):
                return max(t - since for t in nexts if t is not None)
            time.sleep(0.05)
        raise RuntimeError(f"survivors {survivors} made no commit; see {self.directory}/logs")

    def longest_step(self, names: Sequence[str], since: float, until: float) -> float:
        """Longest time between two commits of one of the workers, the second of them within the times."""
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
        """SIGKILL wherever the worker is; when that was."""
        since = time.time()
        os.kill(self.pids()[name], signal.SIGKILL)
        return since

    def kill_in_reduction(self, name: str, seconds: float = 20.0) -> float:
        """SIGKILL between the launch of a reduction and the wait for it; when that was."""
        (self.place / f"kill-{name}").touch()
        killed = self.place / f"killed-{name}"
        limit = time.time() + seconds
        while not killed.exists() or not killed.read_text():
            if time.time() > limit:
                raise RuntimeError(f"{name} did not come to a reduction; see {self.directory}/logs")
            time.sleep(0.002)
        return float(killed.read_text())

    def changes(self, before: int, after: int) -> list[dict[str, float]]:
        """What workers measured of changes from one size to another, oldest first."""
        rows = [
            json.loads(line)
            for path in self.place.glob("changes-*.jsonl")
            for line in path.read_text().splitlines(keepends=True)
            if line.endswith("\n")
        ]
        found = [row for row in rows if (row["before"], row["after"]) == (before, after)]
        return sorted(found, key=lambda row: row["time"])

    def names(self) -> list[str]:
        """Live workers in rank order; the first owns the store at which the group met."""
        return sorted(self.pids(), key=rank_order)

    def stop(self) -> None:
        """End the run in order."""
        self.pause(False)
        self.process.send_signal(signal.SIGTERM)
        try:
            self.process.wait(30)
        except subprocess.TimeoutExpired:
            self.process.kill()
