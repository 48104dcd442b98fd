"""Whole commands on real architectures, with default options, against the same jobs under torchrun.

Both sides have shoal's malloc settings. The group ``malloc`` shows what those are worth.
Memory is the peak of the proportional set sizes of all the command's processes.
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from benchmarks.launch import scratch_directory
from benchmarks.pairing import alternate, paired
from benchmarks.whole_job import ported, tool

TUNINGS = {
    "sft": tool.LORA,
    "kills": tool.LORA,
    "full-kills": tool.FULL,
    "lightning": tool.LIGHTNING_LORA,
    "lightning-kills": tool.LIGHTNING_LORA,
    "lightning-full-kills": tool.LIGHTNING_FULL,
}
GROUPS = ("ddp", "fsdp", "malloc", *TUNINGS)
QUICK_STEPS = 4
SAVE_INTERVALS = (1, 4, 16)
UNITS = {
    "time": "seconds for the whole command",
    "start": "seconds to the end of the first step",
    "step": "seconds per later step",
    "end": "seconds from the last step to the exit",
    "memory": "GB at the peak",
    "live": "GB that rank 0 has allocated after a forward pass",
    "files": "GB left on disk",
}
_LOST = {"lost": "seconds per kill, beyond torchrun's time without kills and saves"}

Results = Mapping[str, Sequence[Mapping[str, float]]]


def run(groups: Sequence[str], *, quick: bool, pairs: int | None = None) -> list[dict[str, object]]:
    pairs = pairs or (1 if quick else 3)
    rows = []
    for name in groups:
        if name in ported.JOBS:
            job = ported.JOBS[name]
            measure = partial(ported.measure, job, QUICK_STEPS if quick else job.steps)
            rows += _compare(name, alternate([job.peer, "shoal"], pairs, measure), UNITS)
        else:
            rows += _run_tool(name, 2 * QUICK_STEPS if quick else tool.STEPS, pairs)
    return rows


def _run_tool(name: str, steps: int, pairs: int) -> list[dict[str, object]]:
    tuning = TUNINGS[name]
    with scratch_directory() as inputs:
        tool.write_inputs(tuning, inputs, steps)
        measure = partial(tool.measure, tuning, inputs, steps)
        if not name.endswith("kills"):
            results = alternate(["torchrun", "shoal"], pairs, measure)
            return _compare(name, results, [key for key in UNITS if key != "live"])
        disturbed = partial(measure, has_kills=True)
        seconds = {n: disturbed("torchrun", 0, save_steps=n)["time"] for n in SAVE_INTERVALS}
        best = min(seconds, key=seconds.__getitem__)
        note = f"torchrun saves every {best} steps. One run of each interval took {seconds}"
        print(note, file=sys.stderr, flush=True)
        disturbed = partial(disturbed, save_steps=best)
        if not name.endswith("full-kills"):
            return _compare(
                name, alternate(["torchrun", "shoal"], pairs, disturbed), ["time"], note
            )
        results = alternate(["torchrun", "shoal"], pairs, disturbed)
        least = statistics.median(measure("torchrun", pair)["time"] for pair in range(pairs))
        kills = len(tool.KILL_AFTER_SHARES)
        lost = {
            side: [each | {"lost": (each["time"] - least) / kills} for each in found]
            for side, found in results.items()
        }
        return _compare(name, lost, ["time", "lost"], note)


def _compare(
    name: str, results: Results, keys: Iterable[str], note: str = ""
) -> list[dict[str, object]]:
    (peer,) = results.keys() - {"shoal"}
    rows = []
    for key in keys:
        ours, theirs = ([result[key] for result in results[side]] for side in ("shoal", peer))
        row = paired(f"{name}_{key}", (UNITS | _LOST)[key], ours, theirs, peer=peer, note=note)
        rows.append(row.as_dict())
    return rows
