"""The CPU time that the search for unregistered state adds to a whole run of a model of 3 M parameters.

Two fleets take the same steps in turn, and one of them searches. The script has an average, a frozen copy
of the model, a list of losses and a counter. The target is a ratio of at most 1.005 over a run.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from torch.nn import functional

import shoal
from benchmarks.models import LAYERS, LOCAL_BATCH, data, mlp
from benchmarks.pairing import paired

GROUPS = ("watch",)
EPOCH_STEPS = 64


def time_steps(run_dir: Path, steps: int, *, watches: bool) -> Iterator[float]:
    """Yield the CPU seconds of each step, and then of the loop's end. The first includes its start."""
    model = mlp(LAYERS["3m"])
    teacher = copy.deepcopy(model)
    average = {name: p.detach().clone() for name, p in model.named_parameters()}
    samples = data(LAYERS["3m"][0], EPOCH_STEPS * LOCAL_BATCH)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    losses: list[float] = []
    updates = 0
    options = {"noise_scale": False, "checkpoint_seconds": 1e6}
    with shoal.init(model, optimizer, run_dir=run_dir, **options) as fleet:
        if not watches:
            fleet._variables = None  # unregistered_state="ignore" would still take the baselines.
        start = time.thread_time()
        for x, y in fleet.steps(samples, local_batch=LOCAL_BATCH, max_steps=steps):
            loss = functional.cross_entropy(model(x), y)
            fleet.backward(loss)
            if fleet.step():
                updates += 1
                losses.append(loss.item())
                if updates % EPOCH_STEPS == 0:
                    for name, parameter in model.named_parameters():
                        average[name].lerp_(parameter.detach(), 0.1)
                yield time.thread_time() - start
                start = time.thread_time()
        yield time.thread_time() - start
    teacher.load_state_dict(average)


def run(groups: Sequence[str], *, quick: bool = False) -> list[dict[str, object]]:
    steps = 128 if quick else 4096
    totals: dict[bool, list[float]] = {True: [], False: []}
    for pair in range(1 if quick else 5):
        with TemporaryDirectory() as directory:
            order = (True, False) if pair % 2 else (False, True)
            runs = (time_steps(Path(directory, str(on)), steps, watches=on) for on in order)
            columns = zip(*zip(*runs, strict=True), strict=True)
            for on, column in zip(order, columns, strict=True):
                totals[on].append(sum(column))
    note = f"a run of {steps} steps in epochs of {EPOCH_STEPS}, with its start and end"
    row = paired(
        "watch_3m", "CPU s per run", totals[True], totals[False], peer="no search", note=note
    )
    return [row.as_dict()]
