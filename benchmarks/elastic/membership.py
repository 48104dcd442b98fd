"""Time without progress at changes of membership: kills, joins, planned leaves, a coordinator's restart.

Three workers under ``shoal run`` with the defaults that users get train without an end
(``shoal_worker.py``); the times are those of their commits.
"""

from __future__ import annotations

import itertools
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.elastic.shoal_job import Watched
from benchmarks.elastic.torchrun_job import Torchrun
from benchmarks.launch import environment, loopback_bytes_per_second
from benchmarks.models import LAYERS
from benchmarks.pairing import Row, bounded, measured, paired

# Its gradients are 1.4 MB; half of a step on two cores is their reduction.
KILL_SIZE = "351k"
# After a change its traces are gone by then: a process that ends, one that starts.
SETTLE_SECONDS = 0.5


# -- kills and joins -----------------------------------------------------------------------------------

KINDS = ("random", "mid_reduction", "store_owner")


def kill_and_join_rows(out: Path, *, kills: int, pairs: int) -> list[Row]:
    """SIGKILLs, a third of each kind; the replacements' joins; and some beside torchrun's."""
    fleet = Watched(out / "kills", 3, KILL_SIZE)
    peer = None
    rng = random.Random(7)
    gaps: dict[str, list[float]] = {kind: [] for kind in KINDS}
    ours: list[float] = []
    theirs: list[float] = []
    try:
        for i in range(kills):
            time.sleep(rng.uniform(0.2, 0.7))
            kind = KINDS[i % len(KINDS)]
            gaps[kind].append(_kill(fleet, kind, i // len(KINDS), rng))
            fleet.wait_for(3)
        step = fleet.step_seconds()
        joins = join_rows(fleet, step)
        if pairs:
            fleet.pause(True)
            peer = Torchrun(out / "torchrun", 3, KILL_SIZE)
            ours, theirs = _pairs_with(peer, fleet, pairs, rng)
        restarts = _restarts(fleet)
    finally:
        fleet.stop()
        if peer is not None:
            peer.stop()
    unit = "seconds to the survivors' next commit"
    every = [gap for kind in KINDS for gap in gaps[kind]]
    note = f"{restarts} restarts of survivors; median step {step * 1e3:.1f} ms"
    rows = [measured("kill_gap", unit, every, note)]
    rows += [measured(f"kill_gap_{kind}", unit, gaps[kind]) for kind in KINDS if gaps[kind]]
    if theirs:
        rows.append(
            paired(
                "kill_gap_torchrun",
                "seconds from a kill to the next optimizer step",
                ours,
                theirs,
                peer="torchrun --standalone --max-restarts, DDP on gloo, nothing kept",
                note="three workers each; one side rests while the other is killed",
            )
        )
    return rows + joins


def _pairs_with(
    peer: Torchrun, fleet: Watched, pairs: int, rng: random.Random
) -> tuple[list[float], list[float]]:
    """Kill one worker here and one there, in turn; the side that is not measured stands still."""
    ours, theirs = [], []
    for i in range(pairs):
        peer.pause(True)
        fleet.pause(False)
        fleet.wait_for(3)
        time.sleep(rng.uniform(0.2, 0.7))
        ours.append(_kill(fleet, "random", i, rng))
        fleet.wait_for(3)
        fleet.pause(True)
        peer.pause(False)
        time.sleep(rng.uniform(0.7, 1.2))
        theirs.append(peer.kill(i % 3))
    return ours, theirs


def _kill(fleet: Watched, kind: str, number: int, rng: random.Random) -> float:
    """Kill one worker and wait for the others' next commits; a step it had a part in does not count."""
    names = fleet.names()
    if kind == "mid_reduction":
        victim = names[number % len(names)]
        since = fleet.kill_in_reduction(victim)
    else:
        victim = names[0] if kind == "store_owner" else rng.choice(names[1:])
        since = fleet.kill(victim)
    return fleet.gap([name for name in names if name != victim], since, below=len(names))


def join_rows(fleet: Watched, step: float) -> list[Row]:
    """The stall of each join against its bound.

    The bound is two steps, the reconfiguration (the quorum and the connections, which members make beside
    their steps, and what they stand still for in ``start_step``) and the state's bytes over the loopback's
    measured bandwidth. A second row leaves out of the bound what is done beside the steps.
    """
    speed = loopback_bytes_per_second()
    size = state_bytes(KILL_SIZE)
    measured_changes = fleet.changes(2, 3)
    stalls, bounds, strict = [], [], []
    for row in fleet.events():
        if row["kind"] != "join" or (row["workers_before"], row["workers_after"]) != (2, 3):
            continue
        near = [c for c in measured_changes if abs(c["time"] - row["time"]) < 2.0]
        if near:
            stalls.append(row["seconds_without_progress"])
            strict.append(2 * step + max(c["seconds"] for c in near) + size / speed)
            bounds.append(strict[-1] + max(c["beside"] for c in near))
    if not stalls:
        return []
    note = f"two steps of {step * 1e3:.1f} ms, the reconfiguration, {size / 2**20:.1f} MiB at "
    note += f"{speed / 2**30:.2f} GiB/s"
    unit = "seconds without a commit at a join"
    return [
        bounded("join_stall", unit, stalls, bounds, note),
        bounded(
            "join_stall_strict", unit, stalls, strict, "as above without what is done beside steps"
        ),
    ]


def state_bytes(size: str) -> int:
    """Weights and momentum of a perceptron of ``step_worker.LAYERS``, in float32."""
    layers = LAYERS[size]
    return 2 * 4 * sum(a * b + b for a, b in itertools.pairwise(layers))


# -- leaves and the coordinator ---------------------------------------------------------------------


def leave_rows(out: Path, *, leaves: int) -> list[Row]:
    """Planned leaves by ``shoal resize``, each after the same command that changes nothing.

    What the others wait is the time between their commits around the change; what it costs them is seen beside
    the other command, whose process and messages load the machine just as much.
    """
    fleet = Watched(out / "leaves", 3)
    gaps: list[float] = []
    waits: list[float] = []
    longest: dict[int, list[float]] = {3: [], 2: []}
    try:
        for _ in range(leaves):
            step = fleet.step_seconds()
            survivors = fleet.names()[:2]
            for workers in longest:
                since = time.time()
                _resize(fleet.directory, workers)
                fleet.wait_for(workers)
                time.sleep(SETTLE_SECONDS)
                longest[workers].append(fleet.longest_step(survivors, since, time.time()))
            gap = [r for r in fleet.events() if r["kind"] == "leave"][-1][
                "seconds_without_progress"
            ]
            gaps.append(gap)
            waits.append(gap / step - 1.0)
            _resize(fleet.directory, 3)
            fleet.wait_for(3)
            time.sleep(SETTLE_SECONDS)
    finally:
        fleet.stop()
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


def coordinator_rows(out: Path, *, times: int) -> list[Row]:
    """The coordinator and a worker are killed together: from its return to the next commit."""
    fleet = Watched(out / "coordinator", 3)
    back = []
    try:
        for _ in range(times):
            pids = fleet.pids()
            victim = fleet.names()[-1]
            lighthouse = _coordinator_pid(fleet.process.pid)
            os.kill(lighthouse, signal.SIGKILL)
            os.kill(pids[victim], signal.SIGKILL)
            killed = time.time()
            survivors = [name for name in pids if name != victim]
            fleet.gap(survivors, killed + 0.02, settle=30)
            returned = [
                r["time"]
                for r in fleet.events()
                if r["kind"] == "coordinator_restarted" and r["time"] > killed
            ]
            since = returned[0] if returned else killed
            nexts = [fleet.next_commit(name, killed + 0.02) or killed for name in survivors]
            back.append(max(0.0, max(nexts) - since))
            fleet.wait_for(3)
    finally:
        fleet.stop()
    return [measured("coordinator_restart", "seconds from its return to the next commit", back)]


# -- parts --------------------------------------------------------------------------------------------


def _resize(directory: Path, workers: int) -> None:
    command = [sys.executable, "-m", "shoal", "resize", str(directory), str(workers)]
    subprocess.run(command, check=True, env=environment(), stdout=subprocess.DEVNULL)


def _restarts(fleet: Watched) -> int:
    """Workers that ended without having been killed by us."""
    ended = [row for row in fleet.events() if row["kind"] == "worker_exited"]
    return sum(row.get("code") != -signal.SIGKILL for row in ended)


def _coordinator_pid(supervisor: int) -> int:
    children = Path(f"/proc/{supervisor}/task/{supervisor}/children").read_text().split()
    for child in children:
        if b"coordinator" in Path(f"/proc/{child}/cmdline").read_bytes():
            return int(child)
    raise RuntimeError("the supervisor has no coordinator process")
