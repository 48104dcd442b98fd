"""One call of ``Trainer.train``, with shoal's places around its callbacks.

A restarted training begins as the first did, with the script's weights and at step 0, so that its start hooks
make the same objects. Only then does it get the checkpoint's weights and marks.

``Trainer`` can only resume at a step's start. A failure in an evaluation, a save or an epoch's end comes after
the update, and the weights from before that are gone. So the loop *repeats* that step without its passes, its
update and its hooks, gets the marks at their place, and runs what follows by itself.
"""

from __future__ import annotations

import functools
import inspect
import math
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from transformers import trainer as trainer_module
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import get_last_checkpoint, has_length

from shoal._support import file_events, private_names
from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import worker_env
from shoal.frameworks.attributes import patching
from shoal.trainers import advised, first_step
from shoal.trainers.attributes import Attributes
from shoal.trainers.generators import read_global_generators, write_global_generators
from shoal.trainers.marks import Mark
from shoal.trainers.options import read_options
from shoal.trainers.progress import Length, Position
from shoal.trainers.readings import set_batch_sampler
from shoal.trainers.recovery import FRAMEWORK, Place, Point, Saved, ScriptRun
from shoal.trainers.tensors import list_gradients, write_gradients
from shoal.trainers.training import RestartedTraining, open_training
from shoal.trainers.transformers import arguments, batches, evaluation
from shoal.trainers.transformers import plan as plans
from shoal.trainers.transformers import state as states
from shoal.trainers.transformers.data import TrainingData
from shoal.trainers.transformers.files import TrainerFiles

if TYPE_CHECKING:
    from shoal.migrate.transformers import Migration

_OTHER_DRAWS = (
    "The first step at this size has other values than its first attempt. That is right if the data set "
    "or the collator draws random numbers."
)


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

        self._is_muted = False
        self._epoch = -1
        self._index = 0  # The finished steps of this epoch.
        self._ended_index = 0  # Those of the last epoch that has ended.
        self._common: dict[str, Any] = {}
        self._digests: list[first_step.Digest] = []
        self._norm: Any = None
        self._update: dict[str, Any] = {}
        self._marks: list[Mark] = []
        self._first_batches: batches.FirstSizeBatches | batches.OwnSamplerBatches | None = None
        self._until_epoch = stack.enter_context(ExitStack())
        self._until_fetch = stack.enter_context(ExitStack())
        self._until_step_end = stack.enter_context(ExitStack())
        self._last_step = 0
        self._migration: Migration | None = None  # until the loop has entered its epoch
        self._files: TrainerFiles
        self._data: TrainingData

    # Before the loop

    def prepare(self, requested: str | bool | None) -> str | bool | None:
        """Set the trainer up for this size, and return the checkpoint that it has to resume from."""
        trainer, saved = self._trainer, self._saved
        self._fit_to_size()
        if (last_step := self._options.overrides.advised_end) is not None:
            advised.follow_in_transformers(trainer, last_step, self._stack)
        file_states = saved and [mark["files"] for mark in saved.point.marks]
        is_past = saved is not None and saved.is_past
        if (released := self._released) is not None:
            from shoal.migrate.transformers import Migration

            self._migration = Migration(released, trainer, self._peers, self._stack)
            self._keep_released_order(self._migration.find_order())
            file_states, is_past = self._migration.describe_files(), released.is_past
        self._files = TrainerFiles(trainer, self._peers, file_states, is_past=is_past)
        self._stack.callback(self._files.close)
        self._wrap(trainer.callback_handler, "call_event", self._call_event)
        self._wrap(trainer.accelerator, "backward", self._backward)
        self._wrap(trainer, "get_batch_samples", self._fetch)
        self._wrap(trainer, "training_step", self._run_pass)
        self._wrap(trainer, "set_initial_training_values", self._measure_length)
        self._wrap(trainer, "_init_training_state", self._choose_position)
        self._wrap(trainer, "_get_grad_norm", self._keep_norm)
        self._wrap(trainer, "_save_checkpoint", self._record_save)
        self._wrap(trainer, "_finalize_training", self._finish)
        if self._options.policy is not None:
            self._wrap(trainer, "_run_epoch", self._run_shifted_epoch)
        if self._options.changes_rates:
            self._wrap(trainer, "_get_learning_rate", self._read_applied_rate)
        if self._options.sync is not None:
            self._wrap(trainer, "evaluate", self._rules.run_on_output)
            self._wrap(trainer, "predict", self._rules.run_on_output)
            self._wrap(trainer.callback_handler, "on_save", self._rules.run_on_output)
            self._stack.enter_context(patching(trainer.args, average_tokens_across_devices=False))
        if saved is not None and saved.point.place is not Place.BEGIN:
            self._check_sharding(saved.point.common["is_sharded"])
            if not self._is_sharded:
                self._wrap(trainer, "_load_from_checkpoint", self._load_as_at_first)
                self._wrap(trainer, "_load_optimizer_and_scheduler", self._load_optimizer)
            return str(saved.tree / FRAMEWORK)
        if self._migration is not None:
            return self._migration.prepare()
        return self._choose_own_checkpoint(requested)

    def _choose_own_checkpoint(self, requested: Any) -> Any:
        """The script's ``resume_from_checkpoint`` counts only at the training's first start."""
        plan = self._plan
        if self._saved is not None and (plan.checkpoint is None or os.path.isdir(plan.checkpoint)):
            return plan.checkpoint
        if requested is True:
            requested = get_last_checkpoint(self._trainer.args.output_dir) or True
        if requested and requested is not True and (Path(requested) / TRAINER_STATE_NAME).is_file():
            plan.state = (Path(requested) / TRAINER_STATE_NAME).read_text()
        plan.checkpoint = str(requested) if requested else None
        return requested

    def _load_as_at_first(self, load: Callable[..., None], directory: str, *args: Any) -> None:
        assert self._saved is not None
        is_runs = Path(directory).is_relative_to(self._saved.tree)
        if is_runs and self._plan.checkpoint and os.path.isdir(self._plan.checkpoint):
            load(self._plan.checkpoint, *args)
        if not is_runs or states.has_own_files(self._trainer):
            load(directory, *args)

    def _load_optimizer(self, load: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """transformers 5.6 maps the state to a rank's ``cpu:0``, which ``torch.load`` refuses."""
        with ExitStack() as stack:
            if self._trainer.args.device.type == "cpu":
                device = torch.device("cpu")
                stack.enter_context(patching(self._trainer.args, _setup_devices=device))
            load(*args, **kwargs)

    def _fit_to_size(self) -> None:
        trainer, plan, size = self._trainer, self._plan, self._peers.size
        reason = plans.explain_fixed_size(trainer, has_replicas=worker_env.is_sharded_run)
        self._accept_size(reason)
        if size == plan.size and not (
            self._options.changes_batch or self._progress.has_other_batches
        ):
            return
        vars(trainer.args).update(plan.arguments)  # The script may save them after its training.
        accumulation = self._progress.batches // size
        self._stack.enter_context(arguments.accumulating(trainer.args, accumulation))
        self._stack.enter_context(
            patching(trainer, _train_batch_size=trainer.args.train_batch_size)
        )
        if size != plan.size or not plan.size_reason:
            self._wrap(trainer, "get_train_dataloader", self._make_first_loader)
        if size != plan.size:
            arguments.save_first_size(plan.size)
            evaluation.keep_first_losses(plan.size)

    def _make_first_loader(self, make_loader: Callable[[], Any], *more: Any, **named: Any) -> Any:
        if more or named:  # as the batches that a tool's own resume skips
            self._refuse_size(batches.OWN_LOADER)
        args, plan, peers = self._trainer.args, self._plan, self._peers
        with ExitStack() as stack:
            if args.train_sampling_strategy == "group_by_length":  # It sorts one rank's step.
                first = plan.batches // plan.size
                stack.enter_context(patching(args, gradient_accumulation_steps=first))
            loader = make_loader()
        if (whole := batches.find_whole_sampler(loader, peers.size)) is not None:
            is_even = self._trainer.accelerator.even_batches
            self._first_batches = batches.FirstSizeBatches(
                whole, plan.size, self._progress.batches, peers.size, peers.rank, is_even=is_even
            )
        elif batches.has_own_sampler(loader) and peers.size != plan.size:
            self._first_batches = self._repeat_own_samplers(make_loader, loader)
            vars(loader)["sampler"] = self._first_batches  # A callback may call its `set_epoch`.
        if self._first_batches is not None:
            set_batch_sampler(loader, self._first_batches)
        return loader

    def _repeat_own_samplers(self, make_loader: Callable[[], Any], loader: Any) -> Any:
        plan, peers = self._plan, self._peers
        as_rank = functools.partial(states.as_rank, self._trainer, size=plan.size)
        parts = make_loader, as_rank, plan.size, self._progress.batches, peers.size, peers.rank
        try:
            if batches.OwnSamplerBatches(*parts).divide_as(loader, self._trainer):
                return batches.OwnSamplerBatches(*parts)
        except Exception as error:  # as from a collective
            self._refuse_size(f"{batches.OWN_LOADER} For another rank it raises {error!r}.")
        self._refuse_size(batches.OWN_LOADER)

    def _measure_length(self, measure: Callable[..., Any], args: Any, loader: Any) -> Any:
        """While the batch may change, the trainer plans its schedules for the reference steps."""
        epochs, epoch_steps, *others, epoch_batches, max_steps = measure(args, loader)
        total = epoch_batches * self._peers.size if has_length(loader) else None
        if self._first_batches is not None:
            total = self._first_batches.count_first_batches()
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
        if self._released is not None and self._migration is not None:
            position, step = self._released.position, self._migration.step
            if step < position.epoch * epoch_steps + position.batches // self._progress.batches:
                plan.least_epochs = position.epoch + 1 + math.ceil((max_steps - step) / epoch_steps)
        elif self._options.changes_batch and saved and saved.point.place is not Place.BEGIN:
            epoch, step = saved.point.common["position"][0], saved.point.step - self._run.steps
            return epoch + 1 + math.ceil((max_steps - step) / epoch_steps)
        return plan.least_epochs

    def _choose_position(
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
            self._refuse_size("The trainer's loader has another number of steps at another size.")
        plan.steps = epoch_steps, max_steps
        accumulation = self._trainer.args.gradient_accumulation_steps
        if self._migration is not None:
            create_state(max_steps, epoch_steps, epochs, None, *args)
            return self._choose_released_position(self._migration.step, epoch_steps)
        if saved is None or saved.point.place is Place.BEGIN:
            epoch, skipped = create_state(max_steps, epoch_steps, epochs, checkpoint, *args)
            step = self._count_own_steps()
            if step and self._options.growth and self._progress.length.epoch_batches:
                epoch, index = self._progress.convert_reference_steps(step)
                skipped = index * accumulation
            self._epoch, self._index = epoch - 1, skipped // accumulation
            self._set_last_step(step, epoch, self._index)
            return epoch, skipped
        if plan.state is not None:
            with file_events.unobserved():
                (saved.tree / TRAINER_STATE_NAME).write_text(plan.state)
        create_state(max_steps, epoch_steps, epochs, plan.state and str(saved.tree), *args)
        point = self._pending = saved.point
        epoch, index = point.common["position"]
        repeats = point.place in (Place.UPDATE, Place.END)
        can_shift = self._first_batches is not None
        index = self._progress.resume(index + repeats, can_shift=can_shift, least=repeats)
        step = point.step - self._run.steps
        self._set_last_step(step, epoch, index)
        self._index = index - repeats
        if point.place is Place.FINISH:
            is_complete = step >= point.common["last_step"]
            if saved.is_past or not (is_complete and self._last_step > step):
                return sys.maxsize, 0
            if self._progress.locate(index) == self._progress.length.epoch_batches:
                epoch, self._index = epoch + 1, 0
                self._progress.end_epoch()
        self._epoch = epoch - 1
        return epoch, self._index * accumulation

    def _choose_released_position(self, step: int, epoch_steps: int) -> tuple[int, int]:
        """Less than a step's batches are trained again."""
        assert self._released is not None
        position, args = self._released.position, self._trainer.args
        index = epoch_steps if position.is_whole else position.batches // self._progress.batches
        if not self._options.changes_batch and args.max_steps <= 0:
            self._plan.extra_steps = max(0, step - position.epoch * epoch_steps - index)
        self._set_last_step(step, position.epoch, index)
        if self._released.is_stopped or (step >= self._last_step and not position.is_whole):
            self._epoch, self._ended_index = position.epoch, index
            return sys.maxsize, 0
        self._epoch, self._index = position.epoch - 1, index
        return position.epoch, index * args.gradient_accumulation_steps

    def _set_last_step(self, step: int, epoch: int, index: int) -> None:
        last_step = self._rules.predict_last_step(Position(step, epoch, index)) or 0
        self._last_step = last_step + self._plan.extra_steps
        self._trainer.state.max_steps = self._last_step

    def _run_shifted_epoch(self, run: Callable[..., None], **arguments: Any) -> None:
        """Tell the loop how long this epoch is, with the batches that it counts as trained."""
        accumulation = self._trainer.args.gradient_accumulation_steps
        if self._first_batches is not None:
            arguments["steps_in_epoch"] = len(self._first_batches)
        elif self._progress.length.epoch_batches is None:
            arguments["steps_in_epoch"] += self._index * accumulation
        epoch_steps = math.ceil(arguments["steps_in_epoch"] / accumulation)
        run(**arguments | {"num_update_steps_per_epoch": epoch_steps})

    def _read_applied_rate(self, read: Callable[[], float]) -> float:
        return read() if self._rules.rates is None else self._rules.rates.scale(read())

    # The callbacks

    def _call_event(
        self, call: Callable[..., Any], event: str, args: Any, state: Any, control: Any, **more: Any
    ) -> Any:
        self._recovery.interrupts.check()
        if before := _BEFORE_HOOKS.get(event):
            before(self)
        if not self._is_muted:
            control = call(event, args, state, control, **more)
        if after := _AFTER_HOOKS.get(event):
            after(self)
        return control

    def _begin_training(self) -> None:
        trainer = self._trainer
        self._begin_rules(trainer.model, trainer.model_wrapped)
        self._objects = states.find_objects(trainer, is_sharded=self._is_sharded)
        optimized = [each for group in trainer.optimizer.param_groups for each in group["params"]]
        self._attributes = self._recovery.attributes = Attributes(self._objects, optimized)
        self._data = TrainingData(trainer, states.list_tool_packages(trainer))
        loader = trainer.callback_handler.train_dataloader
        if reason := batches.explain_own_shares(loader, self._peers.size):
            self._keep_size(reason)
        if self._migration is not None:
            self._migration.load()
            self._begin_released_files(self._files.begin, self._migration.rewind_files)
        elif self._pending is None:
            self._files.begin()
            marks = self._recovery.exchange({"files": self._files.state()})
            self._reach(Place.BEGIN, marks)
            self._recovery.save(is_on_all_disks=True)
        else:
            self._resume_training(self._pending)
        self._report_start(trainer.state.max_steps)

    def _begin_epoch(self) -> None:
        self._epoch += 1
        self._until_epoch.close()
        if self._pending is None:
            self._progress.end_epoch()
        if self._first_batches is not None:
            self._first_batches.shift = self._progress.shift
        if self._migration is not None:
            self._migration.enter_epoch()
            self._continue_released_rules()
            self._migration = None
        if (point := self._pending) is None:
            self._data.begin_epoch()
            return
        self._files.begin()
        skipped = self._index * self._trainer.args.gradient_accumulation_steps
        self._data.resume_epoch(self._find_readings(point), skipped)
        enter = self._until_fetch.enter_context
        enter(patching(self._trainer.args, ignore_data_skip=False))
        enter(patching(trainer_module, skip_first_batches=lambda loader, _batches: loader))

    def _end_epoch(self) -> None:
        self._ended_index, self._index = self._index, 0

    def _fetch(self, get: Callable[..., Any], iterator: Iterator[Any], *args: Any) -> Any:
        def fetch(source: Iterator[Any]) -> Any:
            result = get(source, *args)
            self._digests = list(map(first_step.digest_batch, result[0]))
            return result

        if self._pending is None:
            return self._data.fetch(fetch, iterator)
        self._until_fetch.close()
        return self._fetch_again(self._pending, fetch, iterator)

    def _begin_step(self) -> None:
        if (point := self._pending) is not None:
            if point.place in (Place.UPDATE, Place.END):
                return self._begin_repeated_step(point)
            self._arrive(point)
        self._common = {"position": (self._epoch, self._index)}
        self._start_step(
            lambda: self._reach(Place.START, self._exchange()), self._files.note_checkpoint
        )

    def _run_pass(self, run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._is_muted:
            return torch.zeros((), device=self._trainer.args.device)
        return self._run_watched(run, *args, **kwargs)

    def _backward(self, backward: Callable[..., Any], loss: Any, **kwargs: Any) -> Any:
        self._note_loss(loss)
        result = backward(loss, **kwargs)
        if self._trainer.accelerator.sync_gradients:
            self._rules.reduce_gradients()
        return result

    def _keep_norm(self, get_norm: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """The loop logs the norm from a variable of its own."""
        if not self._is_muted:
            self._norm = get_norm(*args, **kwargs)
        return self._norm

    def _await_update(self) -> None:
        if self._is_muted:
            return
        norm = None if self._norm is None else float(self._norm)
        losses = [float(loss) for loss in self._recovery.losses]  # This waits for the sums.
        self._update = {"norm": norm, "losses": losses}
        if self._rules.rounds is None:
            self._marks = self._exchange()
            self._begin_update(self._marks)
        else:
            self._begin_local_update()
        self._rules.scale_update(self._trainer.optimizer)

    def _note_update(self) -> None:
        trainer = self._trainer
        self._rules.unscale()
        self._is_first_step &= self._is_muted
        if (point := self._pending) is not None:
            self._until_update.close()
            return self._end_repeated_update(point)
        if self._is_sharded:
            return
        rates = states.read_rates(trainer, self._objects)
        is_skipped = trainer.accelerator.optimizer_step_was_skipped
        self._common = self._common | {"update": (rates, is_skipped)}
        # The marks lack the draws of an optimizer that rounds at random.
        if self._rules.rounds is None:
            generators = self._marks[self._peers.rank]["generators"]
            if read_global_generators(trainer.args.device) == generators:
                self._reach(Place.UPDATE, self._marks)
        self._until_update.close()

    def _pace_scheduler(self) -> None:
        """The loop is about to step its scheduler once, unless that waits for a metric."""
        trainer = self._trainer
        if self._is_muted or self._options.policy is None:
            return
        steps = self._progress.count_scheduler_steps(*self._find_position())
        if "metrics" in inspect.signature(trainer.lr_scheduler.step).parameters:
            return
        paced = _PacedScheduler(trainer.lr_scheduler, steps)
        if self._rules.rounds is not None and trainer.accelerator.optimizer_step_was_skipped:
            self._until_step_end.callback(paced.step)  # Only this rank's loss may have overflowed.
        elif steps != 1:
            self._until_step_end.enter_context(patching(trainer, lr_scheduler=paced))

    def _count_step(self) -> None:
        self._until_step_end.close()
        state = self._trainer.state
        # The loop counts the present batches, of which an epoch's last step may have more.
        if self._first_batches is not None:
            total = self._first_batches.count_first_batches()
            state.epoch = self._epoch + self._progress.locate(self._index + 1) / total
        if not self._is_muted:
            self._end_local_step(is_last=state.global_step >= state.max_steps)

    def _end_step(self) -> None:
        if (point := self._pending) is not None:
            self._arrive(point)
        elif self._rules.marks_step and not self._is_sharded:
            self._reach(Place.END, self._exchange())
        self._index += 1

    def _record_save(self, save: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with self._files.saving():
            self._rules.run_on_output(save, *args, **kwargs)

    def _end_save(self) -> None:
        self._files.after_save()

    def _finish(self, finalize: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """What follows may replace the weights, and the script's ending has no marks."""
        self._until_epoch.close()
        if self._pending is None:
            position = self._epoch, self._ended_index
            self._common = {"position": position}
            self._save_finish(
                lambda: self._reach(Place.FINISH, self._exchange()), self._files.note_checkpoint
            )
        else:
            self._files.begin()
        self._files.finish()
        if self._trainer.is_fsdp_enabled:
            from shoal.migrate.best_model import load_best_model

            load = functools.partial(load_best_model, self._trainer)
            self._wrap(self._trainer, "_load_best_model", load)
        return finalize(*args, **kwargs)

    # Marks

    def _count_own_steps(self) -> int:
        return self._trainer.state.global_step

    def _find_position(self) -> Position:
        return Position(self._count_own_steps(), self._epoch, self._index)

    def _list_optimizers(self) -> list[Any]:
        return [self._trainer.optimizer]

    def _exchange(self) -> list[Mark]:
        trainer = self._trainer
        return self._recovery.exchange(
            {
                "generators": read_global_generators(trainer.args.device),
                "attributes": self._attributes.scan(),
                "totals": states.read_totals(trainer),
                "files": self._files.state(),
                "batches": {"digests": self._digests},
                "update": self._update,
                **self._data.readings,
            }
        )

    def _reach(self, place: Place, marks: list[Mark]) -> None:
        common = self._common | {"plan": dict(vars(self._plan)), "is_sharded": self._is_sharded}
        common |= self._rules.describe() | {"last_step": self._last_step}
        if place is Place.UPDATE:
            point = Point(place, self._count_steps() + 1, marks, common)
            self._recovery.reach(point, list_gradients(self._trainer.model))
            return
        if not self._is_sharded:
            common["rates"] = states.read_rates(self._trainer, self._objects)
        else:
            common["is_optimizer_new"] = states.has_new_fsdp_optimizer(self._trainer)
        self._recovery.reach(Point(place, self._count_steps(), marks, common))

    # After a restart

    def _find_readings(self, point: Point) -> Mark:
        mark = self._find_mark(point)
        if point.place is not Place.FINISH and not self._is_resized(point):
            return mark
        if point.place is not Place.FINISH:
            # A sampler draws its order for the epoch's first batch, from the epoch's reading.
            skipped = self._index * self._trainer.args.gradient_accumulation_steps
            first_reading = {0: "fetch", 1: "ahead"}.get(skipped)
            return mark | {first_reading: {}} if first_reading else mark
        return {"epoch": mark.get("epoch", {}) if self._index else {}, "ahead": {}, "fetch": {}}

    def _resume_training(self, point: Point) -> None:
        trainer = self._trainer
        self._prepare_checks(point)
        if point.common.get("is_optimizer_new"):
            trainer.optimizer.state.clear()
        self._say_left(self._restore(point))
        if point.place is Place.FINISH:
            trainer.control.should_training_stop = False
        self._until_epoch.enter_context(patching(trainer.args, eval_on_start=False))

    def _restore(self, point: Point) -> dict[str, str]:
        """Give the script's objects the point's state, and return those that are left as they are."""
        assert self._saved is not None
        trainer, peers, mark = self._trainer, self._peers, self._find_mark(point)
        with file_events.unobserved():
            tensors = self._saved.load_tensors()
        left = self._attributes.restore(mark["attributes"], tensors)
        trainer.state.max_steps = self._last_step
        totals = [each["totals"] for each in point.marks]
        states.write_totals(trainer, totals, peers.rank, peers.size)
        if point.place is Place.UPDATE:
            states.write_rates(trainer, self._objects, point.common["update"][0])
            write_gradients(trainer.model, tensors)
        else:
            states.write_rates(trainer, self._objects, point.common.get("rates", b""))
        write_global_generators(mark["generators"], trainer.args.device)
        return left

    def _arrive(self, point: Point) -> None:
        """Restore the point once more at its own place, since the loop and an epoch's hooks have run."""
        state = self._trainer.state
        with patching(state, best_model_checkpoint=state.best_model_checkpoint):  # this machine's
            if point.place is not Place.FINISH:
                self._restore(point)
        self._load_replica(point)
        self._pending = None
        self._is_muted = False

    def _fetch_again(self, point: Point, fetch: Callable[..., Any], iterator: Iterator[Any]) -> Any:
        data, readings = self._data, self._find_readings(point)
        skipped = self._index * self._trainer.args.gradient_accumulation_steps
        data.go_past(iterator, readings, skipped)
        result = data.fetch(fetch, iterator)
        if point.place is Place.FINISH or self._progress.has_other_batches:
            return result
        differences = self._compare_batches(point)
        is_resized = len(point.marks) != self._peers.size
        has_own_samplers = isinstance(self._first_batches, batches.OwnSamplerBatches)
        if differences and has_own_samplers and len(point.marks) == self._plan.size:
            self._refuse_size(batches.OWN_LOADER)
        if is_resized and any(self._peers.gather(data.may_have_drawn())):
            if differences and self._peers.rank == 0:
                trainer_link.record("note", text=_OTHER_DRAWS)
            return result
        if differences and data.has_skipped_draws and not is_resized:
            data.read_again(readings, skipped, self._epoch)
            result = data.fetch(fetch, iterator)
            differences = self._compare_batches(point)
        self._report(differences)
        return result

    def _compare_batches(self, point: Point) -> list[str]:
        old = [mark["batches"]["digests"] for mark in point.marks]
        return first_step.compare_batches(old, self._peers.gather(self._digests))

    def _begin_repeated_step(self, point: Point) -> None:
        trainer = self._trainer
        self._is_muted = True
        # The step's own hooks may have set these, and the loop would end after its first batch.
        trainer.control.should_training_stop = trainer.control.should_epoch_stop = False
        self._common = point.common
        self._update = self._find_mark(point)["update"]
        self._norm = self._update["norm"]
        trainer.optimizer._is_overflow = point.common["update"][1]
        enter = self._until_update.enter_context
        enter(patching(trainer.args, max_grad_norm=0))
        enter(patching(trainer.optimizer, step=lambda: None))

    def _end_repeated_update(self, point: Point) -> None:
        scheduled = getattr(self._trainer.lr_scheduler, "optimizer", self._trainer.optimizer)
        scheduled._opt_called = True  # or the scheduler warns that it steps first
        if point.place is Place.UPDATE:
            self._arrive(point)
        else:  # The loop logs the rate from a variable of its own.
            states.write_rates(self._trainer, self._objects, point.common["update"][0])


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
