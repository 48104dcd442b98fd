"""Keep a scheduler on the samples while the batch differs from the one that it was planned for."""

from __future__ import annotations

import inspect
from contextlib import ExitStack
from typing import Any

from shoal.frameworks.attributes import patching
from shoal.trainers.training import RestartedTraining
from shoal.trainers.transformers import plan as plans


class SchedulerPace:
    """Call :meth:`pace` after the optimizer's step, and :meth:`end_step` before the hooks of the step's end."""

    def __init__(self, trainer: Any, training: RestartedTraining[plans.Plan]) -> None:
        self._trainer = trainer
        self._training = training
        self._options = training.options
        self._rules = training.rules
        self._progress = training.progress
        self._until_step_end = training.stack.enter_context(ExitStack())

    def pace(self) -> None:
        """The loop is about to step its scheduler once, unless that waits for a metric."""
        trainer = self._trainer
        if self._training.is_repeating or self._options.policy is None:
            return
        steps = self._progress.count_scheduler_steps(*self._training.find_position())
        if "metrics" in inspect.signature(trainer.lr_scheduler.step).parameters:
            return
        paced = _PacedScheduler(trainer.lr_scheduler, steps)
        if self._rules.rounds is not None and trainer.accelerator.optimizer_step_was_skipped:
            self._until_step_end.callback(paced.step)  # Only this rank's loss may have overflowed.
        elif steps != 1:
            self._until_step_end.enter_context(patching(trainer, lr_scheduler=paced))

    def end_step(self) -> None:
        self._until_step_end.close()


class _PacedScheduler:
    """Takes ``steps`` steps for one."""

    def __init__(self, scheduler: Any, steps: int) -> None:
        self._scheduler = scheduler
        self._steps = steps

    def __getattr__(self, name: str) -> Any:
        return getattr(self._scheduler, name)

    def step(self) -> None:
        for _ in range(self._steps):
            self._scheduler.step()
