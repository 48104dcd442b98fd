"""Tell ``Trainer``'s loop how long the training is and where it goes on, and follow it from there."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from typing import Any

from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import has_length

from shoal._support import file_events
from shoal.migrate.trainers import ConvertedState
from shoal.trainers.progress import Length, Position
from shoal.trainers.recovery import Place
from shoal.trainers.training import RestartedTraining
from shoal.trainers.transformers import plan as plans
from shoal.trainers.transformers.resizing import FirstSizeSteps


class LoopPosition:
    """:meth:`measure_length`, :meth:`choose` and :meth:`run_shifted_epoch` wrap the trainer's methods.

    Attributes:
        index: The finished steps of this epoch.
        ended_index: Those of the last epoch that has ended.
        converted_step: That of the converted state, until the loop has entered its epoch.
    """

    def __init__(
        self, trainer: Any, training: RestartedTraining[plans.Plan], first_steps: FirstSizeSteps
    ) -> None:
        self._trainer = trainer
        self._training = training
        self._peers = training.peers
        self._saved = training.saved
        self._plan = training.plan
        self._options = training.options
        self._rules = training.rules
        self._progress = training.progress
        self._first_steps = first_steps
        self.epoch = -1
        self.index = 0
        self.ended_index = 0
        self.last_step = 0
        self.converted_step: int | None = None

    @property
    def skipped_batches(self) -> int:
        """Those of this rank in the epoch's finished steps."""
        return self.index * self._trainer.args.gradient_accumulation_steps

    def begin_epoch(self) -> None:
        self.epoch += 1
        if self._training.pending is None:
            self._progress.end_epoch()
        if self._first_steps.first_batches is not None:
            self._first_steps.first_batches.shift = self._progress.shift

    def end_epoch(self) -> None:
        self.ended_index, self.index = self.index, 0

    def correct_epoch(self) -> None:
        """After a step. The loop counts the present batches, of which an epoch's last step may have more."""
        if self._first_steps.first_batches is not None:
            total = self._first_steps.first_batches.count_first_batches()
            self._trainer.state.epoch = self.epoch + self._progress.locate(self.index + 1) / total

    def measure_length(self, measure: Callable[..., Any], args: Any, loader: Any) -> Any:
        """While the batch may change, the trainer plans its schedules for the reference steps."""
        epochs, epoch_steps, *others, epoch_batches, max_steps = measure(args, loader)
        total = epoch_batches * self._peers.size if has_length(loader) else None
        if self._first_steps.first_batches is not None:
            total = self._first_steps.first_batches.count_first_batches()
        if args.max_steps > 0 and total is not None:
            epochs = max(epochs, self._count_needed_epochs(epoch_steps, max_steps))
        elif self._options.changes_batch and total is not None:
            max_steps = math.ceil(args.num_train_epochs * math.ceil(total / self._plan.batches))
        self._progress.length = Length(
            epoch_batches=total, steps=max_steps, is_in_steps=args.max_steps > 0
        )
        return epochs, epoch_steps, *others, epoch_batches, max_steps

    def _count_needed_epochs(self, epoch_steps: int, max_steps: int) -> int:
        """Earlier steps with a larger batch have taken more epochs than the loop would give them."""
        plan, saved = self._plan, self._saved
        if (converted := self._training.converted) is not None and self.converted_step is not None:
            position, step = converted.position, self.converted_step
            if step < position.epoch * epoch_steps + position.batches // self._progress.batches:
                plan.least_epochs = position.epoch + 1 + math.ceil((max_steps - step) / epoch_steps)
        elif self._options.changes_batch and saved and saved.point.place is not Place.BEGIN:
            epoch = saved.point.common["position"][0]
            step = saved.point.step - self._training.run.steps
            return epoch + 1 + math.ceil((max_steps - step) / epoch_steps)
        return plan.least_epochs

    def choose(
        self,
        create_state: Callable[..., tuple[int, int]],
        max_steps: int,
        epoch_steps: int,
        epochs: int,
        checkpoint: str | None,
        *args: Any,
    ) -> tuple[int, int]:
        """Return the epoch, and the batches to skip. ``Trainer`` would derive both from its step."""
        plan, saved = self._plan, self._saved
        is_resized = self._peers.size != plan.size and self._options.policy is None
        if is_resized and plan.steps not in (None, (epoch_steps, max_steps)):
            self._training.refuse_size(
                "The trainer's loader has another number of steps at another size."
            )
        plan.steps = epoch_steps, max_steps
        accumulation = self._trainer.args.gradient_accumulation_steps
        if (converted := self._training.converted) is not None and self.converted_step is not None:
            create_state(max_steps, epoch_steps, epochs, None, *args)
            return self._choose_converted(converted, self.converted_step, epoch_steps)
        if saved is None or saved.point.place is Place.BEGIN:
            epoch, skipped = create_state(max_steps, epoch_steps, epochs, checkpoint, *args)
            step = self._training.count_own_steps()
            if step and self._options.growth and self._progress.length.epoch_batches:
                epoch, index = self._progress.convert_reference_steps(step)
                skipped = index * accumulation
            self.epoch, self.index = epoch - 1, skipped // accumulation
            self._set_last_step(step, epoch, self.index)
            return epoch, skipped
        if plan.state is not None:
            with file_events.unobserved():
                (saved.tree / TRAINER_STATE_NAME).write_text(plan.state)
        create_state(max_steps, epoch_steps, epochs, plan.state and str(saved.tree), *args)
        point = self._training.pending = saved.point
        epoch, index = point.common["position"]
        repeats = point.place in (Place.UPDATE, Place.END)
        can_shift = self._first_steps.first_batches is not None
        index = self._progress.resume(index + repeats, can_shift=can_shift, least=repeats)
        step = point.step - self._training.run.steps
        self._set_last_step(step, epoch, index)
        self.index = index - repeats
        if point.place is Place.FINISH:
            is_complete = step >= point.common["last_step"]
            if saved.is_past or not (is_complete and self.last_step > step):
                return sys.maxsize, 0
            if self._progress.locate(index) == self._progress.length.epoch_batches:
                epoch, self.index = epoch + 1, 0
                self._progress.end_epoch()
        self.epoch = epoch - 1
        return epoch, self.index * accumulation

    def _choose_converted(
        self, converted: ConvertedState, step: int, epoch_steps: int
    ) -> tuple[int, int]:
        """Less than a step's batches are trained again."""
        position, args = converted.position, self._trainer.args
        index = epoch_steps if position.is_whole else position.batches // self._progress.batches
        if not self._options.changes_batch and args.max_steps <= 0:
            self._plan.extra_steps = max(0, step - position.epoch * epoch_steps - index)
        self._set_last_step(step, position.epoch, index)
        if converted.is_stopped or (step >= self.last_step and not position.is_whole):
            self.epoch, self.ended_index = position.epoch, index
            return sys.maxsize, 0
        self.epoch, self.index = position.epoch - 1, index
        return position.epoch, index * args.gradient_accumulation_steps

    def _set_last_step(self, step: int, epoch: int, index: int) -> None:
        last_step = self._rules.predict_last_step(Position(step, epoch, index)) or 0
        self.last_step = last_step + self._plan.extra_steps
        self._trainer.state.max_steps = self.last_step

    def run_shifted_epoch(self, run: Callable[..., None], **arguments: Any) -> None:
        """Tell the loop how long this epoch is, with the batches that it counts as trained."""
        accumulation = self._trainer.args.gradient_accumulation_steps
        if self._first_steps.first_batches is not None:
            arguments["steps_in_epoch"] = len(self._first_steps.first_batches)
        elif self._progress.length.epoch_batches is None:
            arguments["steps_in_epoch"] += self.index * accumulation
        epoch_steps = math.ceil(arguments["steps_in_epoch"] / accumulation)
        run(**arguments | {"num_update_steps_per_epoch": epoch_steps})
