"""The rates of ``--scaling auto`` through a shrink and a growth, in plain PyTorch."""

import json
import math

import torch
from torch.nn.functional import mse_loss

from shoal._support.worker_env import OVERRIDES_VARIABLE
from tests.fleet.growth_oracle import X, Y, make_model, read_weights
from tests.support.threads import Ended, ThreadScript, run_workers

OPTIMIZERS = {
    "sgd": lambda model: torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5),
    "adamw": lambda model: torch.optim.AdamW(model.parameters(), lr=0.05),
    "rmsprop": lambda model: torch.optim.RMSprop(model.parameters(), lr=0.01),
}
# Three epochs of 64 samples on 2, 1 and 2 workers, with 4 samples each.
BATCHES = [8] * 3 + [4] * 4 + [8] * 19
_SCRIPT = ThreadScript(kills={1: 3}, joins={2: 8})


def impose(monkeypatch, **overrides):
    monkeypatch.setenv(OVERRIDES_VARIABLE, json.dumps(overrides))


def run_resized(worker):
    """Return the results of the first worker and of the joiner."""
    first, killed, joiner = run_workers(3, worker, _SCRIPT)
    assert killed == Ended("killed")
    return [first, joiner]


def list_multipliers(kind, batches=BATCHES, reference=8):
    """A square root, or for SGD a rate that falls at once and rises linearly over 8 r steps."""
    if kind != "sgd":
        return [math.sqrt(batch / reference) for batch in batches]
    multipliers = []
    start = target = batches[0] / reference
    start_step = 0
    for step, batch in enumerate(batches):
        if batch / reference != target:
            target = batch / reference
            start, start_step = min(multipliers[-1], target), step
        share = min(1, (step - start_step) / (8 * target / start))
        multipliers.append(start + share * (target - start))
    return multipliers


def train_plain(kind, factor=lambda seen: 1.0, batches=BATCHES, multipliers=None):
    model = make_model()
    optimizer = OPTIMIZERS[kind](model)
    rate = optimizer.param_groups[0]["lr"]
    seen = 0
    for batch, multiplier in zip(batches, multipliers or list_multipliers(kind), strict=True):
        rows = slice(seen % 64, seen % 64 + batch)
        optimizer.param_groups[0]["lr"] = rate * multiplier * factor(seen)
        optimizer.zero_grad()
        mse_loss(model(X[rows]), Y[rows]).backward()
        optimizer.step()
        seen += batch
    return read_weights(model)
