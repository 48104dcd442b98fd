"""Count what a step costs on a GPU, under ``shoal run`` and under torchrun with DDP.

Both run on the tests' stand-in for CUDA and NCCL, so nothing is timed. From the repository's root, with the
Python of an environment that ``make test-cuda`` has made::

    python -m benchmarks.step_cost
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.cuda import stand_in

ROOT = Path(__file__).parents[2]
# `make test-cuda` installs bitsandbytes here.
_LIBRARIES = Path(sys.prefix, "trl", "site-packages")
WORKERS = 2
CASES = ("resnet18/plain", "gpt2/plain", "gpt2/scaler", "gpt2/backward", "gpt2/per_rank")
"""A model and its loop: the script's own ``loss.backward()``, that with fp16 and a ``GradScaler``,
``fleet.backward``, or the first with a sum of losses that is registered with ``per_rank=True``."""
FROZEN_MODELS = ("lora", "qlora", "buffers")
"""LoRA on a frozen base, whose weights are parameters, bitsandbytes' 4-bit parameters, or buffers."""
STEPS = {"ordinary": "19", "noise": "18", "replica check": "16"}
"""The step, counted from 0, that stands for each kind. DDP also waits for timers in its first ten."""
_LAUNCHERS = {
    "ddp": [
        "torch.distributed.run",
        "--standalone",
        "--local-addr",
        "127.0.0.1",
        f"--nproc-per-node={WORKERS}",
    ],
    # A periodic checkpoint would fall into any step.
    "shoal": [
        "shoal",
        "run",
        "--checkpoint-every",
        "86400",
        "--no-report",
        f"--workers={WORKERS}:{WORKERS}",
    ],
}


def measure(system: str, cases: Sequence[str]) -> dict[str, Any]:
    """Train each ``MODEL/LOOP`` in one launch. Return its counts, each the largest of any worker.

    A case has ``steps``, with the counts by step number, and the peak bytes of ``training`` and of a
    ``checkpoint``.
    """
    results = _launch(system, "worker.py", cases)
    return _take_largest([results[f"counts-{rank}"] for rank in range(WORKERS)])


def _launch(system: str, script: str, arguments: Sequence[str]) -> dict[str, Any]:
    """Run a script of this package, and return the JSON files that its workers wrote, by name."""
    with TemporaryDirectory(prefix="shoal-step-cost-") as directory:
        command = [sys.executable, "-m", *_LAUNCHERS[system]]
        command += [str(Path(__file__).with_name(script)), system, *arguments]
        environment = stand_in.create_environment(WORKERS, OMP_NUM_THREADS=1)
        environment["PYTHONPATH"] += f"{os.pathsep}{ROOT}{os.pathsep}{_LIBRARIES}"
        done = subprocess.run(
            command, cwd=directory, env=environment, capture_output=True, text=True
        )
        if done.returncode:
            raise RuntimeError(f"The {system} job failed.\n{done.stdout}\n{done.stderr}")
        return {file.stem: json.loads(file.read_text()) for file in Path(directory).glob("*.json")}


def _take_largest(values: list[Any]) -> Any:
    if isinstance(values[0], dict):
        return {key: _take_largest([each[key] for each in values]) for key in values[0]}
    return max(values)


def compare(cases: Sequence[str] = CASES) -> dict[str, Any]:
    """Return the results of :func:`measure` by case and system."""
    originals = {case: re.sub("backward|per_rank", "plain", case) for case in cases}
    ddp = measure("ddp", list(dict.fromkeys(originals.values())))
    ported = measure("shoal", cases)
    return {case: {"ddp": ddp[originals[case]], "shoal": ported[case]} for case in cases}


def compare_frozen(model: str) -> dict[str, Any]:
    """Return the counts of a fine-tuning: under ``ddp``, and of a kill's ``survivor`` and ``joiner``."""
    ddp = _launch("ddp", "frozen_worker.py", [model])
    ported = _launch("shoal", "frozen_worker.py", [model])
    return {
        "ddp": _take_largest(list(ddp.values())),
        "survivor": ported["survivor-0"],
        "joiner": ported["joiner-1"],
    }
