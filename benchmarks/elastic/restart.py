"""Restart mode against torchrun, on the same unedited DDP script."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from pathlib import Path

from benchmarks.elastic.torchrun_job import TORCHRUN, TorchrunJob
from benchmarks.pairing import Row, paired

WORKERS = 2
SIZE = "3m"
TIMED_STEPS = 40


def restart_rows(out: Path, *, step_pairs: int, kill_pairs: int) -> list[Row]:
    """Keep one job under each launcher, and let them run in turn."""
    shoal = ("shoal", "run", "--no-report", "--run-dir", str(out / "restart-run"))
    # Without a new checkpoint, each further failure would wait longer before its restart.
    shoal += ("--resume-args=", "--resume-from", str(out / "restart-shoal" / "mark"))
    with contextlib.ExitStack() as stack:
        jobs = []
        for name, launcher in (("restart-shoal", shoal), ("restart-torchrun", TORCHRUN)):
            job = TorchrunJob(out / name, WORKERS, SIZE, launcher)
            stack.callback(job.stop)
            job.pause(True)
            jobs.append(job)
        steps = alternate(jobs, step_pairs, lambda job, _: job.time_step(TIMED_STEPS))
        kills = alternate(jobs, kill_pairs, time_kill)
    note = f"{WORKERS} workers, {SIZE} parameters"
    return [
        paired("restart_step", "seconds per step", *steps, peer="torchrun", note=note),
        paired("restart_kill", "seconds to the next step", *kills, peer="torchrun", note=note),
    ]


def time_kill(job: TorchrunJob, pair: int) -> float:
    seconds = job.kill(pair % WORKERS)
    job.time_step(TIMED_STEPS)
    return seconds


def alternate(
    jobs: Sequence[TorchrunJob], pairs: int, measure: Callable[[TorchrunJob, int], float]
) -> tuple[list[float], list[float]]:
    results: tuple[list[float], list[float]] = [], []
    for pair in range(pairs):
        for side in (pair % 2, 1 - pair % 2):
            jobs[side].pause(False)
            results[side].append(measure(jobs[side], pair))
            jobs[side].pause(True)
    return results
