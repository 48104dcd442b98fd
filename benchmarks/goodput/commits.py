"""The log to which every worker appends its optimizer steps, and the rates that follow from it."""

from __future__ import annotations

import itertools
import json
import os
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import NamedTuple


class Commit(NamedTuple):
    """One worker's step. ``samples`` counts all that its weights were trained on, so it can fall."""

    time: float
    pid: int
    samples: int


def record_commit(out: Path, samples: int) -> None:
    with (out / "commits.jsonl").open("a") as file:
        file.write(json.dumps(Commit(time.monotonic(), os.getpid(), samples)) + "\n")


def read_commits(out: Path) -> list[Commit]:
    path = out / "commits.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return sorted(Commit(*json.loads(line)) for line in lines)


def summarize(
    commits: Sequence[Commit], bounds: Sequence[float], calm_seconds: float
) -> dict[str, float]:
    """Return the samples per second with and without kills, and where the time went.

    ``bounds`` are the times of the kills and of the end. A period's failure-free rate is the mean of
    the rates in the ``calm_seconds`` before its two bounds, because the machine's speed drifts.
    ``stall_seconds`` is the longest time without a step, and ``replace_seconds`` the mean time from
    a kill to a new process's first step.
    """

    def samples_at(moment: float) -> int:
        return max(commit for commit in commits if commit.time <= moment).samples

    def time_replacement(kill: float) -> float:
        old = {commit.pid for commit in commits if commit.time <= kill}
        return min(commit.time for commit in commits if commit.pid not in old) - kill

    first_kill, end = bounds[0], bounds[-1]
    calm = [(samples_at(at) - samples_at(at - calm_seconds)) / calm_seconds for at in bounds]
    failure_free_rate = fmean(map(fmean, itertools.pairwise(calm)))
    rate = (samples_at(end) - samples_at(first_kill)) / (end - first_kill)
    times = [first_kill, *(c.time for c in commits if first_kill < c.time < end), end]
    return {
        "goodput": rate / failure_free_rate,
        "rate": rate,
        "failure_free_rate": failure_free_rate,
        "stall_seconds": max(b - a for a, b in itertools.pairwise(times)),
        "replace_seconds": fmean(map(time_replacement, bounds[:-1])),
    }
