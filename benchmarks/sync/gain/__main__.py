"""The command of the gain benchmark."""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Sequence
from dataclasses import astuple, replace
from itertools import product
from statistics import fmean
from typing import Any

import torch

from benchmarks.sync import gain
from benchmarks.sync.gain.data import DATA
from benchmarks.sync.gain.scripts import JUDGING, SCRIPTS, TUNING
from benchmarks.sync.gain.simulated import Cell, simulate_loss
from benchmarks.sync.rules import create_rule
from shoal.sync import SyncRule

_RULES = ("diloco", "leader_gated", "sparse_loco", "local_sgd", "leader")
_CONTROLS = ("leader:output=leader", "random_leader:output=leader", "diloco:sync_every=64")
OPTIONS = (*_RULES, *_CONTROLS)


class LossCache:
    """Simulates each cell and rule once. Delete its file after a change to a script or to a rule's code."""

    def __init__(self) -> None:
        self._path = DATA / "losses.jsonl"
        lines = self._path.read_text().splitlines() if self._path.exists() else []
        self._losses = {tuple(key): loss for *key, loss in map(json.loads, lines)}

    def measure(self, cell: Cell, rule: SyncRule[Any] | None) -> float:
        key = (*astuple(cell), f"{rule!r} {getattr(rule, 'output', None)}")
        if key not in self._losses:
            self._losses[key] = simulate_loss(cell, rule)
            DATA.mkdir(parents=True, exist_ok=True)
            with self._path.open("a") as file:
                print(json.dumps([*key, self._losses[key]]), file=file)
        return self._losses[key]


def measure_gain(cache: LossCache, option: str, cell: Cell, seeds: int) -> float:
    rule = create_rule(option, updates=cell.updates, workers=cell.workers)
    cells = [replace(cell, seed=seed) for seed in range(seeds)]
    alone = fmean(cache.measure(replace(one, workers=1), None) for one in cells)
    reduced = fmean(cache.measure(one, None) for one in cells)
    return (alone - fmean(cache.measure(one, rule) for one in cells)) / (alone - reduced)


def _print_row(cells: Sequence[object]) -> None:
    texts = [f"{cell:.2f}" if isinstance(cell, float) else str(cell) for cell in cells]
    print("|", " | ".join(texts), "|", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.sync.gain", description=gain.__doc__
    )
    parser.add_argument("--scripts", choices=("judging", "tuning", *SCRIPTS), default="judging")
    parser.add_argument("--workers", type=int, nargs="+", default=(3, 8))
    parser.add_argument("--updates", type=int, nargs="+", default=(200, 1000, 5000))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--sync", nargs="+", default=OPTIONS, help=create_rule.__doc__)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    scripts = {"judging": JUDGING, "tuning": TUNING}.get(arguments.scripts, [arguments.scripts])
    cells = [Cell(*case, seed=0) for case in product(scripts, arguments.workers, arguments.updates)]
    cache = LossCache()
    _print_row(["", "Mean", "Lowest", *(f"{c.script} {c.workers} x {c.updates}" for c in cells)])
    for option in arguments.sync:
        gains = [measure_gain(cache, option, cell, arguments.seeds) for cell in cells]
        lowest = math.nan if any(map(math.isnan, gains)) else min(gains)  # A run has diverged.
        _print_row([option, fmean(gains), lowest, *gains])


if __name__ == "__main__":
    main()
