"""One call of ``Trainer.train``, with shoal's places around its callbacks.

A restarted training begins as the first did, with the script's weights and at step 0, so that its start hooks
make the same objects. Only then does it get the checkpoint's weights and marks.

``Trainer`` can only resume at a step's start. A failure in an evaluation, a save or an epoch's end comes after
the update, and the weights from before that are gone. So the loop *repeats* that step without its passes, its
update and its hooks, gets the marks at their place, and runs what follows by itself.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import torch

from shoal._support import private_names
from shoal._support.worker_env import worker_env
from shoal.frameworks.attributes import patching
from shoal.trainers import advised, first_step
from shoal.trainers.attributes import Attributes
from shoal.trainers.generators import read_global_generators
from shoal.trainers.marks import Mark
from shoal.trainers.objects import ScriptObjects
from shoal.trainers.options import read_options
from shoal.trainers.progress import Position
from shoal.trainers.recovery import FRAMEWORK, Place, Saved, ScriptRun
from shoal.trainers.training import RestartedTraining, open_training
from shoal.trainers.transformers import batches
from shoal.trainers.transformers import plan as plans
from shoal.trainers.transformers import state as states
from shoal.trainers.transformers.data import TrainingData
from shoal.trainers.transformers.files import TrainerFiles
from shoal.trainers.transformers.loading import CheckpointLoader
from shoal.trainers.transformers.marks import StepMarks
from shoal.trainers.transformers.position import LoopPosition
from shoal.trainers.transformers.resizing import FirstSizeSteps
from shoal.trainers.transformers.resume import Resume
from shoal.trainers.transformers.scheduler import SchedulerPace

if TYPE_CHECKING:
    from shoal.trainers.transformers.converted import StateLoader


def run_training(
    train: Callable[..., Any],
    trainer: Any,
    resume_from_checkpoint: str | bool | None = None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Call the framework's ``train``. If the ranks change, the process exits instead of returning."""
    for names in private_names.RESTARTED_TRAINER:
        names.check()
    with ExitStack() as stack:
        training = Training(trainer, *open_training(stack, trainer.args.device), stack)
        checkpoint = training.prepare(resume_from_checkpoint)
        with training.surviving():
            return train(trainer, checkpoint, *args, **kwargs)


class Training(RestartedTraining[plans.Plan]):
    def __init__(self, trainer: Any, run: ScriptRun, saved: Saved | None, stack: ExitStack) -> None:
        self._trainer = trainer
        size, is_sharded = run.peers.size, plans.is_sharded(trainer)
        stored = saved and saved.point.common["plan"]
        options = read_options(trainer)
        first_size = plans.set_arguments(trainer, options, worker_env.first_size or size)
        plan = plans.make_plan(trainer.args, first_size, size, stored)
        write = functools.partial(states.write_checkpoint, trainer, is_sharded=is_sharded)
        super().__init__(run, saved, stack, options, plan, write, is_sharded=is_sharded)

        self._first_steps = FirstSizeSteps(trainer, self)
        self._position = LoopPosition(trainer, self, self._first_steps)
        self._pace = SchedulerPace(trainer, self)
        # That of a converted state, until the loop is in its epoch.
        self._loader: StateLoader | None = None
        self._marks_before_update: list[Mark] = []
        self._until_epoch = stack.enter_context(ExitStack())
        self._files: TrainerFiles
        # These exist once the training has begun.
        self._objects: ScriptObjects
        self._data: TrainingData
        self._marks: StepMarks
        self._resume: Resume

    # Before the loop

    def prepare(self, requested: str | bool | None) -> str | bool | None:
        """Set the trainer up for this size, and return the checkpoint that it has to resume from."""
        trainer, saved = self._trainer, self.saved
        self._first_steps.fit_to_size()
        if (last_step := self.options.overrides.advised_end) is not None:
            advised.follow_in_transformers(trainer, last_step, self.stack)
        file_states = saved and [mark["files"] for mark in saved.point.marks]
        is_past = saved is not None and saved.is_past
        if (converted := self.converted) is not None:
            from shoal.trainers.transformers.converted import StateLoader

            self._loader = StateLoader(converted, trainer, self.peers, self.stack)
            self._position.converted_step = self._loader.step
            self._keep_converted_order(self._loader.find_order())
            file_states, is_past = self._loader.describe_files(), converted.is_past
        self._files = TrainerFiles(trainer, self.peers, file_states, is_past=is_past)
        self.stack.callback(self._files.close)
        self.wrap(trainer.callback_handler, "call_event", self._call_event)
        self.wrap(trainer.accelerator, "backward", self._backward)
        self.wrap(trainer, "get_batch_samples", self._fetch)
        self.wrap(trainer, "training_step", self._run_pass)
        self.wrap(trainer, "set_initial_training_values", self._position.measure_length)
        self.wrap(trainer, "_init_training_state", self._position.choose)
        self.wrap(trainer, "_get_grad_norm", self._keep_norm)
        self.wrap(trainer, "_save_checkpoint", self._record_save)
        self.wrap(trainer, "_finalize_training", self._finish)
        if self.options.policy is not None:
            self.wrap(trainer, "_run_epoch", self._position.run_shifted_epoch)
        if self.options.changes_rates:
            self.wrap(trainer, "_get_learning_rate", self._read_applied_rate)
        if self.options.sync is not None:
            self.wrap(trainer, "evaluate", self.rules.run_on_output)
            self.wrap(trainer, "predict", self.rules.run_on_output)
            self.wrap(trainer.callback_handler, "on_save", self.rules.run_on_output)
            self.stack.enter_context(patching(trainer.args, average_tokens_across_devices=False))
        return self._choose_checkpoint(requested)

    def _choose_checkpoint(self, requested: str | bool | None) -> str | bool | None:
        trainer, saved = self._trainer, self.saved
        checkpoints = CheckpointLoader(trainer, self)
        if saved is not None and saved.point.place is not Place.BEGIN:
            self.check_sharding(saved.point.common["is_sharded"])
            if not self.is_sharded:
                self.wrap(trainer, "_load_from_checkpoint", checkpoints.load_as_at_first)
                self.wrap(trainer, "_load_optimizer_and_scheduler", checkpoints.load_optimizer)
            return str(saved.tree / FRAMEWORK)
        if self._loader is not None:
            return self._loader.prepare()
        return checkpoints.choose_own(requested)

    def _read_applied_rate(self, read: Callable[[], float]) -> float:
        return read() if self.rules.rates is None else self.rules.rates.scale(read())

    # The callbacks

    def _call_event(
        self, call: Callable[..., Any], event: str, args: Any, state: Any, control: Any, **more: Any
    ) -> Any:
        self.recovery.interrupts.check()
        if before := _BEFORE_HOOKS.get(event):
            before(self)
        if not self.is_repeating:
            control = call(event, args, state, control, **more)
        if after := _AFTER_HOOKS.get(event):
            after(self)
        return control

    def _begin_training(self) -> None:
        trainer = self._trainer
        self._begin_rules(trainer.model, trainer.model_wrapped)
        self._objects = states.find_objects(trainer, is_sharded=self.is_sharded)
        optimized = [each for group in trainer.optimizer.param_groups for each in group["params"]]
        self.attributes = self.recovery.attributes = Attributes(self._objects, optimized)
        self._data = TrainingData(trainer, states.list_tool_packages(trainer))
        position, objects, data = self._position, self._objects, self._data
        self._marks = StepMarks(trainer, self, position, objects, self._files, data)
        self._resume = Resume(
            trainer, self, position, self._first_steps, self._marks, objects, data
        )
        loader = trainer.callback_handler.train_dataloader
        if reason := batches.explain_own_shares(loader, self.peers.size):
            self.keep_size(reason)
        if self._loader is not None:
            self._loader.load()
            self._loader.begin_files(self._files.begin)
        elif self.pending is None:
            self._files.begin()
            marks = self.recovery.exchange({"files": self._files.state()})
            self._marks.reach(Place.BEGIN, marks)
            self.recovery.save(is_on_all_disks=True)
        else:
            self._resume.begin(self.pending)
            self._until_epoch.enter_context(patching(trainer.args, eval_on_start=False))
        self._report_start(trainer.state.max_steps)

    def _begin_epoch(self) -> None:
        self._until_epoch.close()
        self._position.begin_epoch()
        if self._loader is not None:
            self._loader.enter_epoch()
            self.rules.continue_converted(self._loader.converted)
            self._loader = None
            self._position.converted_step = None
        if self.pending is None:
            self._data.begin_epoch()
        else:
            self._files.begin()
            self._resume.enter_epoch(self.pending)

    def _end_epoch(self) -> None:
        self._position.end_epoch()

    def _fetch(self, get: Callable[..., Any], iterator: Iterator[Any], *args: Any) -> Any:
        def fetch(source: Iterator[Any]) -> Any:
            result = get(source, *args)
            self._marks.digests = list(map(first_step.digest_batch, result[0]))
            return result

        if self.pending is None:
            return self._data.fetch(fetch, iterator)
        return self._resume.fetch_again(self.pending, fetch, iterator)

    def _begin_step(self) -> None:
        if (point := self.pending) is not None:
            if point.place in (Place.UPDATE, Place.END):
                return self._resume.begin_repeated_step(point)
            self._resume.arrive(point)
        self._marks.common = {"position": (self._position.epoch, self._position.index)}
        self._start_step(
            lambda: self._marks.exchange_and_reach(Place.START), self._files.note_checkpoint
        )

    def _run_pass(self, run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self.is_repeating:
            return torch.zeros((), device=self._trainer.args.device)
        return self._run_watched(run, *args, **kwargs)

    def _backward(self, backward: Callable[..., Any], loss: Any, **kwargs: Any) -> Any:
        self._note_loss(loss)
        result = backward(loss, **kwargs)
        if self._trainer.accelerator.sync_gradients:
            self.rules.reduce_gradients()
        return result

    def _keep_norm(self, get_norm: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """The loop logs the norm from a variable of its own."""
        if not self.is_repeating:
            self._marks.norm = get_norm(*args, **kwargs)
        return self._marks.norm

    def _await_update(self) -> None:
        if self.is_repeating:
            return
        norm = None if self._marks.norm is None else float(self._marks.norm)
        losses = [float(loss) for loss in self.recovery.losses]  # This waits for the sums.
        self._marks.update = {"norm": norm, "losses": losses}
        if self.rules.rounds is None:
            self._marks_before_update = self._marks.exchange()
            self._begin_update(self._marks_before_update)
        else:
            self._begin_local_update()
        self.rules.scale_update(self._trainer.optimizer)

    def _note_update(self) -> None:
        trainer = self._trainer
        self.rules.unscale()
        self.is_first_step &= self.is_repeating
        if (point := self.pending) is not None:
            self.until_update.close()
            return self._resume.end_repeated_update(point)
        if self.is_sharded:
            return
        rates = states.read_rates(trainer, self._objects)
        is_skipped = trainer.accelerator.optimizer_step_was_skipped
        self._marks.common = self._marks.common | {"update": (rates, is_skipped)}
        # The marks lack the draws of an optimizer that rounds at random.
        if self.rules.rounds is None:
            generators = self._marks_before_update[self.peers.rank]["generators"]
            if read_global_generators(trainer.args.device) == generators:
                self._marks.reach(Place.UPDATE, self._marks_before_update)
        self.until_update.close()

    def _pace_scheduler(self) -> None:
        self._pace.pace()

    def _count_step(self) -> None:
        self._pace.end_step()
        self._position.correct_epoch()
        state = self._trainer.state
        if not self.is_repeating:
            self._end_local_step(is_last=state.global_step >= state.max_steps)

    def _end_step(self) -> None:
        if (point := self.pending) is not None:
            self._resume.arrive(point)
        elif self.rules.marks_step and not self.is_sharded:
            self._marks.exchange_and_reach(Place.END)
        self._position.index += 1

    def _record_save(self, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with self._files.saving():
            self.rules.run_on_output(save, *args, **kwargs)

    def _end_save(self) -> None:
        self._files.after_save()

    def _finish(self, finalize: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """What follows may replace the weights, and the script's ending has no marks."""
        self._until_epoch.close()
        if self.pending is None:
            position = self._position.epoch, self._position.ended_index
            self._marks.common = {"position": position}
            self._save_finish(
                lambda: self._marks.exchange_and_reach(Place.FINISH), self._files.note_checkpoint
            )
        else:
            self._files.begin()
        self._files.finish()
        if self._trainer.is_fsdp_enabled:
            from shoal.trainers.transformers.best_model import load_best_model

            load = functools.partial(load_best_model, self._trainer)
            self.wrap(self._trainer, "_load_best_model", load)
        return finalize(*args, **kwargs)

    # What the base class asks

    def count_own_steps(self) -> int:
        return self._trainer.state.global_step

    def find_position(self) -> Position:
        return Position(self.count_own_steps(), self._position.epoch, self._position.index)

    def _list_optimizers(self) -> list[Any]:
        return [self._trainer.optimizer]


_BEFORE_HOOKS: dict[str, Callable[[Training], None]] = {
    "on_step_begin": Training._begin_step,
    "on_optimizer_step": Training._note_update,
    "on_step_end": Training._count_step,
}
_AFTER_HOOKS: dict[str, Callable[[Training], None]] = {
    "on_train_begin": Training._begin_training,
    "on_epoch_begin": Training._begin_epoch,
    "on_pre_optimizer_step": Training._await_update,
    "on_optimizer_step": Training._pace_scheduler,
    "on_step_end": Training._end_step,
    "on_save": Training._end_save,
    "on_epoch_end": Training._end_epoch,
}
