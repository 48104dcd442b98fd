"""Time to a fixed validation accuracy on two hosts at 100 Mbit/s, or on four at 10 Mbit/s.

The runs of a pair start from the same weights. The clock excludes start-up and evaluation.
The targets are at most 0.2 times DDP's time and at most that of torchft's DiLoCo.
"""

from __future__ import annotations

import json
import secrets
import statistics
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import torch

import shoal
from benchmarks.launch import running, scratch_directory
from benchmarks.pairing import alternate, measured, paired
from benchmarks.slow_link.hosts import ADDRESSES, INTERFACE, linked_hosts
from benchmarks.slow_link.methods import METHODS

GROUPS = tuple(name for name, method in METHODS.items() if name != method.reference)
ACCURACY = 0.88
TIMEOUT_SECONDS = 600


def run(groups: Sequence[str], *, quick: bool, pairs: int | None = None) -> list[dict[str, object]]:
    references = sorted({METHODS[name].reference for name in groups})
    with scratch_directory() as out:
        save_data(out)
        results = alternate(
            [*references, *groups],
            pairs or (1 if quick else 5),
            lambda name, seed: time_to_accuracy(out, name, seed),
        )
    unit = f"seconds to {ACCURACY:.0%} accuracy"
    seconds = {name: [one["seconds"] for one in runs] for name, runs in results.items()}
    rows = [measured(name, unit, seconds[name], _describe(results[name])) for name in references]
    for name in groups:
        peer = f"{METHODS[name].system}, {_describe(results[name])}"
        rows.append(paired(name, unit, seconds[METHODS[name].reference], seconds[name], peer=peer))
    return [row.as_dict() for row in rows]


def save_data(out: Path) -> None:
    """Prepare the data once. The hosts could not download it."""
    task = shoal.data.image_task("fashion-mnist")
    torch.save([(x.flatten(1), y) for x, y in (task.train, task.validation)], out / "data.pt")


def time_to_accuracy(
    out: Path, name: str, seed: int, accuracy: float = ACCURACY
) -> dict[str, float]:
    """Train with one method and return rank 0's seconds, steps, accuracy and bytes sent."""
    out = out / f"{name}-{seed}"
    out.mkdir()
    variables = {"GLOO_SOCKET_IFNAME": INTERFACE, "SHOAL_TOKEN": secrets.token_hex(16)}
    # Every system gets the same allocator settings.
    variables["GLIBC_TUNABLES"] = ""
    roles = (["--bind", ADDRESSES[0], "--port", "7000"], ["--join", f"{ADDRESSES[0]}:7000"])
    method = METHODS[name]
    with linked_hosts(method.workers, method.megabits_per_second) as hosts, ExitStack() as stack:
        processes = []
        for rank, host in enumerate(hosts):
            command = [*host, sys.executable]
            if method.system == "shoal":
                command += [
                    "-m",
                    "shoal",
                    "run",
                    *roles[rank > 0],
                    "--run-dir",
                    f"{out}/run-{rank}",
                ]
                command += [] if rank else ["--no-report", "--max-restarts", "0"]
            command += [str(Path(__file__).with_name("worker.py")), f"--method={name}"]
            command += [
                f"--rank={rank}",
                f"--seed={seed}",
                f"--accuracy={accuracy}",
                f"--out={out}",
            ]
            processes.append(stack.enter_context(running(command, out / f"log-{rank}", variables)))
        if processes[0].wait(TIMEOUT_SECONDS) != 0:
            raise RuntimeError(f"{name} failed. See the logs in {out}.")
    result = json.loads((out / "result-0.json").read_text())
    if result["accuracy"] < accuracy:
        raise RuntimeError(f"{name} did not reach an accuracy of {accuracy}: {result}")
    return result


def _describe(runs: Sequence[dict[str, float]]) -> str:
    steps, sent = (statistics.median(one[key] for one in runs) for key in ("steps", "sent_bytes"))
    return f"{steps:.0f} steps, {sent / 1e6:.0f} MB sent"
