"""The parts of the launcher's overrides that act during training."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch.optim.lr_scheduler import OneCycleLR

from shoal._support.patches import Patch
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.fleet.session import WorkerSession
from shoal.fleet.step.combined import split
from shoal.fleet.step.executor import CommittedStep
from shoal.scaling.recorded import RecordedSchedule, list_default_lrs
from shoal.scaling.schedules import Schedule

_ONE_CYCLE = Patch(
    "`OneCycleLR.get_lr`",
    active="Under `shoal run --schedule` or `--advice`, and in trials",
    purpose="Keeps the replaced scheduler from raising after its last step.",
)


def impose_schedule(session: WorkerSession, overrides: RunOverrides) -> None:
    """Have every step use the overrides' schedule, whatever the script writes into the groups."""
    schedule = RecordedSchedule.from_dict(overrides.schedule)
    steps = overrides.schedule_steps or overrides.max_steps
    assert steps is not None
    own = list_default_lrs(split(session.executor.optimizer))
    if schedule.default_lrs not in (None, own):
        raise UsageError(
            f"The schedule replaces the rates of a script with lr {schedule.default_lrs}, but this one "
            f"has {own}. Change the rate with --lr-factor, or run `shoal advise` on this script."
        )
    session.executor.rates.imposed = lambda: schedule.at(session.executor.progress.step, steps)
    extend_one_cycle()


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
        self._session = session
        self._step = step
        self._has_asked = False

    def __call__(self, _: CommittedStep) -> None:
        step = self._session.executor.progress.step
        if step >= self._step and not self._has_asked:
            self._has_asked = True
            self._session.recorder.event({"kind": "stop_step", "step": step})
            self._session.world.request_leave()


@dataclass(frozen=True)
class EndAtStep:
    """End the run once ``step`` steps are committed. The script goes on after its loop."""

    session: WorkerSession
    step: int

    def __call__(self, committed: CommittedStep) -> None:
        progress = self.session.executor.progress
        left = max(0, self.step - progress.step)
        self.session.end_samples = progress.cursor + left * committed.plan.global_batch
        if not left:
            self.session.request_stop()
