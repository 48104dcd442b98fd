"""Take a restarted Lightning ``Trainer`` to its checkpoint's point."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from torch import Tensor

from shoal._support import file_events
from shoal._support.worker_env import worker_env
from shoal.frameworks.attributes import patching
from shoal.trainers import pickles
from shoal.trainers.lightning import plan as plans
from shoal.trainers.lightning import state as states
from shoal.trainers.lightning.marks import MarkedParts
from shoal.trainers.lightning.means import (
    keeping_totals,
)
from shoal.trainers.lightning.resizing import FirstSizeSteps, shift_counters
from shoal.trainers.objects import MODEL
from shoal.trainers.recovery import FRAMEWORK, Place, Point
from shoal.trainers.tensors import write_gradients
from shoal.trainers.training import RestartedTraining

_SIZE_SETTINGS = ("accumulate_grad_batches", "val_check_batch")


class Resume:
    """Call :meth:`enter_epoch_again`, then :meth:`go_to_batch`.

    A finished training only has :meth:`load` and :meth:`arrive`.

    Args:
        count_resumed_steps: Returns the finished ones of the point's epoch, at the present batch size.
        on_arrival: Called once the loop is at the point.

    Attributes:
        outputs: What ``training_step`` has returned for the batch that is being repeated.
    """

    def __init__(
        self,
        trainer: Any,
        training: RestartedTraining[plans.Plan],
        package: Any,
        parts: MarkedParts,
        first_steps: FirstSizeSteps | None,
        count_resumed_steps: Callable[[], int],
        on_arrival: Callable[[], None],
    ) -> None:
        self._trainer = trainer
        self._training = training
        self._peers = training.peers
        self._saved = training.saved
        self._package = package
        self._loop = trainer.fit_loop.epoch_loop
        self._objects = parts.objects
        self._results = parts.results
        self._files = parts.files
        self._data = parts.data
        self._first_steps = first_steps
        self._count_resumed_steps = count_resumed_steps
        self._on_arrival = on_arrival
        self._until_batch = training.stack.enter_context(ExitStack())
        self.outputs: Any = None

    def load(self, point: Point) -> dict[str, str]:
        """Restore the point, with the optimizers. Return the objects that are left as they are."""
        assert self._saved is not None
        self._training.check_sharding(point.common["is_sharded"])
        self._training.prepare_checks(point)
        left = self._restore(point, has_settings=False) | self._training.find_mark(point)["left"]
        self._training.say_left(left)
        directory, counts = self._saved.tree / FRAMEWORK, point.common["settings"]["groups"]
        if worker_env.replica_size > 1:
            from shoal.trainers.lightning.sharding import load_shards  # FSDP takes long to import.

            load_shards(self._trainer, directory)
        else:
            states.load_optimizers(self._trainer, self._objects, directory, counts)
        return left

    def enter_epoch_again(self, point: Point, begin: Callable[[], None]) -> None:
        """Run the epoch's hooks only for progress bars, and for the objects that have not got their state."""
        trainer, module = self._trainer, self._trainer.lightning_module
        left = self.load(point)
        self._data.reload(self._training.find_mark(point))
        named = states.name_callbacks(trainer, self._package)
        if self._training.find_mark(point)["left"]:  # Any of their hooks may have changed the data.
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

    def go_to_batch(self, point: Point) -> None:
        self._until_batch.close()
        data, mark = self._data, self._training.find_mark(point)
        is_resized = self._training.is_resized(point)
        count = self._count_batches() if is_resized else mark["position"]["count"]
        if point.place is Place.UPDATE:
            self._restore(point)
        if count:
            data.go_before_latest(mark, count, is_resized=is_resized)
        if point.place is Place.UPDATE:
            return self._begin_repeated_batch(point)
        if count:
            data.read_latest()
        self.arrive(point)

    def _count_batches(self) -> int:
        """Return those that a present rank has had in the checkpoint's epoch."""
        batches = self._count_resumed_steps() * self._trainer.accumulate_grad_batches
        return min(batches, self._trainer.fit_loop.max_batches)

    def _begin_repeated_batch(self, point: Point) -> None:
        trainer, automatic = self._trainer, self._loop.automatic_optimization
        self._training.is_repeating = True
        loss, extra = pickles.load(
            self._training.find_mark(point)["update"]["outputs"], self._objects, {}
        )
        self.outputs = automatic.output_result_cls(loss, extra)
        progress = self._loop.batch_progress
        for tracker in (progress.total, progress.current):
            tracker.ready = tracker.started = tracker.completed
        enter = self._until_batch.enter_context
        enter(patching(trainer, callbacks=[]))
        enter(patching(trainer.lightning_module, on_train_batch_start=lambda *_: None))
        enter(patching(automatic, _skip_backward=True))

    def end_repeated_batch(self, closure: Callable[[], Any]) -> Any:
        assert self._training.pending is not None
        loss = closure()
        self._until_batch.close()
        for optimizer in self._trainer.optimizers:
            optimizer._opt_called = True  # or the scheduler warns that it steps first
        self.arrive(self._training.pending)
        self._training.is_repeating, self.outputs = False, None
        return loss

    def arrive(self, point: Point) -> None:
        """Restore the point once more at its own place, since the loop has begun an epoch."""
        mark = self._training.find_mark(point)
        if point.place is not Place.FINISH and not self._training.is_resized(point):
            ranks = enumerate(self._peers.gather(self._data.has_other_batch(mark)))
            self._training.report(
                [f"rank {rank} has had another batch before it" for rank, has in ranks if has]
            )
        with keeping_totals(self._objects, self._training.attributes, point.marks, self._peers):
            self._restore(point)
        self._training.load_replica(point)
        self._data.arrive(mark)
        self._training.pending = None
        self._on_arrival()

    def _restore(self, point: Point, *, has_settings: bool = True) -> dict[str, str]:
        assert self._saved is not None
        trainer, peers, mark = self._trainer, self._peers, self._training.find_mark(point)
        with file_events.unobserved():
            tensors = self._saved.load_tensors()
        if self._training.is_resized(point):
            left = self._restore_at_other_size(point, tensors)
        else:
            left = self._training.attributes.restore(mark["attributes"], tensors)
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
            left = self._training.attributes.restore(
                self._training.find_mark(point)["attributes"], tensors
            )
        progress, count = self._loop.batch_progress, self._count_batches()
        epochs = trainer.current_epoch - (point.place is Place.FINISH)
        vars(progress.current).update(shift_counters(progress.current, count))
        steps = self._first_steps
        length = fit_loop.max_batches if steps is None else steps.count_epoch_batches()
        total = epochs * length + count if epochs else count
        vars(progress.total).update(shift_counters(progress.total, total))
        return left
