"""Train by a study's advice: check that it fits the run, keep a copy and announce decisions."""

from __future__ import annotations

import logging
import math
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer

from shoal.errors import UsageError
from shoal.fleet.session import WorkerSession
from shoal.fleet.step.batch_policy import Advised, BatchPolicy
from shoal.fleet.step.executor import CommittedStep
from shoal.scaling.base import SGD_FAMILY, optimizer_kind
from shoal.scaling.measured import ADVICE_FILE, Measured, TrainingAdvice

_log = logging.getLogger(__name__)


def resolve_advice(
    rule: Measured, model: nn.Module, optimizer: Optimizer, run_dir: str | os.PathLike[str] | None
) -> Measured:
    """Return the rule with the run's own copy of the advice, or else check that the advice fits."""
    path = Path(run_dir, ADVICE_FILE) if run_dir else None
    if path and path.exists() and (kept := TrainingAdvice.read(path.parent)) != rule.advice:
        _log.warning("The study's advice has changed. The run keeps its own, in %s.", path)
        reference = 0 if rule.has_advised_reference else rule.reference_batch
        return replace(rule, study=kept.to_dict(), reference_batch=reference)
    advised, size = rule.advice.optimizer, sum(p.numel() for p in model.parameters())
    if rule.advice.parameters not in (0, size):
        raise UsageError(
            f"The study is of another model: it has {rule.advice.parameters:,} parameters, and this "
            f"one has {size:,}. Run a study of this one."
        )
    kind = optimizer_kind(optimizer)
    name = advised.get("name", kind).rpartition(":")[2].lower()
    if name != kind and not {name, kind} <= SGD_FAMILY:
        raise UsageError(
            f"The advice is for the optimizer {name}, got {kind}. Use {name}, or run `shoal advise "
            f"--curve` on a study of {kind}."
        )
    group = optimizer.param_groups[0]
    given: dict[str, Any] = {
        "lr": float(group.get("initial_lr", group.get("lr")) or 0),
        "momentum": group.get("momentum", 0.0),
    }
    expected = ({"momentum": 0.0} if "name" in advised else {}) | advised
    for key, value in given.items() if rule.has_advised_reference else ():
        if not math.isclose(value, expected.get(key, value), rel_tol=0.01):
            _log.warning(
                "The optimizer has %s=%g, so the run will not use the measured learning rates. The "
                "study advises %s=%.4g.",
                *(key, value, key, expected[key]),
            )
    return rule


class AdviceRecorder:
    """Copy the advice into the run, and record the policy's decision for each new membership.

    The supervisor and the virtual world release workers when they receive such an event.
    """

    def __init__(self, session: WorkerSession, advice: TrainingAdvice, policy: BatchPolicy) -> None:
        self._session, self._advice, self._policy = session, advice, policy
        self._names: tuple[str, ...] = ()

    def __call__(self, step: CommittedStep) -> None:
        membership, recorder = step.plan.membership, self._session.recorder
        if membership.names == self._names:
            return
        self._names = membership.names
        if recorder.run_dir is not None and not (recorder.run_dir / ADVICE_FILE).exists():
            try:
                self._advice.write(recorder.run_dir)
            except OSError as error:
                _log.warning("Cannot write %s (%s). Training continues.", ADVICE_FILE, error)
        if isinstance(self._policy, Advised) and 0 in membership.ranks:
            reason = self._policy.explain(membership.workers)
            event = {
                "kind": "advice",
                "step": self._session.progress.step - 1,
                "workers": membership.workers,
                "max_workers": self._advice.max_workers,
                "global_batch": step.plan.global_batch,
                "lr_target": step.lr_target,
                "reason": reason,
            }
            recorder.notify(event, reason)
