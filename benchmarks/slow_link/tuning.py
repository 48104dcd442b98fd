"""Tune the methods of the text rows: ``python -m benchmarks.slow_link.tuning [SEARCH ...]``.

All workers train in one process, on seeds that the benchmark does not use. Steps are counted, and seconds
follow from them, the payload and the time that shoal's workers take to meet. Each search moves one setting at
a time to a neighboring value, while that lowers the mean seconds. Every run is added to ``tuning.csv``, and
is not repeated if it is there.
"""

from __future__ import annotations

import csv
import json
import math
import sys
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

from benchmarks.slow_link import text
from shoal import sync

LOG = Path(__file__).with_name("tuning.csv")
SEEDS = (100, 101)
MAX_STEPS = 2304
# About what a sync point takes on these links. Only short periods notice it.
SYNC_POINT_SECONDS = 0.15
_RATES = (0.0018, 0.0025, 0.0035, 0.005, 0.007, 0.01, 0.014)
_DENSE = {
    "lr": (0.005, _RATES),
    "outer_lr": (1.0, (0.5, 0.7, 1.0, 1.4)),
    "outer_momentum": (0.2, (0.0, 0.2, 0.5, 0.7, 0.9)),
}
_SPARSE = {
    "lr": (0.005, _RATES),
    "outer_lr": (1.0, (0.5, 0.7, 1.0, 1.4, 2.0, 3.0, 4.0)),
    "outer_momentum": (0.5, (0.0, 0.3, 0.5, 0.7, 0.8, 0.9)),
    "sync_every": (16, (8, 16, 24, 32, 64)),
    "decay": (0.95, (0.8, 0.9, 0.95, 1.0)),
}
_PERIODS = (128, 256, 384, 512, 768, 1024)
# By search: the rule, its fixed settings, and each tuned setting's first value and choices.
SEARCHES: dict[str, tuple[str, dict[str, Any], dict[str, tuple[float, tuple[float, ...]]]]] = {
    "alone": ("independent", {}, {"lr": (0.0035, _RATES)}),
    "sparse_overlap": ("sparse_loco", {"overlap": True}, _SPARSE),
    "sparse": ("sparse_loco", {}, _SPARSE),
    "sparse_buffer": (
        "sparse_loco",
        {"residual": "buffer"},
        _SPARSE
        | {"outer_lr": (2.0, _SPARSE["outer_lr"][1]), "outer_momentum": (0.0, (0.0, 0.3, 0.5))},
    ),
    "diloco_bf16": ("diloco", {"sync_every": 128, "wire": "bf16"}, _DENSE),
    "torchft": ("diloco", {}, _DENSE | {"sync_every": (512, _PERIODS)}),
    "torchft_overlap": (
        "diloco",
        {},
        _DENSE
        | {"sync_every": (512, _PERIODS[2:]), "delay": (256, (128, 256, 383))}
        | {"mixing": (0.5, (0.25, 0.5, 0.75))},
    ),
}


def train(name: str, settings: dict[str, Any], seed: int) -> tuple[float, float]:
    """Return the steps and the modeled seconds to the loss."""
    settings = dict(settings)
    lr, wire = settings.pop("lr"), settings.pop("wire", "full")
    rule = sync.by_name(name, **settings)
    workers = 1 if rule.period is None else text.WORKERS
    exchange = sync.Stacked(workers, wire=wire)
    (inputs, targets), validation = text.load_text()
    x = parameters_to_vector(text.ByteTransformer(seed).parameters()).detach().repeat(workers, 1)
    state, smoothed = rule.init(x, exchange), x.clone()
    optimizer = torch.optim.AdamW([x.requires_grad_()], **text.ADAMW)
    generator = torch.Generator().manual_seed(seed)
    # A delayed result is known, and evaluated, that many steps after its round.
    delay, period = rule.capabilities.delay, rule.period or 32
    hidden = (period if rule.capabilities.overlaps else delay) * text.STEP_SECONDS
    seconds, curve = 0.0, [(0, 0.0, text.validate(smoothed[:1], validation))]
    for step in range(1, MAX_STEPS + 1):
        batch = torch.randint(len(inputs), (workers, text.LOCAL_BATCH), generator=generator)
        logits = text.predict(text.split_rows(x), inputs[batch])
        optimizer.zero_grad()
        (workers * cross_entropy(logits, targets[batch].flatten(0, 1))).backward()
        optimizer.param_groups[0]["lr"] = lr * min(1, step / text.WARM_UP_STEPS)
        optimizer.step()
        with torch.no_grad():
            before = exchange.traffic.total_bytes()
            outcome = rule.after_step(state, x.detach(), exchange, sync.Signals())
            state = outcome.state
            x.copy_(outcome.x)
            smoothed.lerp_(x, text.SMOOTHING)
        bits = 8 * (exchange.traffic.total_bytes() - before) / workers
        seconds += text.STEP_SECONDS + max(0.0, bits / text.BITS_PER_SECOND - hidden)
        if step > delay and (step - delay) % period == 0 and step >= curve[-1][0] + 32:
            center = rule.center(state)
            curve.append(
                (step, seconds, text.validate(smoothed if center is None else center, validation))
            )
            if not text.LOSS < curve[-1][-1] < 50:
                break
    found = text.find_crossing(curve)
    return (found[0], found[1]) if found else (math.inf, math.inf)


def measure(search: str, settings: dict[str, Any]) -> float:
    """Return the mean seconds over the seeds, from the log if possible."""
    name, fixed, _ = SEARCHES[search]
    key = json.dumps(fixed | settings)
    with LOG.open("a+", newline="") as file:
        file.seek(0)
        known = {tuple(row[:3]): row[3:] for row in csv.reader(file)}
        writer = csv.writer(file, lineterminator="\n")
        if not known:
            writer.writerow(["search", "settings", "seed", "steps", "seconds_without_sync_points"])
        for run in ((search, key, str(seed)) for seed in SEEDS):
            if run not in known:
                steps, seconds = train(name, fixed | settings, int(run[2]))
                known[run] = [f"{steps:.0f}", f"{seconds:.1f}"]
                writer.writerow([*run, *known[run]])
    runs = [map(float, known[search, key, str(seed)]) for seed in SEEDS]
    per_step = SYNC_POINT_SECONDS / settings["sync_every"] if name == "sparse_loco" else 0.0
    return fmean(seconds + (per_step and steps * per_step) for steps, seconds in runs)


def tune(search: str) -> tuple[dict[str, Any], float]:
    """Return the best settings after one pass over them, and their seconds."""
    space = SEARCHES[search][2]
    best = {name: first for name, (first, _) in space.items()}
    for name, (_, values) in space.items():
        for direction in (1, -1):
            while 0 <= (index := values.index(best[name]) + direction) < len(values):
                other = best | {name: values[index]}
                if measure(search, other) >= measure(search, best):
                    break
                best = other
    return best, measure(search, best)


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for chosen in sys.argv[1:] or SEARCHES:
        print(chosen, *tune(chosen), flush=True)
