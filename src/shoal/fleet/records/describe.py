"""Describe a run in plain values for ``run.json``, the doctor and the report."""

from __future__ import annotations

import platform
from collections.abc import Mapping
from importlib.metadata import PackageNotFoundError, version
from typing import Any

from shoal import __version__
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.fleet.state.progress import TrainingProgress
from shoal.fleet.step.combined import split
from shoal.fleet.step.executor import CommittedStep, StepExecutor
from shoal.fleet.step.plan import Batching
from shoal.scaling.base import Rule, optimizer_kind
from shoal.scaling.learning_rate import LearningRate
from shoal.scaling.schedules import Schedule


def learning_rate(
    rule: Rule[Any], schedule: Schedule, total_samples: int | None
) -> LearningRate[Any]:
    """Combine a scaling rule with a schedule, whose length defaults to the run's.

    Raises:
        UsageError: The schedule needs a length and the loop does not use ``fleet.epochs``.
    """
    resolved = schedule if total_samples is None else schedule.resolve(total_samples)
    resolved(0.0)
    return LearningRate(rule=rule, schedule=resolved)


def installed(package: str) -> str | None:
    """Return a package's version, or None if it is not installed."""
    try:
        return version(package)
    except PackageNotFoundError:
        return None


def describe(
    executor: StepExecutor,
    batching: Batching,
    last: CommittedStep,
    progress: TrainingProgress,
    settings: Mapping[str, Any],
) -> dict[str, Any]:
    """Return a run's configuration and progress as a JSON-serializable dict."""
    group = executor.optimizer.param_groups[0]
    rule = executor.save()["rule"]
    described = {
        "model": {
            "name": type(executor.model).__name__,
            "parameters": sum(p.numel() for p in executor.model.parameters()),
            "trained_bytes": sum(
                p.numel() * p.itemsize for p in executor.model.parameters() if p.requires_grad
            ),
            "batch_norm_layers": len(executor.norm.layers),
        },
        "optimizer": {
            "kind": "+".join(map(optimizer_kind, split(executor.optimizer))),
            "lr": list(executor.base_lrs),
            "momentum": group.get("momentum", 0.0),
            "weight_decay": group.get("weight_decay", 0.0),
        },
        "scaling": {
            **rule["settings"],
            "name": rule["name"],
            "reference_batch": executor.rule.reference_batch,
            "state": rule["state"],
        },
        "batch_policy": {
            "name": batching.policy.name,
            "samples": getattr(batching.policy, "samples", None),
        },
        "local_batch": batching.local_batch,
        "micro_batch": batching.micro_batch,
        "global_batch": last.plan.global_batch,
        "workers": last.plan.membership.workers,
        "samples": batching.samples,
        "seed": progress.seed,
        "step": progress.step,
        "samples_seen": progress.cursor,
        "lr": last.lr,
        "lr_target": last.lr_target,
        "multiplier": last.multiplier,
        "versions": {
            "python": platform.python_version(),
            "shoal": __version__,
            "torch": installed("torch"),
        },
        **settings,
    }
    return copy_to_host(described, "description")
