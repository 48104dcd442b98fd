"""The compared methods. Their settings were tuned in pilot runs on seeds from 100 up."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal

from shoal import sync


@dataclass(frozen=True)
class Method:
    """A system and its settings. The baselines read their algorithm's settings from ``rule``.

    ``evaluate_every`` counts steps, and is a multiple of the rule's period. ``reference`` names the
    method of shoal's that this one is compared with.
    """

    system: Literal["shoal", "ddp", "torchft"]
    rule: sync.SyncRule[Any]
    wire: str = "full"
    local_batch: int = 128
    lr: float = 1e-3
    evaluate_every: int = 100
    workers: int = 2
    megabits_per_second: int = 100
    reference: str = "diloco_bf16"  # shoal's fastest in the pilot runs


_DILOCO = sync.DiLoCo(sync_every=100, outer_lr=0.7, outer_momentum=0.5)
# PyTorch's hook needs two uncompressed steps.
_POWERSGD = sync.PowerSGD(rank=4, warmup_steps=2)

METHODS = {
    "diloco_bf16": Method("shoal", _DILOCO, wire="bf16"),
    "torchft": Method("torchft", _DILOCO),
    "torchft_overlap": Method("torchft", replace(_DILOCO, delay=40, mixing=0.5)),
    "diloco": Method("shoal", _DILOCO),
    "local_sgd_bf16": Method("shoal", sync.LocalSGD(sync_every=100), wire="bf16"),
    "leader_bf16": Method("shoal", sync.Leader(sync_every=100, pull=0.5), wire="bf16"),
    "powersgd": Method("shoal", _POWERSGD, local_batch=512, lr=2e-3, evaluate_every=12),
    "ddp_powersgd": Method("ddp", _POWERSGD, local_batch=512, lr=2e-3, evaluate_every=12),
    "ddp": Method("ddp", sync.AllReduce(), local_batch=1024, lr=4e-3, evaluate_every=4),
}
# Four workers at 10 Mbit/s, where a round takes as long as hundreds of steps.
_SLOWER = partial(Method, workers=4, megabits_per_second=10, reference="leader_bf16_10mbit")
METHODS |= {
    "leader_bf16_10mbit": _SLOWER(
        "shoal", sync.Leader(sync_every=200, pull=0.5), wire="bf16", evaluate_every=200
    ),
    "torchft_overlap_10mbit": _SLOWER(
        "torchft",
        sync.DiLoCo(sync_every=300, outer_lr=1.0, outer_momentum=0.2, delay=30, mixing=0.5),
        evaluate_every=300,
    ),
}
