"""What the ranks of a Lightning ``Trainer`` exchange at a place, and the point that this makes."""

from __future__ import annotations

import math
import weakref
from dataclasses import dataclass
from typing import Any

from shoal.trainers.lightning import plan as plans
from shoal.trainers.lightning import state as states
from shoal.trainers.lightning.data import TrainingData
from shoal.trainers.lightning.files import TrainerFiles
from shoal.trainers.lightning.means import (
    LoggedResults,
)
from shoal.trainers.lightning.sizes import SizeChecks
from shoal.trainers.marks import Mark
from shoal.trainers.objects import ScriptObjects
from shoal.trainers.recovery import Place, Point
from shoal.trainers.tensors import list_gradients
from shoal.trainers.training import RestartedTraining

_RATES = "learning rates"


@dataclass(frozen=True, kw_only=True)
class MarkedParts:
    """What has a section in a mark, beside the attributes. They exist once the training has begun."""

    objects: ScriptObjects
    results: LoggedResults
    files: TrainerFiles
    data: TrainingData


class StepMarks:
    """Every rank calls these at the same places."""

    def __init__(
        self,
        trainer: Any,
        training: RestartedTraining[plans.Plan],
        package: Any,
        parts: MarkedParts,
        sizes: SizeChecks,
    ) -> None:
        self._trainer = trainer
        self._training = training
        self._plan = training.plan
        self._rules = training.rules
        self._recovery = training.recovery
        self._package = package
        self._parts = parts
        self._sizes = sizes

    def exchange(self, update: dict[str, Any] | None = None) -> list[Mark]:
        # DDP sends rank 0's buffers in a forward pass, unless the last one was without gradients.
        sends_buffers = getattr(self._trainer.strategy.model, "require_forward_param_sync", None)
        return self._recovery.exchange(
            {
                "attributes": self._training.attributes.scan(),
                "results": self._parts.results.read(),
                "schedule": states.read_schedule(self._trainer, self._parts.objects),
                "ddp": {"sends_buffers": sends_buffers},
                "files": self._parts.files.state(),
                "update": update or {},
                **self._parts.data.mark(),
            }
        )

    def reach(self, place: Place, marks: list[Mark]) -> None:
        trainer = self._trainer
        batches = trainer.fit_loop.epoch_loop.batch_idx + 1
        common = {
            "plan": dict(vars(self._plan)),
            "settings": states.read_settings(trainer, self._package, self._parts.objects),
            "gathered": self._sizes.gathered,
            "is_sharded": self._training.is_sharded,
            **self._rules.describe(),
            "epoch_steps": math.ceil(batches / trainer.accumulate_grad_batches),
        }
        point = Point(place, self._training.count_steps() + (place is Place.UPDATE), marks, common)
        module, gradients = trainer.lightning_module, None
        if place is Place.UPDATE:
            gradients = list_gradients(module)
        elif not module.automatic_optimization:  # It may add to them. Most often it drops them.
            gradients = weakref.WeakValueDictionary(list_gradients(module))
        self._recovery.reach(point, gradients)

    def reach_start(self) -> None:
        marks = self.exchange()
        self._warn_of_other_rates(marks)
        self.reach(Place.START, marks)

    def _warn_of_other_rates(self, marks: list[Mark]) -> None:
        rates = list(dict.fromkeys(mark["schedule"]["rates"] for mark in marks))
        if len(rates) > 1 and _RATES not in self._plan.said:
            self._plan.said += (_RATES,)
            self._training.warn(
                f"The ranks have different learning rates, {rates[0]} and {rates[1]}, so their "
                "weights drift apart, as under torchrun. A restart gives all of them one rank's "
                "weights and rates. If a scheduler monitors a metric, log that with sync_dist=True."
            )
