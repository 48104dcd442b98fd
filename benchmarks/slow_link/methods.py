"""The compared methods. Their settings were tuned in pilot runs on seeds from 100 up."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal

from benchmarks.slow_link import text
from shoal import sync


@dataclass(frozen=True)
class Method:
    """A system and its settings. The baselines read their algorithm's settings from ``rule``.

    ``evaluate_every`` counts steps, and is a multiple of the rule's period. ``reference`` names the
    method of shoal's that this one is compared with.
    """

    system: Literal["shoal", "ddp", "torchft", "plain"]
    rule: sync.SyncRule[Any]
    wire: str = "full"
    local_batch: int = 128
    lr: float = 1e-3
    evaluate_every: int = 100
    workers: int = 2
    trains_text: bool = False
    options: tuple[str, ...] = ()  # of `shoal run`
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
_on_text = partial(
    Method,
    workers=text.WORKERS,
    local_batch=text.LOCAL_BATCH,
    trains_text=True,
    options=("--timeout=heartbeat=12",),
    reference="text_sparse_overlap",
)
# `python -m benchmarks.slow_link.tuning` has chosen these.
METHODS |= {
    "text_sparse_overlap": _on_text(
        "shoal",
        sync.SparseLoCo(sync_every=16, outer_lr=1.4, outer_momentum=0.5, decay=0.9, overlap=True),
        lr=0.0035,
        evaluate_every=48,
    ),
    "text_torchft": _on_text(
        "torchft",
        sync.DiLoCo(sync_every=768, outer_lr=1.0, outer_momentum=0.2),
        lr=0.0025,
        evaluate_every=768,
    ),
    "text_torchft_overlap": _on_text(
        "torchft",
        sync.DiLoCo(sync_every=512, outer_lr=1.0, outer_momentum=0.5, delay=383, mixing=0.75),
        lr=0.0025,
        evaluate_every=512,
    ),
    "text_alone": _on_text("plain", sync.Independent(), lr=0.0035, evaluate_every=32, workers=1),
    "text_diloco_bf16": _on_text(
        "shoal",
        sync.DiLoCo(sync_every=128, outer_lr=1.0, outer_momentum=0.5),
        wire="bf16",
        lr=0.0035,
        evaluate_every=128,
    ),
}
