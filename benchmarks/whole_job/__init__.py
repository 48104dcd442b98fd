"""Whole commands on real architectures: a ported script with default options, against its original.

Under torchrun, a script saves only at its end. Under ``shoal run`` it does that too, and shoal adds its
checkpoints. Memory is the peak of the proportional set sizes of all the command's processes.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.launch import running, scratch_directory
from benchmarks.pairing import alternate, paired

HERE = Path(__file__).parent
SAMPLE_SECONDS = 1.0
TIMEOUT_SECONDS = 1800
QUICK_STEPS = 4


@dataclass(frozen=True)
class Job:
    """A script for two workers. Its ``steps`` take four to five minutes on two cores."""

    script: str
    steps: int
    arguments: tuple[str, ...] = ()
    shoal_options: tuple[str, ...] = ()


JOBS = {
    "ddp": Job("gpt2.py", steps=56),
    "fsdp": Job("gpt2.py", steps=40, arguments=("--fsdp",), shoal_options=("--replica-size=2",)),
    "lora": Job("lora.py", steps=64),
}
GROUPS = tuple(JOBS)
UNITS = {
    "time": "seconds for the whole command",
    "start": "seconds to the end of the first step",
    "step": "seconds per later step",
    "end": "seconds from the last step to the exit",
    "memory": "GB at the peak",
    "live": "GB that rank 0 has allocated after a forward pass",
    "files": "GB left on disk",
}


def run(groups: Sequence[str], *, quick: bool, pairs: int | None = None) -> list[dict[str, object]]:
    rows = []
    for name in groups:
        measure = partial(_measure, JOBS[name], QUICK_STEPS if quick else JOBS[name].steps)
        results = alternate(["torchrun", "shoal"], pairs or (1 if quick else 3), measure)
        for key, unit in UNITS.items():
            ours = [result[key] for result in results["shoal"]]
            theirs = [result[key] for result in results["torchrun"]]
            rows.append(paired(f"{name}_{key}", unit, ours, theirs, peer="torchrun").as_dict())
    return rows


def _build_command(job: Job, steps: int, side: str) -> list[str]:
    script = ["--nproc-per-node=2", str(HERE / job.script), f"--steps={steps}", *job.arguments]
    if side == "shoal":
        return [sys.executable, "-m", "shoal", "run", *job.shoal_options, *script, "--ported"]
    loopback = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    return [sys.executable, "-m", "torch.distributed.run", *loopback, *script]


def _measure(job: Job, steps: int, side: str, _pair: int) -> dict[str, float]:
    os.sync()  # The previous command's files must not slow this one's.
    command = _build_command(job, steps, side)
    with scratch_directory() as out:
        started_at = time.time()
        with running(command, out / "log", {"GLOO_SOCKET_IFNAME": "lo"}, directory=out) as process:
            peak_bytes = _watch_memory(process)
            ended_at = time.time()
        if process.returncode:
            raise RuntimeError(f"{side} exited with {process.returncode}. See {out / 'log'}.")
        times = [float(line) for line in (out / "step_times").read_text().split()]
        if len(times) != steps:
            raise RuntimeError(f"{side} took {len(times)} steps instead of {steps}. See {out}.")
        before_model, *after_forward = map(int, (out / "live_bytes").read_text().split())
        sizes = {p.stat().st_ino: p.stat().st_size for p in out.rglob("*") if p.is_file()}
        return {
            "time": ended_at - started_at,
            "start": times[0] - started_at,
            "step": (times[-1] - times[0]) / (steps - 1),
            "end": ended_at - times[-1],
            "memory": peak_bytes / 1e9,
            "live": (statistics.median(after_forward) - before_model) / 1e9,
            "files": sum(sizes.values()) / 1e9,
        }


def _watch_memory(process: subprocess.Popen[bytes]) -> int:
    """Wait for a command, and return its peak bytes."""
    import psutil

    launcher = psutil.Process(process.pid)
    peak_bytes = 0
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while process.poll() is None and time.monotonic() < deadline:
        with suppress(psutil.NoSuchProcess):
            family = [launcher, *launcher.children(recursive=True)]
            peak_bytes = max(peak_bytes, sum(each.memory_full_info().pss for each in family))
        with suppress(subprocess.TimeoutExpired):
            process.wait(SAMPLE_SECONDS)
    return peak_bytes
