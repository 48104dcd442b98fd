"""What the ranks of a ``Trainer`` exchange at a place, and the point that this makes."""

from __future__ import annotations

from typing import Any

from shoal.trainers import first_step
from shoal.trainers.generators import read_global_generators
from shoal.trainers.marks import Mark
from shoal.trainers.objects import ScriptObjects
from shoal.trainers.recovery import Place, Point
from shoal.trainers.tensors import list_gradients
from shoal.trainers.training import RestartedTraining
from shoal.trainers.transformers import plan as plans
from shoal.trainers.transformers import state as states
from shoal.trainers.transformers.data import TrainingData
from shoal.trainers.transformers.files import TrainerFiles
from shoal.trainers.transformers.position import LoopPosition


class StepMarks:
    """The training's hooks fill in the attributes.

    Attributes:
        common: The present step's values that are equal on all ranks.
        digests: Those of its batches.
        norm, update: Its gradient's norm, and the marks' section with that and the losses.
    """

    def __init__(
        self,
        trainer: Any,
        training: RestartedTraining[plans.Plan],
        position: LoopPosition,
        objects: ScriptObjects,
        files: TrainerFiles,
        data: TrainingData,
    ) -> None:
        self._trainer = trainer
        self._training = training
        self._plan = training.plan
        self._rules = training.rules
        self._recovery = training.recovery
        self._position = position
        self._objects = objects
        self._files = files
        self._data = data
        self.common: dict[str, Any] = {}
        self.digests: list[first_step.Digest] = []
        self.norm: Any = None
        self.update: dict[str, Any] = {}

    def exchange(self) -> list[Mark]:
        trainer = self._trainer
        return self._recovery.exchange(
            {
                "generators": read_global_generators(trainer.args.device),
                "attributes": self._training.attributes.scan(),
                "totals": states.read_totals(trainer),
                "files": self._files.state(),
                "batches": {"digests": self.digests},
                "update": self.update,
                **self._data.readings,
            }
        )

    def reach(self, place: Place, marks: list[Mark]) -> None:
        common = self.common | {
            "plan": dict(vars(self._plan)),
            "is_sharded": self._training.is_sharded,
        }
        common |= self._rules.describe() | {"last_step": self._position.last_step}
        if place is Place.UPDATE:
            point = Point(place, self._training.count_steps() + 1, marks, common)
            self._recovery.reach(point, list_gradients(self._trainer.model))
            return
        if not self._training.is_sharded:
            common["rates"] = states.read_rates(self._trainer, self._objects)
        else:
            common["is_optimizer_new"] = states.has_new_fsdp_optimizer(self._trainer)
        self._recovery.reach(Point(place, self._training.count_steps(), marks, common))

    def exchange_and_reach(self, place: Place) -> None:
        self.reach(place, self.exchange())
