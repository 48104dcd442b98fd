"""Take a restarted ``Trainer`` to its checkpoint's point, and check its first batches."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

from transformers import trainer as trainer_module

from shoal._support import file_events
from shoal._support.trainer_progress import trainer_link
from shoal.frameworks.attributes import patching
from shoal.trainers import first_step
from shoal.trainers.generators import write_global_generators
from shoal.trainers.marks import Mark
from shoal.trainers.objects import ScriptObjects
from shoal.trainers.recovery import Place, Point
from shoal.trainers.tensors import write_gradients
from shoal.trainers.training import RestartedTraining
from shoal.trainers.transformers import batches
from shoal.trainers.transformers import plan as plans
from shoal.trainers.transformers import state as states
from shoal.trainers.transformers.data import TrainingData
from shoal.trainers.transformers.marks import StepMarks
from shoal.trainers.transformers.position import LoopPosition
from shoal.trainers.transformers.resizing import FirstSizeSteps

_OTHER_DRAWS = (
    "The first step at this size has other values than its first attempt. That is right if the data set "
    "or the collator draws random numbers."
)


class Resume:
    """The training calls the public methods in their order here, while its point is pending."""

    def __init__(
        self,
        trainer: Any,
        training: RestartedTraining[plans.Plan],
        position: LoopPosition,
        first_steps: FirstSizeSteps,
        marks: StepMarks,
        objects: ScriptObjects,
        data: TrainingData,
    ) -> None:
        self._trainer = trainer
        self._training = training
        self._peers = training.peers
        self._saved = training.saved
        self._plan = training.plan
        self._progress = training.progress
        self._position = position
        self._first_steps = first_steps
        self._marks = marks
        self._objects = objects
        self._data = data
        self._until_fetch = training.stack.enter_context(ExitStack())

    def begin(self, point: Point) -> None:
        trainer = self._trainer
        self._training.prepare_checks(point)
        if point.common.get("is_optimizer_new"):
            trainer.optimizer.state.clear()
        self._training.say_left(self._restore(point))
        if point.place is Place.FINISH:
            trainer.control.should_training_stop = False

    def enter_epoch(self, point: Point) -> None:
        skipped = self._position.skipped_batches
        self._data.resume_epoch(self._find_readings(point), skipped)
        enter = self._until_fetch.enter_context
        enter(patching(self._trainer.args, ignore_data_skip=False))
        enter(patching(trainer_module, skip_first_batches=lambda loader, _batches: loader))

    def fetch_again(self, point: Point, fetch: Callable[..., Any], iterator: Iterator[Any]) -> Any:
        self._until_fetch.close()
        data, readings = self._data, self._find_readings(point)
        skipped = self._position.skipped_batches
        data.go_past(iterator, readings, skipped)
        result = data.fetch(fetch, iterator)
        if point.place is Place.FINISH or self._progress.has_other_batches:
            return result
        differences = self._compare_batches(point)
        is_resized = len(point.marks) != self._peers.size
        has_own_samplers = isinstance(self._first_steps.first_batches, batches.OwnSamplerBatches)
        if differences and has_own_samplers and len(point.marks) == self._plan.size:
            self._training.refuse_size(batches.OWN_LOADER)
        if is_resized and any(self._peers.gather(data.may_have_drawn())):
            if differences and self._peers.rank == 0:
                trainer_link.record("note", text=_OTHER_DRAWS)
            return result
        if differences and data.has_skipped_draws and not is_resized:
            data.read_again(readings, skipped, self._position.epoch)
            result = data.fetch(fetch, iterator)
            differences = self._compare_batches(point)
        self._training.report(differences)
        return result

    def begin_repeated_step(self, point: Point) -> None:
        trainer = self._trainer
        self._training.is_repeating = True
        # The step's own hooks may have set these, and the loop would end after its first batch.
        trainer.control.should_training_stop = trainer.control.should_epoch_stop = False
        self._marks.common = point.common
        self._marks.update = self._training.find_mark(point)["update"]
        self._marks.norm = self._marks.update["norm"]
        trainer.optimizer._is_overflow = point.common["update"][1]
        enter = self._training.until_update.enter_context
        enter(patching(trainer.args, max_grad_norm=0))
        enter(patching(trainer.optimizer, step=lambda: None))

    def end_repeated_update(self, point: Point) -> None:
        scheduled = getattr(self._trainer.lr_scheduler, "optimizer", self._trainer.optimizer)
        scheduled._opt_called = True  # or the scheduler warns that it steps first
        if point.place is Place.UPDATE:
            self.arrive(point)
        else:  # The loop logs the rate from a variable of its own.
            states.write_rates(self._trainer, self._objects, point.common["update"][0])

    def arrive(self, point: Point) -> None:
        """Restore the point once more at its own place, since the loop and an epoch's hooks have run."""
        state = self._trainer.state
        with patching(state, best_model_checkpoint=state.best_model_checkpoint):  # this machine's
            if point.place is not Place.FINISH:
                self._restore(point)
        self._training.load_replica(point)
        self._training.pending = None
        self._training.is_repeating = False

    def _find_readings(self, point: Point) -> Mark:
        mark = self._training.find_mark(point)
        if point.place is not Place.FINISH and not self._training.is_resized(point):
            return mark
        if point.place is not Place.FINISH:
            # A sampler draws its order for the epoch's first batch, from the epoch's reading.
            skipped = self._position.skipped_batches
            first_reading = {0: "fetch", 1: "ahead"}.get(skipped)
            return mark | {first_reading: {}} if first_reading else mark
        return {
            "epoch": mark.get("epoch", {}) if self._position.index else {},
            "ahead": {},
            "fetch": {},
        }

    def _compare_batches(self, point: Point) -> list[str]:
        old = [mark["batches"]["digests"] for mark in point.marks]
        return first_step.compare_batches(old, self._peers.gather(self._marks.digests))

    def _restore(self, point: Point) -> dict[str, str]:
        """Give the script's objects the point's state, and return those that are left as they are."""
        assert self._saved is not None
        trainer, peers, mark = self._trainer, self._peers, self._training.find_mark(point)
        with file_events.unobserved():
            tensors = self._saved.load_tensors()
        left = self._training.attributes.restore(mark["attributes"], tensors)
        trainer.state.max_steps = self._position.last_step
        totals = [each["totals"] for each in point.marks]
        states.write_totals(trainer, totals, peers.rank, peers.size)
        if point.place is Place.UPDATE:
            states.write_rates(trainer, self._objects, point.common["update"][0])
            write_gradients(trainer.model, tensors)
        else:
            states.write_rates(trainer, self._objects, point.common.get("rates", b""))
        write_global_generators(mark["generators"], trainer.args.device)
        return left
