"""``python -m benchmarks.advice.time_model``: compare the advice's time per step with real runs.

``shoal advise`` times ``scripts/timed_mlp.py`` on one worker. Each case then trains one row of its table.
The quoted time per step must be within 25% of the run's mean, on steps that compute for at least 100 ms.
A limited link joins two network namespaces. At 1 Gbit/s the transfer takes about as long as the computation,
so their overlap matters most.

Run it from the repository's root, on two idle cores. It needs root and iproute2.
"""

from __future__ import annotations

import argparse
import os
import secrets
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.advice.judge import SCRIPTS, call_shoal
from benchmarks.launch import running, scratch_directory
from benchmarks.slow_link.hosts import ADDRESSES, INTERFACE, linked_hosts
from shoal.report.run import load_run

SCRIPT = SCRIPTS / "timed_mlp.py"
TOLERANCE = 0.25
LEAST_STEP_SECONDS = 0.1
_WARM_UP_STEPS = 3
_BURST_BYTES = 128 * 1024  # Whole TCP segments pass, so the limit takes little of the cores.
_PORT = 7000
_TIMEOUT_SECONDS = 300


class Case(NamedTuple):
    workers: int
    megabits: int | None = None

    @property
    def link(self) -> str:
        return f"{self.megabits}mbit" if self.megabits else "local"


CASES = (Case(1), Case(2), Case(2, 1000), Case(2, 250))


def quote_rows(link: str, directory: Path) -> dict[int, Any]:
    """Return the advice's rows by worker count. Only the first call trains."""
    options = ["--max-workers=2", "--max-trainings=3", f"--link={link}", f"--out={directory}"]
    advice = call_shoal("advise", SCRIPT, "--json", *options)
    if advice is None:
        raise SystemExit(f"{SCRIPT} got no advice.")
    return {row["workers"]: row for row in advice["options"]}


def measure_step_seconds(case: Case, row: Mapping[str, Any], steps: int, directory: Path) -> float:
    """Train a row for ``steps`` after a warm-up, and return their mean time with all pauses."""
    run = directory / f"run-{case.workers}-{case.link}"
    options = ["--no-report", f"--schedule={directory / 'schedule.json'}"]
    options += [f"--global-batch={row['global_batch']}", f"--lr-factor={row['lr_factor']}"]
    options += [f"--max-steps={_WARM_UP_STEPS + steps}"]
    if case.megabits:
        _train_on_hosts(case.megabits, options, run)
    else:
        call_shoal(
            "run", "--json", f"--workers={case.workers}", f"--run-dir={run}", *options, SCRIPT
        )
    trained = load_run(run).steps
    if set(trained.workers) != {case.workers}:
        raise RuntimeError(f"{run} did not have {case.workers} workers in every step.")
    return float(np.diff(trained.seconds)[-steps:].mean())


def _train_on_hosts(megabits: int, options: list[str], run: Path) -> None:
    variables = {"GLOO_SOCKET_IFNAME": INTERFACE, "SHOAL_TOKEN": secrets.token_hex(16)}
    launch = [sys.executable, "-m", "shoal", "run", "--nnodes=2", "--nproc-per-node=1", *options]
    launch += [f"--master-addr={ADDRESSES[0]}", f"--master-port={_PORT}"]
    roles = (["--node-rank=0", f"--run-dir={run}"], ["--node-rank=1", f"--run-dir={run}-joined"])
    log = run.with_suffix(".log")
    with linked_hosts(2) as hosts, ExitStack() as stack:
        hosts.limit(megabits * 10**6, _BURST_BYTES)
        commands = (
            [*prefix, *launch, *role, str(SCRIPT)]
            for prefix, role in zip(hosts.prefixes, roles, strict=True)
        )
        processes = [stack.enter_context(running(words, log, variables)) for words in commands]
        if processes[0].wait(_TIMEOUT_SECONDS):
            raise RuntimeError(f"The run failed. See {log}.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=40, help="timed steps of each case")
    steps = parser.parse_args().steps
    os.environ["OMP_NUM_THREADS"] = "1"
    times: dict[Case, tuple[float, float]] = {}
    with scratch_directory() as directory:
        tables: dict[str, dict[int, Any]] = {}
        for case in CASES:
            if case.link not in tables:
                tables[case.link] = quote_rows(case.link, directory)
            row = tables[case.link][case.workers]
            quoted = row["seconds"][0] / row["max_steps"]
            times[case] = quoted, measure_step_seconds(case, row, steps, directory)
    print("| Workers | `--link` | Quoted step | Measured step | Ratio |\n|---|---|---|---|---|")
    for case, (quoted, real) in times.items():
        figures = f"{1e3 * quoted:.0f} ms | {1e3 * real:.0f} ms | {quoted / real:.2f}"
        print(f"| {case.workers} | `{case.link}` | {figures} |")
    within = sum(abs(quoted / real - 1) <= TOLERANCE for quoted, real in times.values())
    print(f"\n{within} of {len(times)} quotes are within {TOLERANCE:.0%}.")
    if min(real for _, real in times.values()) < LEAST_STEP_SECONDS:
        print(f"The steps are too short to count. Raise the local batch in {SCRIPT}.")


if __name__ == "__main__":
    main()
