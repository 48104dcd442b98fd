"""How much of their time real workers stand still under each sync rule, beside one that is slower.

`waiting_RULE_TRIGGER`  share of all workers' time that is not spent on steps as the same worker makes them
under `Independent` without any meeting: waiting, copies, arithmetic of the rule, and whatever its threads
take away (the interpreter's lock, the cores). Four processes, a round every 64 steps; a step is the forward
and backward pass of a 351 k perceptron and a sleep of 10 ms (45 ms on the slow worker, so that its steps take
about four times as long), so that 2 cores carry four workers. `Independent` in the background is measured
before and after the others; what it does between its own two measurements is a row of its own, the error of
all others. The note has the share of time in meetings and exchanges by the workers' own clocks; what is
beyond it is slower steps, on a busy machine those of others. Rounds by total count and in the background may
cost 5 %; the others are reported.
"""

from __future__ import annotations

import os
import statistics
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.pairing import Row, bounded, print_row
from benchmarks.pairing import measured as plain_row
from benchmarks.sync.rule_job import measured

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
    """One row for each rule and trigger."""
    shares: dict[tuple[str, str], list[float]] = {case: [] for case in (CONTROL, *CASES)}
    met: dict[tuple[str, str], list[float]] = {case: [] for case in shares}
    speeds: list[float] = []
    for turn in range(1 if quick else 3):
        windows: dict[tuple[str, str], Window] = {}
        first = launch(out / f"control-{turn}", CONTROL)
        for case in CASES:
            windows[case] = launch(out / f"{'-'.join(case)}-{turn}", case)
        last = launch(out / f"control-{turn}-after", CONTROL)
        steps = plain_steps(first, last)
        speeds.append(steps[SLOW] / statistics.mean(s for n, s in steps.items() if n != SLOW))
        for case, window in windows.items():
            shares[case].append(still_share(window, steps))
            met[case].append(met_share(window))
        met[CONTROL].append(met_share(last))
        shares[CONTROL].append(still_share(last, plain_steps(first)))
    machine = f"4 processes, {os.cpu_count()} cores; slow worker {statistics.median(speeds):.1f}x"
    found = []
    for (rule, trigger), values in shares.items():
        name = f"waiting_{rule}_{trigger.replace('-', '_')}"
        note = f"in meetings and exchanges {statistics.median(met[rule, trigger]):.3f}; {machine}"
        has_bound = trigger != "fixed" and rule != "independent"
        made = (
            bounded(name, UNIT, values, [BOUND] * len(values), note)
            if has_bound
            else plain_row(name, UNIT, values, note)
        )
        print_row(made)
        found.append(made)
    return found


def launch(out: Path, case: tuple[str, str]) -> Window:
    """The windows of the workers of one launch."""
    rule, trigger = case
    print(f"sync: waiting: {rule} {trigger} ...", file=sys.stderr, flush=True)
    return measured(
        out,
        *("--measure", "waiting", "--rule", rule, "--trigger", trigger, "--slow", SLOW),
        *("--period", str(PERIOD), "--rounds", str(ROUNDS)),
    )


def met_share(window: Window) -> float:
    """Share of all workers' time in meetings and exchanges, by their own clocks."""
    total = sum(one["seconds"] for one in window.values())
    return sum(one["met_seconds"] for one in window.values()) / total


def plain_steps(*windows: Window) -> dict[str, float]:
    """Seconds of each worker's step where nobody is met.

    Example:
        >>> plain_steps({"w0": {"seconds": 4.0, "steps": 2}}, {"w0": {"seconds": 2.0, "steps": 1}})
        {'w0': 2.0}
    """
    return {
        name: sum(w[name]["seconds"] for w in windows) / sum(w[name]["steps"] for w in windows)
        for name in windows[0]
    }


def still_share(window: Window, steps: Mapping[str, float]) -> float:
    """Share of all workers' time beyond that of their steps.

    Example:
        >>> still_share({"w0": {"seconds": 4.0, "steps": 2}}, {"w0": 1.5})
        0.25
    """
    total = sum(one["seconds"] for one in window.values())
    return 1 - sum(one["steps"] * steps[name] for name, one in window.items()) / total
