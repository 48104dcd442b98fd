"""What one rank does in a restarted training, whatever the framework."""

from __future__ import annotations

import functools
import logging
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import worker_env
from shoal._support.worker_thread import set_worker_gpu
from shoal.errors import UsageError
from shoal.frameworks.attributes import patching
from shoal.migrate.trainers import StoredOrder
from shoal.trainers import first_step
from shoal.trainers.attributes import Attributes, show_path
from shoal.trainers.collectives import CollectiveWatch
from shoal.trainers.interrupts import Interrupted
from shoal.trainers.marks import Mark
from shoal.trainers.options import TrainerOptions
from shoal.trainers.order import keep_order
from shoal.trainers.progress import Position
from shoal.trainers.recovery import FRAMEWORK, Place, Point, Recovery, Saved, ScriptRun
from shoal.trainers.rules import TrainingRules

_log = logging.getLogger(__name__)
_find_run = functools.cache(ScriptRun)


@dataclass(kw_only=True)
class SizePlan:
    """What a training's first start has fixed. Every checkpoint holds it.

    Attributes:
        size: The world size whose steps the training takes.
        size_reason: Why the training cannot change its size, if it cannot.
        said: The owners of which a warning has said that they do not travel.
        local_batch: The samples of a batch, or 0 while they are unknown.
        order: That of the samples, if a converted training has begun in another than the framework's.
    """

    size: int
    size_reason: str = ""
    said: tuple[str, ...] = field(default_factory=tuple[str, ...])
    local_batch: int = 0
    order: StoredOrder | None = None

    @property
    def batches(self) -> int:
        """Those of one step, on all ranks together."""
        raise NotImplementedError


def open_training(stack: ExitStack, device: torch.device) -> tuple[ScriptRun, Saved | None]:
    """Return the run, and the next training's part of its checkpoint, which lasts until ``stack`` closes."""
    for notify in trainer_link.on_training:
        notify()
    if device.type == "cuda":
        set_worker_gpu(torch.cuda.current_device())
    run = _find_run()
    tree = stack.enter_context(run.checkpoints.reserving_tree(worker_env.name))
    return run, run.open_saved(tree)


class _WrappedMethod(functools.partial[Any]):
    """A script may have put an object with attributes in the method's place, such as a counter of calls."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # A copy has no `__wrapped__` at first.
            raise AttributeError(name)
        return getattr(self.__wrapped__, name)


def wrap(stack: ExitStack, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Until ``stack`` closes, pass an object's method to ``wrapper``, before the arguments of each call."""
    method = getattr(owner, name)
    wrapped = functools.update_wrapper(_WrappedMethod(wrapper, method), method, updated=())
    stack.enter_context(patching(owner, **{name: wrapped}))


class RestartedTraining[P: SizePlan]:
    """A framework's subclass calls these from its hooks. Its changes are undone when ``stack`` closes.

    The subclass leaves the marks, the resume and the size to objects of their own, which use the public names.

    Args:
        write: See :class:`Recovery`.

    Attributes:
        saved, converted: The training's own checkpoint, or else the state that a fleet has stored for it.
        pending: The checkpoint's point, until the loop has come to its place.
        is_repeating: The loop goes through that point's step again, without its passes and its update.
        until_update: Closes when the optimizer has stepped.
    """

    def __init__(
        self,
        run: ScriptRun,
        saved: Saved | None,
        stack: ExitStack,
        options: TrainerOptions,
        plan: P,
        write: Callable[[Path], None],
        *,
        is_sharded: bool,
    ) -> None:
        self.run = run
        self.peers = run.peers
        self.saved = saved
        self.stack = stack
        self.plan = plan
        self.is_sharded = is_sharded
        self.recovery = Recovery(run, write, is_sharded=is_sharded)
        self.attributes: Attributes
        self.pending: Point | None = None
        self._expected_losses: dict[str, list[str]] = {}
        self._watch: CollectiveWatch | None = None
        self.is_first_step = True
        self.is_repeating = False
        self.until_update = stack.enter_context(ExitStack())

        self.options = options
        self.rules = TrainingRules(options, plan, run, saved and saved.point.common, stack)
        self.progress = self.rules.progress
        self._await_wishes: Callable[[], bool] = lambda: False
        self.converted = None if saved else run.open_converted(stack)
        keep_order(stack, plan.order)
        stack.callback(self._close)

    def count_own_steps(self) -> int:
        """Return the updates of this training."""
        raise NotImplementedError

    def find_position(self) -> Position:
        """Return that of the present step."""
        raise NotImplementedError

    def _list_optimizers(self) -> list[Any]:
        raise NotImplementedError

    def count_steps(self) -> int:
        return self.run.steps + self.count_own_steps()

    def _close(self) -> None:
        self.run.steps = self.count_steps()
        self.run.trainings += 1

    def wrap(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        wrap(self.stack, owner, name, wrapper)

    def warn(self, text: str) -> None:
        if self.peers.rank == 0:
            _log.warning("%s", text)

    def _report_start(self, own_total_steps: int) -> None:
        progress = trainer_link.progress
        if progress.resumed_step < 0:
            progress.resumed_step = max(self.run.resumed_step, self.count_steps())
        progress.step = max(progress.resumed_step, self.count_steps())
        progress.total_steps = self.run.steps + own_total_steps

    # The size

    def accept_size(self, reason: str) -> None:
        """Tell the supervisor which sizes the training can have, and exit unless this is one.

        Args:
            reason: Why only the first size will do, or an empty string.
        """
        plan, size, progress = self.plan, self.peers.size, trainer_link.progress
        plan.size_reason = plan.size_reason or reason
        self.rules.check_held_batch(plan.size_reason)
        if self.options.changes_batch and self.saved is not None and self.saved.is_past:
            return  # It takes no step, and a later training has its own batch.
        progress.batches = self.progress.batches
        progress.local_batch = plan.local_batch
        progress.most_workers = self.progress.count_most_workers()
        progress.is_growing = self.options.growth is not None
        progress.size_reason = plan.size_reason
        if progress.batches % size or size > (progress.most_workers or size):
            self.refuse_size(plan.size_reason)
        if size == plan.size or (self.options.held_batch and size == worker_env.first_size):
            return
        has_trained_so = self.saved is not None and len(self.saved.point.marks) == size
        if plan.size_reason and not has_trained_so:
            self.refuse_size(plan.size_reason)
        if self.saved is None and self.peers.rank == 0 and self.options.policy is None:
            trainer_link.record(
                "note",
                text=f"The script's set-up has seen a world size of {size}. If it computes its batch or "
                f"its rate from that, start a new run with all {plan.size} workers.",
            )

    def refuse_size(self, reason: str) -> NoReturn:
        trainer_link.progress.size_reason = reason
        trainer_link.progress.wants_other_size = True
        self.recovery.exit()

    def keep_size(self, reason: str) -> None:
        plan, size = self.plan, self.peers.size
        if size != plan.size and not plan.size_reason:
            self.warn(
                f"{reason} So the steps on {size} worker(s) are not those of a world size of "
                f"{plan.size}. To get those, start a new run with --workers {plan.size}."
            )
        trainer_link.progress.size_reason = plan.size_reason = reason

    # A step

    def _begin_rules(self, model: nn.Module, wrapper: nn.Module) -> None:
        if self.options.sync is not None and self.is_sharded:
            raise UsageError(
                "A sync rule needs a whole replica on each rank, but the trainer shards its state. "
                "Omit one of the two."
            )
        self.rules.begin(model, wrapper, self._list_optimizers)
        self.rules.announce_batch()
        self.recovery.replica = self.rules.rounds

    def _start_step(self, reach: Callable[[], None], note_checkpoint: Callable[[], None]) -> None:
        """Have the framework ``reach`` the step's start, and save or exit there if that is due."""
        recovery, rounds, position = self.recovery, self.rules.rounds, self.find_position()
        recovery.losses = []
        # A checkpoint is not written twice, so that of this step would keep its old batch.
        batches = 0 if self._is_saved_step() else self.progress.plan_growth(*position)
        if batches:  # The supervisor can start the further workers during the save.
            trainer_link.progress.batches = batches
            trainer_link.flush()
        is_wished = False
        if rounds is not None:
            last = self.rules.predict_last_step(position)
            rounds.begin(last and last - position.step)
            # The answer has travelled during the last step, so that no step waits for the link.
            is_wished = self._await_wishes()
            self._await_wishes = self.peers.start_any(recovery.interrupts.wants_leave)
            if is_wished or batches:
                rounds.end_period()
        if is_wished or batches or self.rules.marks_step:
            reach()
            if has_saved := recovery.start_step(is_restart_planned=bool(batches)):
                note_checkpoint()
            if batches and has_saved:
                trainer_link.progress.wants_other_size = trainer_link.progress.is_doubling = True
                recovery.exit()
            if rounds is not None and recovery.is_leaving:
                recovery.exit()
        if batches:  # Its save has failed.
            self.progress.cancel_growth()
            trainer_link.progress.batches = self.progress.batches
        self.rules.plan_rates(position)
        if rounds is not None:
            rounds.begin_step()

    def _is_saved_step(self) -> bool:
        point = self.saved and self.saved.point
        return bool(point and point.step == self.count_steps() and point.place >= Place.START)

    def _run_watched(self, run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run a pass. In a process's first step, follow its collectives until :meth:`_note_loss`."""
        # A sharded model's own collectives reach every loss.
        if not self.is_first_step or self.plan.size_reason or self.is_sharded:
            return run(*args, **kwargs)
        self._watch = watch = CollectiveWatch()
        try:
            return run(*args, **kwargs)
        finally:
            watch.close()

    def _note_loss(self, loss: Tensor) -> None:
        if self._watch is not None:
            self._watch.close()
            if kind := self._watch.find_source(loss):
                self.keep_size(f"The loss depends on all ranks, through a {kind}.")
            self._watch = None
        self.recovery.losses.append(loss.detach())

    def _begin_local_update(self) -> None:
        """Under a sync rule, the last round's point stays valid."""
        self.until_update.enter_context(self.recovery.interrupts.deferred())

    def _begin_update(self, marks: list[Mark]) -> None:
        """Take the marks from after the sums. No checkpoint is possible until ``until_update`` closes."""
        losses = [mark["update"]["losses"] for mark in marks]
        self.report(first_step.compare_losses(self._expected_losses, losses))
        self._expected_losses = {}
        self.recovery.end_passes(losses)
        if not self.is_sharded:
            self.until_update.enter_context(self.recovery.interrupts.deferred())
            self.recovery.forget_point()

    def _end_local_step(self, *, is_last: bool) -> None:
        if self.rules.rounds is not None:
            self.rules.end_step(self.recovery.losses, is_last=is_last)
            trainer_link.progress.step = self.count_steps()

    def _save_finish(self, reach: Callable[[], None], note_checkpoint: Callable[[], None]) -> None:
        """Have the framework ``reach`` the training's end, and save it."""
        if self.rules.rounds is not None:
            self._await_wishes()
            self.rules.rounds.finish()
        reach()
        is_past = self.converted is not None and self.converted.is_past
        if not is_past and self.recovery.save(is_on_all_disks=True):
            note_checkpoint()
            if self.rules.rounds is not None:
                self.rules.rounds.remove_replicas()

    # A failure

    @contextmanager
    def surviving(self) -> Iterator[None]:
        """Hand over if the block is interrupted, or fails because another rank has."""
        recovery = self.recovery
        # The script may catch its error, and then free the model.
        save = weakref.WeakMethod(recovery.save_after_failure)

        def save_unless_freed() -> None:
            if method := save():
                method()

        trainer_link.on_script_error = save_unless_freed
        with recovery.interrupts.listening(recovery.hand_over):
            try:
                try:
                    yield
                except Exception:
                    self.rules.unscale()
                    self.until_update.close()
                    if self.peers.has_lost_rank():
                        recovery.hand_over()
                    raise
                recovery.interrupts.check()
            except Interrupted:
                recovery.hand_over()
            if recovery.interrupts.wants_leave:
                recovery.exit()

    # After a restart

    def find_mark(self, point: Point) -> Mark:
        """A rank that is new continues as the last one, since rank 0 may have duties of its own."""
        return point.marks[min(self.peers.rank, len(point.marks) - 1)]

    def check_sharding(self, was_sharded: bool) -> None:
        if was_sharded != self.is_sharded:
            raise UsageError(
                f"The run's checkpoint is that of {'a sharded' if was_sharded else 'an unsharded'} "
                "trainer, and this one cannot load it. Resume with the same --replica-size, FSDP and "
                "DeepSpeed options as before, or start a new run."
            )

    def prepare_checks(self, point: Point) -> None:
        """Check the frozen weights, and expect the losses of the interrupted step."""
        assert self.saved is not None
        if other := self.attributes.list_other_weights(point.frozen):
            raise UsageError(
                f"The frozen weight {show_path(other[0])} is not the one that this run has trained with, "
                "and its checkpoints do not hold it. Load the same base model, in the same precision."
            )
        if point.place is Place.START and not self.is_resized(point):
            self._expected_losses = self.saved.losses

    def is_resized(self, point: Point) -> bool:
        """Return whether a rank's steps have other batches than before the restart."""
        return len(point.marks) != self.peers.size or self.progress.has_other_batches

    def load_replica(self, point: Point) -> None:
        """Call it once the point is restored for the last time."""
        assert self.saved is not None
        if self.rules.rounds is not None:
            is_final = point.place is Place.FINISH
            self.rules.rounds.load(self.saved.tree / FRAMEWORK, point.step, is_final=is_final)

    def _keep_converted_order(self, order: StoredOrder | None) -> None:
        self.plan.order = order
        keep_order(self.stack, order)

    def say_left(self, own: dict[str, str]) -> None:
        left = {k: v for each in reversed(self.peers.gather(own)) for k, v in each.items()}
        for owner in sorted(left.keys() - self.plan.said):
            self.plan.said += (owner,)
            self.warn(
                f"A restart cannot restore {owner}, because {left[owner]}. So it continues as "
                "after the trainer's own resume from a checkpoint."
            )

    def report(self, differences: list[str]) -> None:
        if differences:
            assert self.saved is not None
            point = self.saved.point
            step = point.step - self.run.steps + (point.place is Place.START)
            self.warn(
                f"Step {step} differs from its first attempt after the restart: "
                f"{'; '.join(differences)}. So the result is not torchrun's. If the script, its data or "
                "the hardware have not changed, it depends on state that shoal cannot restore."
            )
