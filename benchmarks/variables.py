"""The CPU time that the search for unregistered state adds to a whole run of a model of 3 M parameters.

The script has an average, a frozen copy of the model, a list of losses and a counter. In the row ``watch``,
two fleets take the same steps in turn, and one of them searches. The row ``calls`` times the search's calls
within one run, which is far less noisy but omits their effect on the caches.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

import torch
from torch.nn import functional

import shoal
from benchmarks.models import LAYERS, LOCAL_BATCH, data, mlp
from benchmarks.pairing import Row, paired
from shoal.fleet.variables.watch import ScriptVariables

GROUPS = ("watch", "calls")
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
            # unregistered_state="ignore" would still take the baselines.
            fleet._variables = fleet._batch_loop._variables = None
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


def compare_fleets(steps: int, pairs: int) -> Row:
    totals: dict[bool, list[float]] = {True: [], False: []}
    for pair in range(pairs):
        with TemporaryDirectory() as directory:
            order = (True, False) if pair % 2 else (False, True)
            runs = (time_steps(Path(directory, str(on)), steps, watches=on) for on in order)
            columns = zip(*zip(*runs, strict=True), strict=True)
            for on, column in zip(order, columns, strict=True):
                totals[on].append(sum(column))
    note = f"a run of {steps} steps in epochs of {EPOCH_STEPS}, with its start and end"
    return paired(
        "watch_3m", "CPU s per run", totals[True], totals[False], peer="no search", note=note
    )


def time_calls(steps: int, runs: int) -> Row:
    seconds: list[float] = []

    def timed(method: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: Any, **options: Any) -> None:
            start = time.thread_time()
            method(*arguments, **options)
            seconds.append(time.thread_time() - start)

        return call

    names = ("begin_loop", "begin_epoch", "before_step", "after_step_begins", "end_loop")
    methods = {name: timed(getattr(ScriptVariables, name)) for name in names}
    totals, rests = [], []
    for _ in range(runs):
        seconds.clear()
        with TemporaryDirectory() as directory, mock.patch.multiple(ScriptVariables, **methods):
            totals.append(sum(time_steps(Path(directory), steps, watches=True)))
        rests.append(totals[-1] - sum(seconds))
    peer = "the same run without the search's calls"
    return paired("calls_3m", "CPU s per run", totals, rests, peer=peer, note=f"{steps} steps")


def run(groups: Sequence[str], *, quick: bool = False) -> list[dict[str, object]]:
    steps = 128 if quick else 4096
    rows = []
    if "watch" in groups:
        rows.append(compare_fleets(steps, pairs=1 if quick else 5))
    if "calls" in groups:
        rows.append(time_calls(steps, runs=1 if quick else 2))
    return [row.as_dict() for row in rows]
