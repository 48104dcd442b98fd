"""Compute when a round starts and how many steps each worker has taken by then.

Under ``fixed``, the round starts when every worker has taken ``sync_every`` steps. Under
``total-count``, steps are summed over workers. When the sum reaches its target, each worker
finishes its current step, so no worker waits longer than one step.

Source: Teng et al. 2019, Algorithm 1: p workers sync whenever p times the period divides the total
step count.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import numpy as np

from shoal.errors import UsageError
from shoal.simulation.clock import Floats, WorkerClock

TriggerName = Literal["fixed", "total-count", "background"]
TRIGGERS: tuple[TriggerName, ...] = ("fixed", "total-count", "background")

_FIRST_GUESS_STEPS = 8


@dataclass(frozen=True, kw_only=True)
class Running:
    """A worker at time ``start`` with ``done`` steps completed, to be killed at time ``until``."""

    clock: WorkerClock
    start: float
    done: int
    until: float = math.inf


@dataclass(frozen=True, kw_only=True)
class Stretch:
    """The steps a worker completed in a period, and the time at which it stopped or was killed."""

    steps: int
    stop: float
    killed: bool = False


def fixed(workers: Mapping[int, Running], sync_every: int) -> dict[int, Stretch]:
    """Run each worker for ``sync_every`` steps."""
    found: dict[int, Stretch] = {}
    for number, worker in workers.items():
        ends = worker.clock.ends(worker.start, first=worker.done, steps=sync_every)
        found[number] = _stretch(worker, ends)
    return found


def total_count(workers: Mapping[int, Running], target: int) -> dict[int, Stretch]:
    """Run workers until their steps sum to ``target``, then let each finish its current step.

    A killed worker's completed steps still count, and the target does not shrink.

    Raises:
        UsageError: every worker is killed before the target is reached.
    """
    ends, due = _until_total(workers, target)
    found: dict[int, Stretch] = {}
    for number, worker in workers.items():
        by_then = int(np.searchsorted(ends[number], due, side="right"))
        at_rest = by_then > 0 and ends[number][by_then - 1] == due
        wanted = by_then if at_rest else by_then + 1
        if wanted > len(ends[number]):
            ends[number] = worker.clock.ends(worker.start, first=worker.done, steps=wanted)
        found[number] = _stretch(worker, ends[number][:wanted])
    return found


def _until_total(workers: Mapping[int, Running], target: int) -> tuple[dict[int, Floats], float]:
    """Return enough step end times to include the ``target``-th overall, and its time."""
    steps = {n: max(_FIRST_GUESS_STEPS, 2 * target // len(workers) // 3) for n in workers}
    while True:
        ends = {
            n: worker.clock.ends(worker.start, first=worker.done, steps=steps[n])
            for n, worker in workers.items()
        }
        # These include every step that ends by ``known``. Killed workers take no more steps.
        growing = {n: float(e[-1]) for n, e in ends.items() if e[-1] <= workers[n].until}
        known = min(growing.values(), default=math.inf)
        counted = np.sort(
            np.concatenate([e[e <= min(known, workers[n].until)] for n, e in ends.items()])
        )
        if len(counted) >= target:
            return ends, float(counted[target - 1])
        if not growing:
            raise UsageError(
                f"All workers were killed after {len(counted)} of the {target} steps needed for "
                "a total-count round. Remove a kill or lower sync_every."
            )
        for n, last in growing.items():
            if last <= known:
                steps[n] *= 2


def _stretch(worker: Running, ends: Floats) -> Stretch:
    stop = float(ends[-1]) if len(ends) else worker.start
    if stop <= worker.until:
        return Stretch(steps=len(ends), stop=stop)
    lived = int(np.searchsorted(ends, worker.until, side="right"))
    return Stretch(steps=lived, stop=worker.until, killed=True)
