"""The CPU time that measuring the gradient noise adds to the steps of a model of 3 M parameters.

Two fleets take the same steps in turn, and one of them measures. Each step has one or two micro-batches and
no communication. The target is a ratio of at most 1.01 over a run.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from torch.nn import functional

import shoal
from benchmarks.models import LAYERS, LOCAL_BATCH, data, mlp
from benchmarks.pairing import Row, paired
from shoal.fleet.step.noise import is_measured

OPTIMIZERS = {
    "sgd": lambda parameters: torch.optim.SGD(parameters, lr=0.01, momentum=0.9),
    "adamw": lambda parameters: torch.optim.AdamW(parameters, fused=True),
}
STEPS = 128


def time_steps(optimizer: str, parts: int, run_dir: Path, *, noise_scale: bool) -> Iterator[float]:
    model = mlp(LAYERS["3m"])
    samples = data(LAYERS["3m"][0], STEPS * LOCAL_BATCH)
    created = OPTIMIZERS[optimizer](model.parameters())
    with shoal.init(model, created, run_dir=run_dir, noise_scale=noise_scale) as fleet:
        start = time.thread_time()
        sizes = {"local_batch": LOCAL_BATCH, "micro_batch": LOCAL_BATCH // parts}
        for x, y in fleet.steps(samples, max_steps=STEPS, **sizes):
            fleet.backward(functional.cross_entropy(model(x), y))
            if fleet.step():
                yield 1000 * (time.thread_time() - start)
                start = time.thread_time()


def compare(optimizer: str, parts: int) -> list[Row]:
    def measures(step: int) -> bool:
        return is_measured(step if parts > 1 else step - step % 2)

    with TemporaryDirectory() as directory:
        on, off = (
            time_steps(optimizer, parts, Path(directory, str(is_on)), noise_scale=is_on)
            for is_on in (True, False)
        )
        pairs = [pair for step, pair in enumerate(zip(on, off, strict=True)) if measures(step)]
    theirs = [without for _, without in pairs]
    shares = {
        "step": 1.0,
        "first_1000": sum(map(measures, range(1000))) / 1000,
        "later": sum(map(measures, range(1024, 2048))) / 1024,
    }
    return [
        paired(
            f"noise_{optimizer}_{'' if parts > 1 else 'consecutive_'}{name}",
            "CPU ms per step",
            [without + share * (measuring - without) for measuring, without in pairs],
            theirs,
            peer="noise_scale=False",
            note=f"{share:.1%} of the steps measure",
        )
        for name, share in shares.items()
    ]
