"""One call of ``Trainer.fit``, with shoal's places around its batches.

A restarted training begins as the first did, with the script's weights, so that its start hooks and its sanity
check make the same objects. It then enters the interrupted epoch without its hooks, and gets the marks.

Lightning's loop only looks at its counters, so it can go on before or after any batch. For a point just after
an update, it repeats the step's last batch without the pass and the update, and runs what follows by itself.
"""

from __future__ import annotations

import functools
import math
import os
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
from shoal.trainers.lightning.marks import MarkedParts, StepMarks
from shoal.trainers.lightning.means import (
    LoggedResults,
)
from shoal.trainers.lightning.resizing import FirstSizeSteps
from shoal.trainers.lightning.resume import Resume
from shoal.trainers.lightning.sizes import SizeChecks
from shoal.trainers.logs import locate_records
from shoal.trainers.marks import Mark
from shoal.trainers.objects import ScriptObjects
from shoal.trainers.options import read_options
from shoal.trainers.progress import Position
from shoal.trainers.recovery import Place, Saved, ScriptRun
from shoal.trainers.training import RestartedTraining, open_training, wrap

if TYPE_CHECKING:
    from shoal.trainers.lightning.converted import StateLoader

# All ranks get what `training_step` has returned, in case its hooks have to run again.
_MAX_OUTPUT_BYTES = 1 << 20
_OWN_DIRECTORIES = "(Experiment logs|Checkpoint) directory .* exists and is not empty"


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
        # That of a converted state, until the loop is at its batch.
        self._loader: StateLoader | None = None
        self._updates = 0  # Those of this batch. Manual optimization and L-BFGS can have several.
        self._outputs: Any = None
        self._marks_before_update: list[Mark] = []
        self._sizes = SizeChecks(trainer, self)
        self._files: TrainerFiles
        # These exist once the training has begun.
        self._data: TrainingData | None = None
        self._objects: ScriptObjects
        self._marks: StepMarks
        self._resume: Resume
        self._first_steps: FirstSizeSteps | None = None
        self._resumed_index = saved.point.common["epoch_steps"] if saved else 0
        if size != plan.size or options.policy is not None:
            parts = trainer, plan, self.progress, run.peers, stack
            self._first_steps = FirstSizeSteps(*parts, self._see_loader)
        # Lightning's own handler of SIGTERM makes a collective, and then raises.
        stack.enter_context(
            patching(trainer._signal_connector, register_signal_handlers=lambda: None)
        )
        self.wrap(trainer._data_connector, "prepare_data", self._choose_files)
        self.wrap(trainer._checkpoint_connector, "resume_start", self._load_own_checkpoint)
        self.wrap(trainer, "_run_stage", self._run_loop)

    def count_own_steps(self) -> int:
        return self._trainer.global_step - self._earlier_steps

    def find_position(self) -> Position:
        steps = self._loop.batch_progress.current.completed // self._trainer.accumulate_grad_batches
        return Position(self._trainer.global_step, self._trainer.current_epoch, steps)

    def _list_optimizers(self) -> list[Any]:
        return self._trainer.optimizers

    def _write_state(self, directory: Path) -> None:
        if self._has_replicas:
            from shoal.trainers.lightning.sharding import write_shards  # FSDP takes long to import.

            write_shards(self._trainer, directory)
        else:
            states.write_optimizers(self._trainer, self._objects, directory)

    # Before the loop

    def _choose_files(self, prepare_data: Callable[[], None]) -> None:
        """The module has added its callbacks by now."""
        saved = self.saved
        file_states = saved and [mark["files"] for mark in saved.point.marks]
        is_past = saved is not None and saved.is_past
        if (converted := self.converted) is not None:
            from shoal.trainers.lightning.converted import StateLoader

            parts = self._trainer, self._package, self.peers, self.stack
            self._loader = loader = StateLoader(converted, *parts)
            self.plan.started_ns = loader.stored_ns or self.plan.started_ns
            file_states, is_past = loader.describe_files(), converted.is_past
        self._files = TrainerFiles(
            self._trainer, self._package, self.peers, file_states, is_past=is_past
        )
        self.stack.callback(self._files.close)
        if self._files.is_repeated:
            self.stack.enter_context(ignoring_warnings(_OWN_DIRECTORIES))
        prepare_data()

    def _load_own_checkpoint(
        self, load: Callable[..., None], path: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        """The script's ``ckpt_path`` counts only at the first start. Training may overwrite its file."""
        connector, plan = self._trainer._checkpoint_connector, self.plan
        vars(connector)["resume_start"] = load  # A tuner goes on to load its own.
        kept = locate_records(worker_env.require_run_dir()) / f"start-{self.run.trainings}.ckpt"
        if self.saved is None and self._loader is None:
            plan.checkpoint = path and str(path)
            with file_events.unobserved(), suppress(OSError):
                if path:
                    kept.parent.mkdir(parents=True, exist_ok=True)
                    os.link(os.path.realpath(path), kept)
        is_kept = plan.checkpoint and self.saved is not None and kept.exists()
        load(kept if is_kept else plan.checkpoint, *args, **kwargs)
        connector._ckpt_path = plan.checkpoint

    def _see_loader(self, loader: Any) -> None:
        if self.options.held_batch is not None:
            plans.hold_batch(self.plan, self.options, loader, self._trainer)

    def _convert_position(self, can_shift: bool) -> None:
        if self.saved is not None and self.saved.point.place is not Place.BEGIN:
            self._resumed_index = self.progress.resume(self._resumed_index, can_shift=can_shift)

    def _run_loop(self, run_stage: Callable[[], Any]) -> Any:
        """A tuner runs the loop before this, as a part of the set-up."""
        trainer, fit_loop = self._trainer, self._trainer.fit_loop
        if states.has_sharded_optimizer(trainer):
            self.is_sharded = self.recovery.is_sharded = True
        if self._first_steps is not None:
            self._first_steps.begin_loop(self._convert_position)
        self._files.watch_saves(self.stack)
        self.wrap(fit_loop, "setup_data", self._set_up_data)
        self.wrap(fit_loop, "on_run_start", self._begin_training)
        self.wrap(fit_loop, "on_advance_start", self._begin_epoch)
        self.wrap(self._loop, "run", self._run_epoch)
        self.wrap(self._loop, "advance", self._advance)
        self.wrap(self._loop.automatic_optimization, "_training_step", self._keep_outputs)
        self.wrap(trainer.precision_plugin, "convert_input", self._note_batch)
        self.wrap(trainer.strategy, "training_step", self._run_watched)
        self.wrap(trainer.strategy, "backward", self._backward)
        self.wrap(trainer.precision_plugin, "_after_closure", self._await_update)
        self.wrap(trainer.strategy, "optimizer_step", self._update)
        self.wrap(self._loop.val_loop, "on_run_end", self._sizes.end_validation)
        self.wrap(fit_loop, "on_run_end", self._finish)
        if self.options.changes_batch:
            self.wrap(self._loop, "update_lr_schedulers", self._step_schedulers)
        for callback in trainer.callbacks if self.options.changes_rates else ():
            if isinstance(callback, self._package.callbacks.LearningRateMonitor):
                self.wrap(callback, "on_train_batch_start", self._log_rates)
                self.wrap(callback, "on_train_epoch_start", self._log_rates)
        if self.options.sync is not None:
            self.wrap(self._loop.val_loop, "run", self.rules.run_on_output)
            self.wrap(trainer, "save_checkpoint", self.rules.run_on_output)
            self.wrap(self._loop, "_broadcast_sigterm_tensor", lambda _: None)  # in every batch
            # With manual optimization, it would prepare DDP's sums in spite of `no_sync`.
            self.wrap(trainer.strategy, "pre_backward", lambda *_: None)
        return run_stage()

    def _set_up_data(self, setup_data: Callable[[], None]) -> None:
        return setup_data() if self._data is None else self._data.set_up(setup_data)

    def _begin_training(self, start: Callable[[], None]) -> None:
        start()
        trainer, saved = self._trainer, self.saved
        self._sizes.check_training()
        if self._first_steps is None:
            batches = trainer.fit_loop.max_batches * self.peers.size
            total = None if math.isinf(batches) else batches
            self.progress.length = plans.measure_length(trainer, total, self.plan.batches)
        if (end_step := self.options.overrides.end_step) is not None:
            self._loop.max_steps = self._earlier_steps + end_step
        if (last_step := self.options.overrides.advised_end) is not None:
            follow_in_lightning(trainer, self._earlier_steps + last_step, self.stack)
        self._begin_rules(trainer.lightning_module, trainer.strategy.model)
        data = self._create_parts()
        if self._loader is not None:
            self._keep_converted_order(self._loader.find_order())
            self._loader.load()
            self._files.localize_savers(0)
            self._loader.begin_files(self._files.begin)
        elif saved is None or saved.point.place is Place.BEGIN:
            self._files.begin()
            self._marks.reach(Place.BEGIN, self.recovery.exchange({"files": self._files.state()}))
            self.recovery.save(is_on_all_disks=True)
        elif saved.point.place is Place.FINISH:
            # The loop ends, unless the user has asked for more.
            self._resume.load(saved.point)
            data.reload(self.find_mark(saved.point))
            self._files.begin()
            self._resume.arrive(saved.point)
            trainer.should_stop &= self._files.has_same_command()
        else:
            self.pending = saved.point
            return
        self._report_steps()

    def _create_parts(self) -> TrainingData:
        trainer, package = self._trainer, self._package
        self._objects = states.find_objects(trainer, package)
        self.attributes = Attributes(self._objects, states.list_optimized(trainer))
        self.recovery.attributes = self.attributes
        results = LoggedResults(trainer, package, self._objects)
        self._data = TrainingData(trainer, states.list_tool_packages(trainer))
        parts = MarkedParts(
            objects=self._objects, results=results, files=self._files, data=self._data
        )
        self._marks = StepMarks(trainer, self, package, parts, self._sizes)
        self._resume = Resume(
            trainer,
            self,
            package,
            parts,
            self._first_steps,
            lambda: self._resumed_index,
            self._report_steps,
        )
        return self._data

    def _report_steps(self) -> None:
        last = self.rules.predict_last_step(self.find_position())
        self._report_start(last - self._earlier_steps if last else 0)

    # The loop

    def _begin_epoch(self, begin: Callable[[], None]) -> None:
        if self.pending is not None:
            return self._resume.enter_epoch_again(self.pending, begin)
        self.progress.end_epoch()
        self.rules.plan_rates(self.find_position()._replace(index=0))
        begin()

    def _run_epoch(self, run: Callable[..., None], *args: Any) -> None:
        assert self._data is not None
        if self.pending is not None:
            self._data.resume_epoch(self.find_mark(self.pending))
        if self._loader is not None:
            self._loader.begin_epoch()
        self._data.begin_epoch()
        run(*args)

    def _advance(self, advance: Callable[[Any], None], fetcher: Any) -> None:
        """Run one batch. No hook comes before Lightning reads it, or after its row in the logs."""
        assert self._data is not None
        self.recovery.interrupts.check()
        if self._loader is not None and self._go_to_converted_batch(self._loader):
            return
        point = self.pending
        if point is not None:
            self._resume.go_to_batch(point)
            if point.place is Place.END:
                return
        if self._is_between_steps and not self.is_repeating:
            self._begin_step()
        self._updates, steps = 0, self._trainer.global_step
        self._data.begin_batch()
        with self._sizes.watching_accumulation(self._objects):
            advance(fetcher)
        if self._trainer.global_step != steps:
            self._is_between_steps = True
            has_only_ended_a_step = point is not None and point.place is Place.UPDATE
            self.is_first_step &= has_only_ended_a_step
            self._end_local_step(is_last=self._has_taken_last_step())
            if self.rules.marks_step and not self.is_sharded:
                self._marks.reach(Place.END, self._marks.exchange())

    def _go_to_converted_batch(self, loader: StateLoader) -> bool:
        """Return whether the loop has to go on with what follows a batch."""
        assert self._data is not None
        self._loader = None
        if count := loader.count_batches():
            self._data.go_before_latest({}, count, is_resized=True)
            self._data.read_latest()
        is_validation_pending = loader.enter_epoch()
        self._files.localize_savers(0)
        self.rules.continue_converted(loader.converted)
        self._report_steps()
        if count >= self._trainer.fit_loop.max_batches and not is_validation_pending:
            raise StopIteration
        return is_validation_pending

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
            steps, epoch, index = self.find_position()  # It has counted this update.
            count = self.progress.count_scheduler_steps(steps - 1, epoch, index)
        for _ in range(count):
            step(interval, update_plateau_schedulers)

    def _log_rates(self, log: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        assert self.rules.rates is not None
        with self.rules.rates.showing(self._trainer.optimizers):
            log(*args, **kwargs)

    def _begin_step(self) -> None:
        self._sizes.check_step()
        self._is_between_steps = False
        self._start_step(self._marks.reach_start, self._files.note_checkpoint)

    def _note_batch(self, convert: Callable[[Any], Any], batch: Any) -> Any:
        if self._trainer.training and self._data is not None:
            self._data.note_batch(batch)
        return convert(batch)

    def _keep_outputs(self, run: Callable[..., Any], *args: Any) -> Any:
        if self.is_repeating:
            return self._resume.outputs
        self._outputs = run(*args)
        return self._outputs

    def _backward(
        self, backward: Callable[..., Any], loss: Tensor, *args: Any, **kwargs: Any
    ) -> Any:
        self._note_loss(loss)
        result = backward(loss, *args, **kwargs)
        if not self._trainer.fit_loop._should_accumulate():
            self.rules.reduce_gradients()
        return result

    def _await_update(
        self, run_hooks_and_clip: Callable[..., None], model: Any, optimizer: Any
    ) -> None:
        run_hooks_and_clip(model, optimizer)
        self._updates += 1
        if self.rules.rounds is not None:
            self._outputs = None
            self._begin_local_update()
        elif self._updates == 1:
            # This waits for the sums.
            losses = [float(loss.sum()) for loss in self.recovery.losses]
            self._marks_before_update = self._marks.exchange(
                {"losses": losses, "outputs": self._dump_outputs()}
            )
            self._begin_update(self._marks_before_update)
        self.rules.scale_update(optimizer)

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
        if self.is_repeating:
            return self._resume.end_repeated_batch(closure)
        result = step(optimizer, closure, *args, **kwargs)
        self.rules.unscale()
        marks = self._marks_before_update
        can_go_on = self._updates == 1 and all(mark["update"]["outputs"] for mark in marks)
        if can_go_on and not self.is_sharded and self.rules.rounds is None:
            # The marks lack the draws of an optimizer that rounds at random.
            generators = read_global_generators(self._device)
            if generators.items() <= marks[self.peers.rank]["present"].items():
                self._marks.reach(Place.UPDATE, marks)
        self.until_update.close()
        return result

    def _finish(self, end: Callable[[], None]) -> None:
        """What follows may replace the weights, and the script's ending has no marks."""
        self._save_finish(
            lambda: self._marks.reach(Place.FINISH, self._marks.exchange()),
            self._files.note_checkpoint,
        )
        end()
        self._files.finish(self.plan.started_ns)
