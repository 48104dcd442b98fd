"""Training throughput while one of two workers is killed every 30 s and replaced.

Goodput is the rate of committed samples during the kills, divided by the same run's rate in the
15 s before each kill and before the end. Samples that a restart rolls back do not count.
"""

from __future__ import annotations

import json
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.launch import environment, scratch_directory
from benchmarks.pairing import Row, alternate, bootstrap_median, paired
from benchmarks.ray_isolation import run_isolated

BASELINES = {
    "torchft": "torchft's Manager",
    "torchrun": "torchrun, DDP with checkpoints",
    "ray": "Ray Train, DDP with checkpoints",
}
GROUPS = tuple(BASELINES)


def run(groups: Sequence[str], *, quick: bool, pairs: int | None = None) -> list[dict[str, object]]:
    kills = 2 if quick else 6
    with scratch_directory() as out:
        results = alternate(
            ["shoal", *groups],
            pairs or (1 if quick else 3),
            lambda system, pair: measure(system, out / f"{system}-{pair}", kills),
        )
    rows = []
    for system, runs in results.items():
        median = {key: statistics.median(one[key] for one in runs) for key in runs[0]}
        low, high = bootstrap_median([one["goodput"] for one in runs])
        note = (
            f"[{low:.3f}, {high:.3f}]; "
            f"{median['rate']:.0f} samples/s with kills and {median['failure_free_rate']:.0f} "
            f"without; longest stall {median['stall_seconds']:.2f} s; replaced after "
            f"{median['replace_seconds']:.1f} s; {len(runs)} x {kills} kills"
        )
        unit = "of the failure-free rate"
        rows.append(Row(name=f"goodput_{system}", unit=unit, ours=median["goodput"], note=note))
    costs = {system: [1 / one["rate"] for one in runs] for system, runs in results.items()}
    unit = "seconds per committed sample"
    rows += [paired(g, unit, costs["shoal"], costs[g], peer=BASELINES[g]) for g in groups]
    slowdowns = {system: [1 / one["goodput"] for one in runs] for system, runs in results.items()}
    unit = "time with kills over time without"
    rows += [
        paired(f"slowdown_{g}", unit, slowdowns["shoal"], slowdowns[g], peer=BASELINES[g])
        for g in groups
    ]
    return [row.as_dict() for row in rows]


def measure(system: str, out: Path, kills: int) -> dict[str, float]:
    """Run one job without network access: Ray has telemetry, and torchft listens on all addresses."""
    out.mkdir()
    command = [sys.executable, "-m", "benchmarks.goodput.job", system, str(out), str(kills)]
    run_isolated(command, env=environment({"GLOO_SOCKET_IFNAME": "lo"}), check=True)
    return json.loads((out / "result.json").read_text())
