"""Idle time of real workers per sync rule and trigger, with one straggler.

``waiting_RULE_TRIGGER`` is the share of worker time beyond what the same steps take under
``Independent``. It includes waiting, copies, the rule's arithmetic, and contention for the GIL and
the cores. Four processes sync every 64 steps. A step trains a 351k-parameter MLP and sleeps for 10
ms, or for 45 ms on the straggler, which makes it about four times slower.

The control, ``Independent`` in the background, runs first and last. Its row compares those two runs
and estimates the error of the other rows. The note gives the time in quorums and exchanges by the
workers' own clocks; the remainder is slower steps, possibly from other load. The total-count and
background triggers have a target of 5 %.
"""

from __future__ import annotations

import os
import statistics
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.pairing import Row, bounded, measured, print_row
from benchmarks.sync.rule_job import run_workers

PERIOD, ROUNDS, SLOW, BOUND = 64, 3, "w3", 0.05
UNIT = "share of worker time"
CONTROL = ("independent", "background")
CASES: Sequence[tuple[str, str]] = (
    ("leader", "background"),
    ("leader", "total-count"),
    ("leader", "fixed"),
    ("local_sgd", "total-count"),
    ("local_sgd", "fixed"),
    ("slowmo", "fixed"),
    ("diloco", "fixed"),
    ("easgd", "background"),
    ("downpour", "background"),
    ("allreduce", "fixed"),
    ("independent", "fixed"),
)

Window = Mapping[str, Mapping[str, Any]]


def rows(out: Path, *, quick: bool) -> list[Row]:
    shares: dict[tuple[str, str], list[float]] = {case: [] for case in (CONTROL, *CASES)}
    sync_shares: dict[tuple[str, str], list[float]] = {case: [] for case in shares}
    speeds: list[float] = []
    for repeat in range(1 if quick else 3):
        windows: dict[tuple[str, str], Window] = {}
        first = launch(out / f"control-{repeat}", CONTROL)
        for case in CASES:
            windows[case] = launch(out / f"{'-'.join(case)}-{repeat}", case)
        last = launch(out / f"control-{repeat}-after", CONTROL)
        steps = plain_steps(first, last)
        speeds.append(steps[SLOW] / statistics.mean(s for n, s in steps.items() if n != SLOW))
        for case, window in windows.items():
            shares[case].append(idle_share(window, steps))
            sync_shares[case].append(sync_share(window))
        sync_shares[CONTROL].append(sync_share(last))
        shares[CONTROL].append(idle_share(last, plain_steps(first)))
    machine = f"4 processes, {os.cpu_count()} cores; slow worker {statistics.median(speeds):.1f}x"
    found = []
    for (rule, trigger), values in shares.items():
        name = f"waiting_{rule}_{trigger.replace('-', '_')}"
        note = f"in quorums and exchanges {statistics.median(sync_shares[rule, trigger]):.3f}; {machine}"
        has_bound = trigger != "fixed" and rule != "independent"
        row = (
            bounded(name, UNIT, values, [BOUND] * len(values), note)
            if has_bound
            else measured(name, UNIT, values, note)
        )
        print_row(row)
        found.append(row)
    return found


def launch(out: Path, case: tuple[str, str]) -> Window:
    """Run one case and return each worker's measurements."""
    rule, trigger = case
    print(f"sync: waiting: {rule} {trigger} ...", file=sys.stderr, flush=True)
    return run_workers(
        out,
        *("--measure", "waiting", "--rule", rule, "--trigger", trigger, "--slow", SLOW),
        *("--period", str(PERIOD), "--rounds", str(ROUNDS)),
    )


def sync_share(window: Window) -> float:
    """Return the share of worker time spent in quorums and exchanges."""
    total = sum(one["seconds"] for one in window.values())
    return sum(one["sync_seconds"] for one in window.values()) / total


def plain_steps(*windows: Window) -> dict[str, float]:
    """Return each worker's seconds per step in the control runs.

    Example:
        >>> plain_steps({"w0": {"seconds": 4.0, "steps": 2}}, {"w0": {"seconds": 2.0, "steps": 1}})
        {'w0': 2.0}
    """
    return {
        name: sum(w[name]["seconds"] for w in windows) / sum(w[name]["steps"] for w in windows)
        for name in windows[0]
    }


def idle_share(window: Window, steps: Mapping[str, float]) -> float:
    """Return the share of worker time beyond the control's step times.

    Example:
        >>> idle_share({"w0": {"seconds": 4.0, "steps": 2}}, {"w0": 1.5})
        0.25
    """
    total = sum(one["seconds"] for one in window.values())
    return 1 - sum(one["steps"] * steps[name] for name, one in window.items()) / total
