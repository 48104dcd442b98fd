"""One call of ``Trainer.fit``, with shoal's places around its batches.

A restarted training begins as the first did, with the script's weights, so that its start hooks and its sanity
check make the same objects. It then enters the interrupted epoch without its hooks, and gets the marks.

Lightning's loop only looks at its counters, so it can go on before or after any batch. For a point just after
an update, it repeats the step's last batch without the pass and the update, and runs what follows by itself.
"""

from __future__ import annotations

import functools
import importlib
import math
import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch import Tensor
from torch.utils._pytree import tree_leaves

from shoal._support import file_events, private_names
from shoal._support.warning_log import ignoring_warnings
from shoal._support.worker_env import worker_env
from shoal.errors import UsageError
from shoal.frameworks.attributes import patching
from shoal.trainers import pickles
from shoal.trainers.advised import follow_in_lightning
from shoal.trainers.attributes import Attributes
from shoal.trainers.generators import read_global_generators
from shoal.trainers.lightning import devices
from shoal.trainers.lightning import plan as plans
from shoal.trainers.lightning import state as states
from shoal.trainers.lightning.data import TrainingData
from shoal.trainers.lightning.files import TrainerFiles
from shoal.trainers.lightning.means import (
    LoggedResults,
    explain_rank_scores,
    keeping_totals,
    list_gathered_scores,
)
from shoal.trainers.lightning.resizing import FirstSizeSteps, shift_counters
from shoal.trainers.logs import locate_records
from shoal.trainers.marks import Mark
from shoal.trainers.objects import MODEL, ScriptObjects
from shoal.trainers.options import read_options
from shoal.trainers.progress import Position
from shoal.trainers.recovery import FRAMEWORK, Place, Point, Saved, ScriptRun
from shoal.trainers.tensors import list_gradients, write_gradients
from shoal.trainers.training import RestartedTraining, open_training, wrap

if TYPE_CHECKING:
    from shoal.migrate.lightning import Migration

# All ranks get what `training_step` has returned, in case its hooks have to run again.
_MAX_OUTPUT_BYTES = 1 << 20
_WATCH_EVERY_STEPS = 100
_SIZE_SETTINGS = ("accumulate_grad_batches", "val_check_batch")
_OWN_DIRECTORIES = "(Experiment logs|Checkpoint) directory .* exists and is not empty"
_RATES = "learning rates"
_OTHER_ACCUMULATION = "A callback changes the accumulation."
_CHANGES_PER_BATCH = (
    "The script changes weights or rates in every batch, and not only in an update."
)
_OTHER_SCHEDULE = "The script computes its schedule from the world size."


@contextmanager
def restarting(trainer: Any, module: Any, package: Any) -> Iterator[None]:
    """Enclose ``fit``. If the ranks change, the process exits instead of returning."""
    for names in private_names.RESTARTED_LIGHTNING[package.__name__]:
        names.check()
    strategies = package.strategies
    is_plain = isinstance(
        trainer.strategy, strategies.DDPStrategy | strategies.SingleDeviceStrategy
    )
    is_plain |= worker_env.replica_size > 1  # That has chosen the strategy.
    if not is_plain or isinstance(trainer.strategy, strategies.DeepSpeedStrategy):
        raise UsageError(
            f"shoal does not support {type(trainer.strategy).__name__} under --adapt. Use DDP with "
            "--replica-size, or omit --adapt and say with --resume-args how the script resumes."
        )

    if getattr(trainer.strategy, "_start_method", "popen") != "popen":
        raise UsageError('shoal starts the workers itself. Give the Trainer strategy="ddp".')

    def begin(stack: ExitStack, create_process_group: Callable[[], None]) -> None:
        create_process_group()
        run, saved = open_training(stack, trainer.strategy.root_device)
        stack.enter_context(Training(trainer, package, run, saved, stack).surviving())

    # Inside Lightning's own handler of errors, which would save and tear down for a lost rank too.
    def run_with_restarts(run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as stack:
            wrap(stack, trainer.strategy, "setup_environment", functools.partial(begin, stack))
            return run(*args, **kwargs)

    with ExitStack() as outer:
        may_grow = read_options(trainer).policy is not None
        outer.enter_context(devices.training_on_workers(trainer, module, may_grow=may_grow))
        wrap(outer, trainer, "_run", run_with_restarts)
        yield


def _import_sharding() -> Any:
    """FSDP takes long to import, and most runs do not need it."""
    return importlib.import_module("shoal.trainers.lightning.sharding")


class Training(RestartedTraining[plans.Plan]):
    def __init__(
        self, trainer: Any, package: Any, run: ScriptRun, saved: Saved | None, stack: ExitStack
    ) -> None:
        self._trainer = trainer
        self._package = package
        self._loop = trainer.fit_loop.epoch_loop
        self._device = trainer.strategy.root_device
        self._earlier_steps: int = trainer.global_step  # of this trainer's earlier `fit` calls
        size = run.peers.size
        stored = saved and saved.point.common["plan"]
        plan = plans.make_plan(trainer, worker_env.first_size or size, size, stored)
        options = read_options(trainer)
        self._has_replicas = worker_env.replica_size > 1
        super().__init__(
            run, saved, stack, options, plan, self._write_state, is_sharded=self._has_replicas
        )
        if options.overrides.max_steps is not None:
            self._loop.max_steps = self._earlier_steps + options.overrides.max_steps
            trainer.fit_loop.max_epochs = -1

        self._is_between_steps = True
        self._is_repeating = False
        self._migration: Migration | None = None  # until the loop has come to its batch
        self._updates = 0  # Those of this batch. Manual optimization and L-BFGS can have several.
        self._outputs: Any = None
        self._marks: list[Mark] = []
        self._until_batch = stack.enter_context(ExitStack())
        self._files: TrainerFiles
        self._data: TrainingData | None = None
        self._objects: ScriptObjects
        self._results: LoggedResults
        self._gathered: list[str] = saved.point.common["gathered"] if saved else []
        self._first_steps: FirstSizeSteps | None = None
        self._resumed_index = saved.point.common["epoch_steps"] if saved else 0
        if size != plan.size or options.policy is not None:
            parts = trainer, plan, self._progress, run.peers, stack
            self._first_steps = FirstSizeSteps(*parts, self._see_loader)
        # Lightning's own handler of SIGTERM makes a collective, and then raises.
        stack.enter_context(
            patching(trainer._signal_connector, register_signal_handlers=lambda: None)
        )
        self._wrap(trainer._data_connector, "prepare_data", self._choose_files)
        self._wrap(trainer._checkpoint_connector, "resume_start", self._load_own_checkpoint)
        self._wrap(trainer, "_run_stage", self._run_loop)

    def _count_own_steps(self) -> int:
        return self._trainer.global_step - self._earlier_steps

    def _find_position(self) -> Position:
        steps = self._loop.batch_progress.current.completed // self._trainer.accumulate_grad_batches
        return Position(self._trainer.global_step, self._trainer.current_epoch, steps)

    def _list_optimizers(self) -> list[Any]:
        return self._trainer.optimizers

    def _write_state(self, directory: Path) -> None:
        if self._has_replicas:
            _import_sharding().write_shards(self._trainer, directory)
        else:
            states.write_optimizers(self._trainer, self._objects, directory)

    # Before the loop

    def _choose_files(self, prepare_data: Callable[[], None]) -> None:
        """The module has added its callbacks by now."""
        saved = self._saved
        file_states = saved and [mark["files"] for mark in saved.point.marks]
        is_past = saved is not None and saved.is_past
        if (released := self._released) is not None:
            from shoal.migrate.lightning import Migration

            parts = self._trainer, self._package, self._peers, self._stack
            self._migration = migration = Migration(released, *parts)
            self._plan.started_ns = migration.stored_ns or self._plan.started_ns
            file_states, is_past = migration.describe_files(), released.is_past
        self._files = TrainerFiles(
            self._trainer, self._package, self._peers, file_states, is_past=is_past
        )
        self._stack.callback(self._files.close)
        if self._files.is_repeated:
            self._stack.enter_context(ignoring_warnings(_OWN_DIRECTORIES))
        prepare_data()

    def _load_own_checkpoint(
        self, load: Callable[..., None], path: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        """The script's ``ckpt_path`` counts only at the first start. Training may overwrite its file."""
        connector, plan = self._trainer._checkpoint_connector, self._plan
        vars(connector)["resume_start"] = load  # A tuner goes on to load its own.
        kept = locate_records(worker_env.require_run_dir()) / f"start-{self._run.trainings}.ckpt"
        if self._saved is None and self._migration is None:
            plan.checkpoint = path and str(path)
            with file_events.unobserved(), suppress(OSError):
                if path:
                    kept.parent.mkdir(parents=True, exist_ok=True)
                    os.link(os.path.realpath(path), kept)
        is_kept = plan.checkpoint and self._saved is not None and kept.exists()
        load(kept if is_kept else plan.checkpoint, *args, **kwargs)
        connector._ckpt_path = plan.checkpoint

    def _see_loader(self, loader: Any) -> None:
        if self._options.held_batch is not None:
            plans.hold_batch(self._plan, self._options, loader, self._trainer)

    def _convert_position(self, can_shift: bool) -> None:
        if self._saved is not None and self._saved.point.place is not Place.BEGIN:
            self._resumed_index = self._progress.resume(self._resumed_index, can_shift=can_shift)

    def _run_loop(self, run_stage: Callable[[], Any]) -> Any:
        """A tuner runs the loop before this, as a part of the set-up."""
        trainer, fit_loop = self._trainer, self._trainer.fit_loop
        if states.has_sharded_optimizer(trainer):
            self._is_sharded = self._recovery.is_sharded = True
        if self._first_steps is not None:
            self._first_steps.begin_loop(self._convert_position)
        self._files.watch_saves(self._stack)
        self._wrap(fit_loop, "setup_data", self._set_up_data)
        self._wrap(fit_loop, "on_run_start", self._begin_training)
        self._wrap(fit_loop, "on_advance_start", self._begin_epoch)
        self._wrap(self._loop, "run", self._run_epoch)
        self._wrap(self._loop, "advance", self._advance)
        self._wrap(self._loop.automatic_optimization, "_training_step", self._keep_outputs)
        self._wrap(trainer.precision_plugin, "convert_input", self._note_batch)
        self._wrap(trainer.strategy, "training_step", self._run_watched)
        self._wrap(trainer.strategy, "backward", self._backward)
        self._wrap(trainer.precision_plugin, "_after_closure", self._await_update)
        self._wrap(trainer.strategy, "optimizer_step", self._update)
        self._wrap(self._loop.val_loop, "on_run_end", self._end_validation)
        self._wrap(fit_loop, "on_run_end", self._finish)
        if self._options.changes_batch:
            self._wrap(self._loop, "update_lr_schedulers", self._step_schedulers)
        for callback in trainer.callbacks if self._options.changes_rates else ():
            if isinstance(callback, self._package.callbacks.LearningRateMonitor):
                self._wrap(callback, "on_train_batch_start", self._log_rates)
                self._wrap(callback, "on_train_epoch_start", self._log_rates)
        if self._options.sync is not None:
            self._wrap(self._loop.val_loop, "run", self._rules.run_on_output)
            self._wrap(trainer, "save_checkpoint", self._rules.run_on_output)
            self._wrap(self._loop, "_broadcast_sigterm_tensor", lambda _: None)  # in every batch
            # With manual optimization, it would prepare DDP's sums in spite of `no_sync`.
            self._wrap(trainer.strategy, "pre_backward", lambda *_: None)
        return run_stage()

    def _set_up_data(self, setup_data: Callable[[], None]) -> None:
        return setup_data() if self._data is None else self._data.set_up(setup_data)

    def _begin_training(self, start: Callable[[], None]) -> None:
        start()
        trainer, saved = self._trainer, self._saved
        self._check_size()
        if self._first_steps is None:
            batches = trainer.fit_loop.max_batches * self._peers.size
            total = None if math.isinf(batches) else batches
            self._progress.length = plans.measure_length(trainer, total, self._plan.batches)
        if (end_step := self._options.overrides.end_step) is not None:
            self._loop.max_steps = self._earlier_steps + end_step
        if (last_step := self._options.overrides.advised_end) is not None:
            follow_in_lightning(trainer, self._earlier_steps + last_step, self._stack)
        self._begin_rules(trainer.lightning_module, trainer.strategy.model)
        self._objects = states.find_objects(trainer, self._package)
        self._attributes = Attributes(self._objects, states.list_optimized(trainer))
        self._recovery.attributes = self._attributes
        self._results = LoggedResults(trainer, self._package, self._objects)
        self._data = TrainingData(trainer, states.list_tool_packages(trainer))
        if self._migration is not None:
            self._keep_released_order(self._migration.find_order())
            self._migration.load()
            self._files.localize_savers(0)
            self._begin_released_files(self._files.begin, self._migration.rewind_files)
        elif saved is None or saved.point.place is Place.BEGIN:
            self._files.begin()
            self._reach(Place.BEGIN, self._recovery.exchange({"files": self._files.state()}))
            self._recovery.save(is_on_all_disks=True)
        elif saved.point.place is Place.FINISH:
            # The loop ends, unless the user has asked for more.
            self._load(saved.point)
            self._data.reload(self._find_mark(saved.point))
            self._files.begin()
            self._arrive(saved.point)
            trainer.should_stop &= self._files.has_same_command()
        else:
            self._pending = saved.point
            return
        self._report_steps()

    def _report_steps(self) -> None:
        last = self._rules.predict_last_step(self._find_position())
        self._report_start(last - self._earlier_steps if last else 0)

    def _check_size(self) -> None:
        trainer, plan = self._trainer, self._plan
        reason = plans.explain_fixed_size(trainer) or explain_rank_scores(trainer, self._gathered)
        if self._is_sharded and not self._has_replicas:
            reason = "The optimizer divides its state among the ranks."
        schedule = plans.sample_schedule(trainer)
        if plan.schedule is None:
            plan.schedule = schedule
            plan.local_batch = plans.read_batch_size(trainer.fit_loop._combined_loader.flattened[0])
        elif plan.schedule != schedule:
            self._refuse_size(_OTHER_SCHEDULE)
        self._accept_size(reason)

    # The loop

    def _begin_epoch(self, begin: Callable[[], None]) -> None:
        if self._pending is not None:
            return self._enter_epoch_again(self._pending, begin)
        self._progress.end_epoch()
        self._rules.plan_rates(self._find_position()._replace(index=0))
        begin()

    def _run_epoch(self, run: Callable[..., None], *args: Any) -> None:
        assert self._data is not None
        if self._pending is not None:
            self._data.resume_epoch(self._find_mark(self._pending))
        if self._migration is not None:
            self._migration.begin_epoch()
        self._data.begin_epoch()
        run(*args)

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        """Run one batch. No hook comes before Lightning reads it, or after its row in the logs."""
        assert self._data is not None
        self._recovery.interrupts.check()
        if self._migration is not None and self._go_to_released_batch(self._migration):
            return
        point = self._pending
        if point is not None:
            self._go_to_batch(point)
            if point.place is Place.END:
                return
        if self._is_between_steps and not self._is_repeating:
            self._begin_step()
        self._updates, steps = 0, self._trainer.global_step
        self._data.begin_batch()
        with self._watching_accumulation():
            advance(fetcher)
        if self._trainer.global_step != steps:
            self._is_between_steps = True
            has_only_ended_a_step = point is not None and point.place is Place.UPDATE
            self._is_first_step &= has_only_ended_a_step
            self._end_local_step(is_last=self._has_taken_last_step())
            if self._rules.marks_step and not self._is_sharded:
                self._reach(Place.END, self._exchange())

    def _has_taken_last_step(self) -> bool:
        trainer = self._trainer
        ends_epochs = trainer.is_last_batch and trainer.current_epoch + 1 == trainer.max_epochs
        return ends_epochs or 0 <= trainer.max_steps <= trainer.global_step

    def _step_schedulers(
        self, step: Callable[..., None], interval: str, update_plateau_schedulers: bool
    ) -> None:
        count = 1
        is_paced = interval == "step" and not update_plateau_schedulers
        if is_paced and not self._trainer.fit_loop._should_accumulate():
            steps, epoch, index = self._find_position()  # It has counted this update.
            count = self._progress.count_scheduler_steps(steps - 1, epoch, index)
        for _ in range(count):
            step(interval, update_plateau_schedulers)

    def _log_rates(self, log: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        assert self._rules.rates is not None
        with self._rules.rates.showing(self._trainer.optimizers):
            log(*args, **kwargs)

    @contextmanager
    def _watching_accumulation(self) -> Iterator[None]:
        """What a batch changes without an update, another accumulation would change more or less often."""
        trainer, is_resized = self._trainer, self._peers.size != self._plan.size
        number = self._loop.batch_progress.current.ready + 1
        accumulates = number % trainer.accumulate_grad_batches != 0
        is_watched = self._is_first_step or trainer.global_step % _WATCH_EVERY_STEPS == 0
        if self._plan.size_reason or not (accumulates and is_watched):
            yield
            return
        steps, before = trainer.global_step, plans.sample_trained(trainer, self._objects)
        yield
        if steps == trainer.global_step and before != plans.sample_trained(trainer, self._objects):
            if is_resized and self._is_first_step:  # The checkpoint is from before this step.
                self._refuse_size(_CHANGES_PER_BATCH)
            self._keep_size(_CHANGES_PER_BATCH)

    def _begin_step(self) -> None:
        trainer, plan = self._trainer, self._plan
        if trainer.accumulate_grad_batches * self._peers.size != self._progress.batches:
            if self._peers.size != plan.size:
                self._recovery.save(is_on_all_disks=True)
                self._refuse_size(_OTHER_ACCUMULATION)
            self._keep_size(_OTHER_ACCUMULATION)
        if reason := not plan.size_reason and explain_rank_scores(trainer, self._gathered):
            self._keep_size(reason)
        self._is_between_steps = False
        self._start_step(self._reach_start, self._files.note_checkpoint)

    def _reach_start(self) -> None:
        marks = self._exchange()
        self._warn_of_other_rates(marks)
        self._reach(Place.START, marks)

    def _warn_of_other_rates(self, marks: list[Mark]) -> None:
        rates = list(dict.fromkeys(mark["schedule"]["rates"] for mark in marks))
        if len(rates) > 1 and _RATES not in self._plan.said:
            self._plan.said += (_RATES,)
            self._warn(
                f"The ranks have different learning rates, {rates[0]} and {rates[1]}, so their "
                "weights drift apart, as under torchrun. A restart gives all of them one rank's "
                "weights and rates. If a scheduler monitors a metric, log that with sync_dist=True."
            )

    def _note_batch(self, convert: Callable[[Any], Any], batch: Any) -> Any:
        if self._trainer.training and self._data is not None:
            self._data.note_batch(batch)
        return convert(batch)

    def _keep_outputs(self, run: Callable[..., Any], *args: Any) -> Any:
        if not self._is_repeating:
            self._outputs = run(*args)
        return self._outputs

    def _backward(
        self, backward: Callable[..., Any], loss: Tensor, *args: Any, **kwargs: Any
    ) -> Any:
        self._note_loss(loss)
        result = backward(loss, *args, **kwargs)
        if not self._trainer.fit_loop._should_accumulate():
            self._rules.reduce_gradients()
        return result

    def _await_update(
        self, run_hooks_and_clip: Callable[..., None], model: Any, optimizer: Any
    ) -> None:
        run_hooks_and_clip(model, optimizer)
        self._updates += 1
        if self._rules.rounds is not None:
            self._outputs = None
            self._begin_local_update()
        elif self._updates == 1:
            # This waits for the sums.
            losses = [float(loss.sum()) for loss in self._recovery.losses]
            self._marks = self._exchange({"losses": losses, "outputs": self._dump_outputs()})
            self._begin_update(self._marks)
        self._rules.scale_update(optimizer)

    def _dump_outputs(self) -> bytes:
        """Return nothing if the step could not go on from them."""
        outputs, self._outputs = self._outputs, None
        if outputs is not None:
            values = outputs.loss, outputs.extra
            tensors = (leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor))
            if sum(tensor.nbytes for tensor in tensors) <= _MAX_OUTPUT_BYTES:
                with suppress(pickles.Unstorable):
                    return pickles.dump(values, "", self._objects, ()).data
        return b""

    def _update(
        self, step: Callable[..., Any], optimizer: Any, closure: Any, *args: Any, **kwargs: Any
    ) -> Any:
        if self._is_repeating:
            return self._end_repeated_batch(closure)
        result = step(optimizer, closure, *args, **kwargs)
        self._rules.unscale()
        marks = self._marks
        can_go_on = self._updates == 1 and all(mark["update"]["outputs"] for mark in marks)
        if can_go_on and not self._is_sharded and self._rules.rounds is None:
            # The marks lack the draws of an optimizer that rounds at random.
            generators = read_global_generators(self._device)
            if generators.items() <= marks[self._peers.rank]["present"].items():
                self._reach(Place.UPDATE, marks)
        self._until_update.close()
        return result

    def _end_validation(self, end: Callable[[], Any]) -> Any:
        outputs = end()
        if self._peers.size > 1:
            self._gathered = list_gathered_scores(self._trainer, self._peers)
        return outputs

    def _finish(self, end: Callable[[], None]) -> None:
        """What follows may replace the weights, and the script's ending has no marks."""
        self._save_finish(
            lambda: self._reach(Place.FINISH, self._exchange()), self._files.note_checkpoint
        )
        end()
        self._files.finish(self._plan.started_ns)

    # Marks

    def _exchange(self, update: dict[str, Any] | None = None) -> list[Mark]:
        assert self._data is not None
        # DDP sends rank 0's buffers in a forward pass, unless the last one was without gradients.
        sends_buffers = getattr(self._trainer.strategy.model, "require_forward_param_sync", None)
        return self._recovery.exchange(
            {
                "attributes": self._attributes.scan(),
                "results": self._results.read(),
                "schedule": states.read_schedule(self._trainer, self._objects),
                "ddp": {"sends_buffers": sends_buffers},
                "files": self._files.state(),
                "update": update or {},
                **self._data.mark(),
            }
        )

    def _reach(self, place: Place, marks: list[Mark]) -> None:
        trainer = self._trainer
        common = {
            "plan": dict(vars(self._plan)),
            "settings": states.read_settings(trainer, self._package, self._objects),
            "gathered": self._gathered,
            "is_sharded": self._is_sharded,
            **self._rules.describe(),
            "epoch_steps": math.ceil((self._loop.batch_idx + 1) / trainer.accumulate_grad_batches),
        }
        point = Point(place, self._count_steps() + (place is Place.UPDATE), marks, common)
        module, gradients = trainer.lightning_module, None
        if place is Place.UPDATE:
            gradients = list_gradients(module)
        elif not module.automatic_optimization:  # It may add to them. Most often it drops them.
            gradients = weakref.WeakValueDictionary(list_gradients(module))
        self._recovery.reach(point, gradients)

    # After a restart

    def _load(self, point: Point) -> dict[str, str]:
        """Restore the point, with the optimizers. Return the objects that are left as they are."""
        assert self._saved is not None
        self._check_sharding(point.common["is_sharded"])
        self._prepare_checks(point)
        left = self._restore(point, has_settings=False) | self._find_mark(point)["left"]
        self._say_left(left)
        directory, counts = self._saved.tree / FRAMEWORK, point.common["settings"]["groups"]
        if self._has_replicas:
            _import_sharding().load_shards(self._trainer, directory)
        else:
            states.load_optimizers(self._trainer, self._objects, directory, counts)
        return left

    def _enter_epoch_again(self, point: Point, begin: Callable[[], None]) -> None:
        """Run the epoch's hooks only for progress bars, and for the objects that have not got their state."""
        assert self._data is not None
        trainer, module = self._trainer, self._trainer.lightning_module
        left = self._load(point)
        self._data.reload(self._find_mark(point))
        named = states.name_callbacks(trainer, self._package)
        if self._find_mark(point)["left"]:  # Any of their hooks may have changed the data.
            left |= dict.fromkeys([MODEL, *named], "")
        restored = [callback for name, callback in named.items() if name not in left]
        with ExitStack() as muted:
            others = [each for each in trainer.callbacks if not any(each is r for r in restored)]
            muted.enter_context(patching(trainer, callbacks=others))
            if MODEL not in left:
                muted.enter_context(patching(module, on_train_epoch_start=lambda: None))
            begin()
        self._files.begin()
        # The point may have its last step, whose validation and hooks are still to come.
        self._until_batch.enter_context(patching(trainer, should_stop=False))
        self._until_batch.enter_context(patching(self._loop, max_steps=-1))

    def _go_to_batch(self, point: Point) -> None:
        assert self._data is not None
        self._until_batch.close()
        data, mark = self._data, self._find_mark(point)
        is_resized = self._is_resized(point)
        count = self._count_batches() if is_resized else mark["position"]["count"]
        if point.place is Place.UPDATE:
            self._restore(point)
        if count:
            data.go_before_latest(mark, count, is_resized=is_resized)
        if point.place is Place.UPDATE:
            return self._begin_repeated_batch(point)
        if count:
            data.read_latest()
        self._arrive(point)

    def _go_to_released_batch(self, migration: Migration) -> bool:
        """Return whether the loop has to go on with what follows a batch."""
        assert self._data is not None
        self._migration = None
        if count := migration.count_batches():
            self._data.go_before_latest({}, count, is_resized=True)
            self._data.read_latest()
        is_validation_pending = migration.enter_epoch()
        self._files.localize_savers(0)
        self._continue_released_rules()
        self._report_steps()
        if count >= self._trainer.fit_loop.max_batches and not is_validation_pending:
            raise StopIteration
        return is_validation_pending

    def _count_batches(self) -> int:
        """Return those that a present rank has had in the checkpoint's epoch."""
        batches = self._resumed_index * self._trainer.accumulate_grad_batches
        return min(batches, self._trainer.fit_loop.max_batches)

    def _begin_repeated_batch(self, point: Point) -> None:
        trainer, automatic = self._trainer, self._loop.automatic_optimization
        self._is_repeating = True
        loss, extra = pickles.load(self._find_mark(point)["update"]["outputs"], self._objects, {})
        self._outputs = automatic.output_result_cls(loss, extra)
        progress = self._loop.batch_progress
        for tracker in (progress.total, progress.current):
            tracker.ready = tracker.started = tracker.completed
        enter = self._until_batch.enter_context
        enter(patching(trainer, callbacks=[]))
        enter(patching(trainer.lightning_module, on_train_batch_start=lambda *_: None))
        enter(patching(automatic, _skip_backward=True))

    def _end_repeated_batch(self, closure: Callable[[], Any]) -> Any:
        assert self._pending is not None
        loss = closure()
        self._until_batch.close()
        for optimizer in self._trainer.optimizers:
            optimizer._opt_called = True  # or the scheduler warns that it steps first
        self._arrive(self._pending)
        self._is_repeating, self._outputs = False, None
        return loss

    def _arrive(self, point: Point) -> None:
        """Restore the point once more at its own place, since the loop has begun an epoch."""
        assert self._data is not None
        mark = self._find_mark(point)
        if point.place is not Place.FINISH and not self._is_resized(point):
            ranks = enumerate(self._peers.gather(self._data.has_other_batch(mark)))
            self._report(
                [f"rank {rank} has had another batch before it" for rank, has in ranks if has]
            )
        with keeping_totals(self._objects, self._attributes, point.marks, self._peers):
            self._restore(point)
        self._load_replica(point)
        self._data.arrive(mark)
        self._pending = None
        self._report_steps()

    def _restore(self, point: Point, *, has_settings: bool = True) -> dict[str, str]:
        assert self._saved is not None
        trainer, peers, mark = self._trainer, self._peers, self._find_mark(point)
        with file_events.unobserved():
            tensors = self._saved.load_tensors()
        if self._is_resized(point):
            left = self._restore_at_other_size(point, tensors)
        else:
            left = self._attributes.restore(mark["attributes"], tensors)
        self._files.localize_savers(min(peers.rank, len(point.marks) - 1))
        self._results.write([each["results"] for each in point.marks], peers.rank, peers.size)
        if has_settings:
            states.write_settings(trainer, self._package, self._objects, point.common["settings"])
            states.write_schedule(trainer, self._objects, mark["schedule"])
        write_gradients(trainer.lightning_module, tensors)
        if (sends_buffers := mark["ddp"]["sends_buffers"]) is not None:
            trainer.strategy.model.require_forward_param_sync = sends_buffers
        return left

    def _restore_at_other_size(self, point: Point, tensors: dict[str, Tensor]) -> dict[str, str]:
        trainer, fit_loop = self._trainer, self._trainer.fit_loop
        own = {name: getattr(trainer, name) for name in _SIZE_SETTINGS}
        with patching(trainer, **own), patching(fit_loop, max_batches=fit_loop.max_batches):
            left = self._attributes.restore(self._find_mark(point)["attributes"], tensors)
        progress, count = self._loop.batch_progress, self._count_batches()
        epochs = trainer.current_epoch - (point.place is Place.FINISH)
        vars(progress.current).update(shift_counters(progress.current, count))
        steps = self._first_steps
        length = fit_loop.max_batches if steps is None else steps.count_epoch_batches()
        total = epochs * length + count if epochs else count
        vars(progress.total).update(shift_counters(progress.total, total))
        return left
