"""A ported GPT-2 script against its original.

The script saves only at its end. Under ``shoal run`` it does that too, and shoal adds its checkpoints.
"""

from __future__ import annotations

import statistics
from dataclasses import dataclass
from pathlib import Path

from benchmarks.launch import scratch_directory
from benchmarks.whole_job.command import SHOAL, TORCHRUN, measure_command

SCRIPT = Path(__file__).with_name("gpt2.py")
WIDE = ("--layers=8", "--width=1024")
WITHOUT_MALLOC_SETTINGS = "shoal without its malloc settings"


@dataclass(frozen=True)
class Job:
    """The ``arguments`` of the script, and the side that shoal is compared with."""

    steps: int
    arguments: tuple[str, ...]
    shoal_options: tuple[str, ...] = ()
    peer: str = "torchrun"


JOBS = {
    "ddp": Job(40, WIDE),
    "fsdp": Job(40, ("--fsdp",), shoal_options=("--replica-size=2",)),
    "malloc": Job(8, WIDE, peer=WITHOUT_MALLOC_SETTINGS),
}


def measure(job: Job, steps: int, side: str, _pair: int) -> dict[str, float]:
    script = [str(SCRIPT), f"--steps={steps}", *job.arguments]
    command = [*SHOAL, *job.shoal_options, *script, "--ported"]
    if side == "torchrun":
        command = [*TORCHRUN, *script]
    variables = {"GLIBC_TUNABLES": ""} if side == WITHOUT_MALLOC_SETTINGS else {}
    with scratch_directory() as out:

        def read_numbers(name: str) -> list[float]:
            return [float(line) for line in (out / name).read_text().split()]

        result = measure_command(command, out, variables, lambda: read_numbers("step_times"), steps)
        before_model, *after_forward = read_numbers("live_bytes")
        return result | {"live": (statistics.median(after_forward) - before_model) / 1e9}
