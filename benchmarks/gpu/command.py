"""Check and time shoal on this machine's GPUs, and write each row to a JSON file as it ends."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from importlib import metadata
from pathlib import Path

from benchmarks.gpu import failures, papers, speed
from benchmarks.gpu.jobs import Bench, RowFailure
from benchmarks.launch import ROOT, environment
from shoal._support.limits import available_cpus
from shoal.check.doctor.gpus import inspect_gpus

# The stand-in for CUDA runs all kernels on a few cores.
QUICK_TIME_FACTOR = 15
CORES_PER_ROW = 2
LIBRARIES = ("transformers", "accelerate", "peft", "lightning", "torchvision")


@dataclass(frozen=True)
class Stage:
    """Rows that run side by side if there are enough cores.

    Each may take ``seconds``, and the time that the earlier stages of its part have left.
    """

    seconds: float
    rows: Mapping[str, Callable[[Bench], None]]


# The limits of each part add up to six minutes. A row that is timed has a stage of its own.
PARTS = {
    "failures": (
        Stage(130, {name: partial(failures.survive, name) for name in ("port", "fsdp2", "leader")}),
        Stage(
            130,
            {name: partial(failures.survive, name) for name in ("trainer", "lightning", "diloco")},
        ),
        Stage(100, {"ten-kills": failures.measure_memory}),
    ),
    "speed": (
        Stage(50, {"small": partial(speed.time_steps, "small")}),
        Stage(55, {"resnet50": partial(speed.time_steps, "resnet50")}),
        Stage(55, {"gpt2": partial(speed.time_steps, "gpt2")}),
        Stage(130, {"gpt2-compiled": partial(speed.time_steps, "gpt2-compiled")}),
        Stage(70, {"full-1b": partial(speed.time_steps, "full-1b")}),
    ),
    "large": (
        Stage(130, {"lora-7b": partial(speed.time_steps, "lora-7b")}),
        Stage(230, {"checkpoint-1b": speed.time_checkpoint_and_kill}),
    ),
    "papers": (
        Stage(180, {"study": papers.time_study}),
        Stage(180, {name: partial(papers.run_recipe, name) for name in papers.RECIPES}),
    ),
}


def select_rows(names: Sequence[str]) -> set[str]:
    """Return the rows that these names of parts and rows stand for."""
    parts = {part: [row for stage in PARTS[part] for row in stage.rows] for part in PARTS}
    known = parts | {row: [row] for rows in parts.values() for row in rows}
    if unknown := [name for name in names if name not in known]:
        sys.exit(f"Unknown part or row {unknown[0]!r}. Choose from {', '.join(known)}.")
    return {row for name in names for row in known[name]}


def run_row(measure: Callable[[Bench], None], bench: Bench) -> dict[str, object]:
    """Return a row's status and values. One that fails keeps its logs, and what it has measured."""
    started = time.monotonic()
    try:
        with bench:
            measure(bench)
    except Exception as error:
        cause = str(error) if isinstance(error, RowFailure) else repr(error)
        outcome = {"status": "failed", "error": cause, "logs": str(bench.directory)}
    else:
        outcome = {"status": "passed"}
        shutil.rmtree(bench.directory)
    return {**outcome, "seconds": round(time.monotonic() - started), **bench.values}


def describe_machine() -> tuple[dict[str, object], int]:
    """Return what a row says about its hardware and libraries, and the number of GPUs."""
    os.environ["PYTHONPATH"] = environment()["PYTHONPATH"]  # The doctor starts a process.
    with tempfile.TemporaryDirectory() as directory:
        machine = inspect_gpus(Path(directory))
    if not machine.gpus:
        sys.exit(f"torch finds no GPU. {machine.error}")
    installed = {each.name: each.version for each in metadata.distributions()}
    versions = {name: installed.get(name) for name in LIBRARIES}
    return {**machine.facts, "cores": available_cpus(), **versions}, machine.gpus


def read_commit() -> str:
    command = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"Cannot read the commit of {ROOT}. Pass --commit.")
    return done.stdout.strip()


def parse_arguments(words: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks gpu", description=__doc__)
    parser.add_argument(
        "--rows", default=",".join(PARTS), help="parts or rows; by default %(default)s"
    )
    parser.add_argument("--quick", action="store_true", help="tiny models, for the CUDA stand-in")
    parser.add_argument("--out", type=Path, help="the rows' directory; by default results/gpu")
    parser.add_argument("--commit", help="the commit to record, if this copy has no .git")
    arguments = parser.parse_args(words)
    if arguments.quick and arguments.out is None:
        parser.error("--quick needs --out, because its rows are no results.")
    return arguments


def main(words: Sequence[str]) -> int:
    """Return 1 if a row has failed."""
    arguments = parse_arguments(words)
    chosen = select_rows(arguments.rows.split(","))
    commit = arguments.commit or read_commit()
    machine, gpus = describe_machine()
    out = arguments.out or ROOT / "results" / "gpu"
    out.mkdir(parents=True, exist_ok=True)

    def run_and_write(stage: Stage, seconds: float, name: str) -> bool:
        directory = Path(tempfile.mkdtemp(prefix=f"shoal-gpu-{name}-"))
        row = run_row(stage.rows[name], Bench(directory, gpus, seconds, is_tiny=arguments.quick))
        print(f"{name}: {json.dumps(row)}", flush=True)
        document = {**row, "commit": commit, "machine": machine}
        (out / f"{name}.json").write_text(json.dumps(document, indent=1) + "\n")
        return row["status"] == "passed"

    passed: list[bool] = []
    with ThreadPoolExecutor(max(1, available_cpus() // CORES_PER_ROW)) as pool:
        for stages in PARTS.values():
            end = time.monotonic()
            for stage in stages:
                own_seconds = stage.seconds * (QUICK_TIME_FACTOR if arguments.quick else 1)
                end += own_seconds
                seconds = max(own_seconds, end - time.monotonic())
                names = [name for name in stage.rows if name in chosen]
                passed += pool.map(partial(run_and_write, stage, seconds), names)
    print(f"{passed.count(True)} passed, {passed.count(False)} failed. The rows are in {out}.")
    return 0 if all(passed) else 1
