"""Stalls caused by kills, joins and planned leaves.

Three ``shoal_worker.py`` processes train under ``shoal run``. Stalls come from their commit times.
"""

from __future__ import annotations

import itertools
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.elastic.shoal_job import ShoalJob
from benchmarks.elastic.torchrun_job import TorchrunJob
from benchmarks.launch import environment, loopback_bytes_per_second
from benchmarks.models import LAYERS
from benchmarks.pairing import Row, bounded, measured, paired

# 1.4 MB of gradients: on two cores, the all-reduce takes half of a step.
KILL_SIZE = "351k"
# Long enough for the load of an exiting or starting process to pass.
SETTLE_SECONDS = 0.5


KINDS = ("random", "mid_reduction", "store_owner")


def kill_and_join_rows(out: Path, *, kills: int, pairs: int) -> list[Row]:
    """Measure each kind of SIGKILL, the joins of the replacements, and ``pairs`` kills under torchrun."""
    job = ShoalJob(out / "kills", 3, KILL_SIZE)
    peer = None
    rng = random.Random(7)
    gaps: dict[str, list[float]] = {kind: [] for kind in KINDS}
    replacements: list[float] = []
    ours: list[float] = []
    theirs: list[float] = []
    try:
        for i in range(kills):
            time.sleep(rng.uniform(0.2, 0.7))
            kind = KINDS[i % len(KINDS)]
            names = set(job.names())
            since, gap = _kill(job, kind, i // len(KINDS), rng)
            gaps[kind].append(gap)
            job.wait_for(3)
            replacements.append(job.gap(list(set(job.names()) - names), since))
        step = job.step_seconds()
        joins = join_rows(job, step)
        if pairs:
            job.pause(True)
            peer = TorchrunJob(out / "torchrun", 3, KILL_SIZE)
            ours, theirs = _kill_alternately(peer, job, pairs, rng)
        restarts = _count_restarts(job)
    finally:
        job.stop()
        if peer is not None:
            peer.stop()
    unit = "seconds to the survivors' next commit"
    all_gaps = [gap for kind in KINDS for gap in gaps[kind]]
    note = f"{restarts} restarts of survivors; median step {step * 1e3:.1f} ms"
    rows = [measured("kill_gap", unit, all_gaps, note)]
    rows += [measured(f"kill_gap_{kind}", unit, gaps[kind]) for kind in KINDS if gaps[kind]]
    unit = "seconds from a kill to the replacement's first step"
    rows.append(measured("kill_replacement", unit, replacements))
    if theirs:
        rows.append(
            paired(
                "kill_gap_torchrun",
                "seconds from a kill to the next optimizer step",
                ours,
                theirs,
                peer="torchrun --standalone --max-restarts, DDP on gloo, no checkpoint",
                note="three workers each; one job is paused while the other is killed",
            )
        )
    return rows + joins


def _kill_alternately(
    peer: TorchrunJob, job: ShoalJob, pairs: int, rng: random.Random
) -> tuple[list[float], list[float]]:
    """Kill a worker of each job in turn, while the other job is paused."""
    ours, theirs = [], []
    for i in range(pairs):
        peer.pause(True)
        job.pause(False)
        job.wait_for(3)
        time.sleep(rng.uniform(0.2, 0.7))
        ours.append(_kill(job, "random", i, rng)[1])
        job.wait_for(3)
        job.pause(True)
        peer.pause(False)
        time.sleep(rng.uniform(0.7, 1.2))
        theirs.append(peer.kill(i % 3))
    return ours, theirs


def _kill(job: ShoalJob, kind: str, number: int, rng: random.Random) -> tuple[float, float]:
    """Kill one worker. Return the time, and the seconds until the survivors commit a step without it."""
    names = job.names()
    if kind == "mid_reduction":
        victim = names[number % len(names)]
        since = job.kill_in_reduction(victim)
    else:
        victim = names[0] if kind == "store_owner" else rng.choice(names[1:])
        since = job.kill(victim)
    return since, job.gap([name for name in names if name != victim], since, below=len(names))


def join_rows(job: ShoalJob, step: float) -> list[Row]:
    """Compare the stall of each join with its bound.

    The bound is two steps, plus the reconfiguration, plus the state size over the measured loopback
    bandwidth. Reconfiguration is the time blocked in ``start_step`` plus the background work on the
    quorum and the connections. The strict bound omits the background work.
    """
    speed = loopback_bytes_per_second()
    size = state_bytes(KILL_SIZE)
    measured_changes = job.changes(2, 3)
    stalls, bounds, strict = [], [], []
    for row in job.events():
        if row["kind"] != "join" or (row["workers_before"], row["workers_after"]) != (2, 3):
            continue
        near = [c for c in measured_changes if abs(c["time"] - row["time"]) < 2.0]
        if near:
            stalls.append(row["seconds_without_progress"])
            strict.append(2 * step + max(c["seconds"] for c in near) + size / speed)
            bounds.append(strict[-1] + max(c["background"] for c in near))
    if not stalls:
        return []
    note = f"two steps of {step * 1e3:.1f} ms, the reconfiguration, {size / 2**20:.1f} MiB at "
    note += f"{speed / 2**30:.2f} GiB/s"
    unit = "seconds without a commit at a join"
    return [
        bounded("join_stall", unit, stalls, bounds, note),
        bounded("join_stall_strict", unit, stalls, strict, "the bound omits background work"),
    ]


def state_bytes(size: str) -> int:
    """Return the size of a model's float32 weights and momentum."""
    layers = LAYERS[size]
    return 2 * 4 * sum(a * b + b for a, b in itertools.pairwise(layers))


def leave_rows(out: Path, *, leaves: int) -> list[Row]:
    """Measure planned leaves requested with ``shoal resize``.

    The baseline is a resize to the current size, whose process and messages load the machine
    equally.
    """
    job = ShoalJob(out / "leaves", 3)
    gaps: list[float] = []
    waits: list[float] = []
    longest: dict[int, list[float]] = {3: [], 2: []}
    try:
        for _ in range(leaves):
            step = job.step_seconds()
            survivors = job.names()[:2]
            for workers in longest:
                since = time.time()
                _resize(job.directory, workers)
                job.wait_for(workers)
                time.sleep(SETTLE_SECONDS)
                longest[workers].append(job.longest_step(survivors, since, time.time()))
            gap = [r for r in job.events() if r["kind"] == "leave"][-1]["seconds_without_progress"]
            gaps.append(gap)
            waits.append(gap / step - 1.0)
            _resize(job.directory, 3)
            job.wait_for(3)
            time.sleep(SETTLE_SECONDS)
    finally:
        job.stop()
    unit = "seconds of the longest step around a command"
    worst = f"worst {max(longest[2]):.4g} and {max(longest[3]):.4g}"
    return [
        measured("leave_gap", "seconds without a commit at a planned leave", gaps),
        measured("leave_wait", "steps that the others wait: that time less a median step", waits),
        paired(
            "leave_longest",
            unit,
            longest[2],
            longest[3],
            peer="the same command, which changes nothing",
            note=worst,
        ),
    ]


def _resize(directory: Path, workers: int) -> None:
    command = [sys.executable, "-m", "shoal", "resize", str(directory), str(workers)]
    subprocess.run(command, check=True, env=environment(), stdout=subprocess.DEVNULL)


def _count_restarts(job: ShoalJob) -> int:
    """Count workers that exited without being killed by the benchmark."""
    ended = [row for row in job.events() if row["kind"] == "worker_exited"]
    return sum(row.get("code") != -signal.SIGKILL for row in ended)
