"""Apply the launcher's overrides during training, and train by a study's advice."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import OneCycleLR

from shoal._support.patches import Patch
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.fleet.optim.combined import split
from shoal.fleet.session import WorkerSession
from shoal.fleet.step.attempt import CommittedStep
from shoal.fleet.step.batch_policy import Advised, BatchPolicy
from shoal.scaling.base import SGD_FAMILY, optimizer_kind
from shoal.scaling.measured import ADVICE_FILE, Measured, TrainingAdvice
from shoal.scaling.recorded import RecordedSchedule, Settings, list_default_lrs, may_follow_workers
from shoal.scaling.schedules import Schedule

_log = logging.getLogger(__name__)

_ONE_CYCLE = Patch(
    "`OneCycleLR.get_lr`",
    active="Under `shoal run --schedule` or `--advice`, in trials, and in a plain loop under a sync rule",
    purpose="Keeps a scheduler that gets more steps than planned from raising after its last step.",
)


def impose_schedule(
    session: WorkerSession, overrides: RunOverrides, count_start_workers: Callable[[], int]
) -> None:
    """Have every step use the overrides' schedule, whatever the script writes into the groups."""
    schedule = RecordedSchedule.from_dict(overrides.schedule)
    steps = overrides.schedule_steps or overrides.max_steps
    assert steps is not None
    own = list_default_lrs(split(session.executor.optimizer))
    if schedule.default_lrs is not None and schedule.default_lrs != own:
        _report_other_rates(session, own, schedule.default_lrs, count_start_workers())

    def find_settings() -> Settings:
        step = session.executor.progress.step
        if session.length.growth is None:
            return schedule.at(step, steps)
        start, stop = (
            session.length.growth.policy.share_at_step(n, steps) for n in (step, step + 1)
        )
        return schedule.at_share(float(start + stop) / 2)

    session.executor.rates.imposed = find_settings
    extend_one_cycle()


def _report_other_rates(
    session: WorkerSession, own: list[float], recorded: list[float], workers: int
) -> None:
    """The rates were ``recorded`` on one worker. On more, the script's may depend on the world size."""
    mismatch = (
        f"The schedule replaces the rates of a script with lr {recorded}, but this one has {own}"
    )
    remedy = "Change the rate with --lr-factor, or run `shoal advise` on this script."
    if workers == 1 or len(own) != len(recorded):
        raise UsageError(f"{mismatch}. {remedy}")
    if not may_follow_workers(own, recorded, workers):
        _log.warning("%s on %d workers, which has no effect. %s", mismatch, workers, remedy)
        return
    text = (
        f"The script has lr {own} on {workers} workers. --schedule replaces it, and "
        f"--lr-factor multiplies the {recorded} that was recorded on one worker."
    )
    session.steps.on_commit.append(partial(_note_at_start, session, text))


def _note_at_start(session: WorkerSession, text: str, step: CommittedStep) -> None:
    if session.progress.step == 1 and 0 in step.plan.membership.ranks:
        session.recorder.event({"kind": "note", "text": text})


def extend_one_cycle() -> None:
    """Let the script step this scheduler past its end, as it can step all others."""
    _ONE_CYCLE.undo()
    get_lr = OneCycleLR.get_lr

    def hold_after_end(own: OneCycleLR) -> Any:
        is_over = own.last_epoch >= own.total_steps
        return [group["lr"] for group in own.optimizer.param_groups] if is_over else get_lr(own)

    _ONE_CYCLE.set(OneCycleLR, "get_lr", hold_after_end)


@dataclass(frozen=True)
class ScaledSchedule:
    """A schedule times a constant."""

    schedule: Schedule
    factor: float

    def resolve(self, total_samples: int) -> ScaledSchedule:
        return ScaledSchedule(self.schedule.resolve(total_samples), self.factor)

    def __call__(self, samples: float) -> float:
        return self.factor * self.schedule(samples)


class StopAtStep:
    """Leave once ``step`` steps are committed, and tell the supervisor not to replace this worker."""

    def __init__(self, session: WorkerSession, step: int) -> None:
        self.session = session
        self.step = step
        self._has_asked = False

    def __call__(self, _: CommittedStep) -> None:
        step = self.session.executor.progress.step
        if step >= self.step and not self._has_asked:
            self._has_asked = True
            self.session.recorder.event({"kind": "stop_step", "step": step})
            self.session.world.request_leave()


@dataclass(frozen=True)
class EndAtStep:
    """End the run once ``step`` steps are committed. The script goes on after its loop."""

    session: WorkerSession
    step: int

    def __call__(self, committed: CommittedStep) -> None:
        self.session.length.end_at_step(self.step, committed.plan.global_batch)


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
    if rule.has_advised_reference:
        for key, value in given.items():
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
