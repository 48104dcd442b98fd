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
from shoal.migrate.order import StoredOrder, keep_order
from shoal.trainers import first_step
from shoal.trainers.attributes import Attributes, show_path
from shoal.trainers.collectives import CollectiveWatch
from shoal.trainers.files import find_run_files
from shoal.trainers.interrupts import Interrupted
from shoal.trainers.marks import Mark
from shoal.trainers.options import TrainerOptions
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
        order: That of the samples, if shoal 0.8 or earlier has begun the training in its own.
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

    Args:
        write: See :class:`Recovery`.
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
        self._run = run
        self._peers = run.peers
        self._saved = saved
        self._stack = stack
        self._plan = plan
        self._is_sharded = is_sharded
        self._recovery = Recovery(run, write, is_sharded=is_sharded)
        self._attributes: Attributes
        # The checkpoint's point, until the loop has come to its place.
        self._pending: Point | None = None
        self._expected_losses: dict[str, list[str]] = {}
        self._watch: CollectiveWatch | None = None
        self._is_first_step = True
        self._until_update = stack.enter_context(ExitStack())

        self._options = options
        self._rules = TrainingRules(options, plan, run, saved and saved.point.common, stack)
        self._progress = self._rules.progress
        self._await_wishes: Callable[[], bool] = lambda: False
        self._released = None if saved else run.open_released(stack)
        keep_order(stack, plan.order)
        stack.callback(self._close)

    def _count_own_steps(self) -> int:
        """Return the updates of this training."""
        raise NotImplementedError

    def _find_position(self) -> Position:
        """Return that of the present step."""
        raise NotImplementedError

    def _list_optimizers(self) -> list[Any]:
        raise NotImplementedError

    def _count_steps(self) -> int:
        return self._run.steps + self._count_own_steps()

    def _close(self) -> None:
        self._run.steps = self._count_steps()
        self._run.trainings += 1

    def _wrap(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        wrap(self._stack, owner, name, wrapper)

    def _warn(self, text: str) -> None:
        if self._peers.rank == 0:
            _log.warning("%s", text)

    def _report_start(self, own_total_steps: int) -> None:
        progress = trainer_link.progress
        if progress.resumed_step < 0:
            progress.resumed_step = max(self._run.resumed_step, self._count_steps())
        progress.step = max(progress.resumed_step, self._count_steps())
        progress.total_steps = self._run.steps + own_total_steps

    # The size

    def _accept_size(self, reason: str) -> None:
        """Tell the supervisor which sizes the training can have, and exit unless this is one.

        Args:
            reason: Why only the first size will do, or an empty string.
        """
        plan, size, progress = self._plan, self._peers.size, trainer_link.progress
        plan.size_reason = plan.size_reason or reason
        self._rules.check_held_batch(plan.size_reason)
        if self._options.changes_batch and self._saved is not None and self._saved.is_past:
            return  # It takes no step, and a later training has its own batch.
        progress.batches = self._progress.batches
        progress.local_batch = plan.local_batch
        progress.most_workers = self._progress.count_most_workers()
        progress.is_growing = self._options.growth is not None
        progress.size_reason = plan.size_reason
        if progress.batches % size or size > (progress.most_workers or size):
            self._refuse_size(plan.size_reason)
        if size == plan.size or (self._options.held_batch and size == worker_env.first_size):
            return
        has_trained_so = self._saved is not None and len(self._saved.point.marks) == size
        if plan.size_reason and not has_trained_so:
            self._refuse_size(plan.size_reason)
        if self._saved is None and self._peers.rank == 0 and self._options.policy is None:
            trainer_link.record(
                "note",
                text=f"The script's set-up has seen a world size of {size}. If it computes its batch or "
                f"its rate from that, start a new run with all {plan.size} workers.",
            )

    def _refuse_size(self, reason: str) -> NoReturn:
        trainer_link.progress.size_reason = reason
        trainer_link.progress.wants_other_size = True
        self._recovery.exit()

    def _keep_size(self, reason: str) -> None:
        plan, size = self._plan, self._peers.size
        if size != plan.size and not plan.size_reason:
            self._warn(
                f"{reason} So the steps on {size} worker(s) are not those of a world size of "
                f"{plan.size}. To get those, start a new run with --workers {plan.size}."
            )
        trainer_link.progress.size_reason = plan.size_reason = reason

    # A step

    def _begin_rules(self, model: nn.Module, wrapper: nn.Module) -> None:
        if self._options.sync is not None and self._is_sharded:
            raise UsageError(
                "A sync rule needs a whole replica on each rank, but the trainer shards its state. "
                "Omit one of the two."
            )
        self._rules.begin(model, wrapper, self._list_optimizers)
        self._rules.announce_batch()
        self._recovery.replica = self._rules.rounds

    def _start_step(self, reach: Callable[[], None], note_checkpoint: Callable[[], None]) -> None:
        """Have the framework ``reach`` the step's start, and save or exit there if that is due."""
        recovery, rounds, position = self._recovery, self._rules.rounds, self._find_position()
        recovery.losses = []
        # A checkpoint is not written twice, so that of this step would keep its old batch.
        batches = 0 if self._is_saved_step() else self._progress.plan_growth(*position)
        if batches:  # The supervisor can start the further workers during the save.
            trainer_link.progress.batches = batches
            trainer_link.flush()
        is_wished = False
        if rounds is not None:
            last = self._rules.predict_last_step(position)
            rounds.begin(last and last - position.step)
            # The answer has travelled during the last step, so that no step waits for the link.
            is_wished = self._await_wishes()
            self._await_wishes = self._peers.start_any(recovery.interrupts.wants_leave)
            if is_wished or batches:
                rounds.end_period()
        if is_wished or batches or self._rules.marks_step:
            reach()
            if has_saved := recovery.start_step(is_restart_planned=bool(batches)):
                note_checkpoint()
            if batches and has_saved:
                trainer_link.progress.wants_other_size = trainer_link.progress.is_doubling = True
                recovery.exit()
            if rounds is not None and recovery.is_leaving:
                recovery.exit()
        if batches:  # Its save has failed.
            self._progress.cancel_growth()
            trainer_link.progress.batches = self._progress.batches
        self._rules.plan_rates(position)
        if rounds is not None:
            rounds.begin_step()

    def _is_saved_step(self) -> bool:
        point = self._saved and self._saved.point
        return bool(point and point.step == self._count_steps() and point.place >= Place.START)

    def _run_watched(self, run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run a pass. In a process's first step, follow its collectives until :meth:`_note_loss`."""
        # A sharded model's own collectives reach every loss.
        if not self._is_first_step or self._plan.size_reason or self._is_sharded:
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
                self._keep_size(f"The loss depends on all ranks, through a {kind}.")
            self._watch = None
        self._recovery.losses.append(loss.detach())

    def _begin_local_update(self) -> None:
        """Under a sync rule, the last round's point stays valid."""
        self._until_update.enter_context(self._recovery.interrupts.deferred())

    def _begin_update(self, marks: list[Mark]) -> None:
        """Take the marks from after the sums. No checkpoint is possible until ``_until_update`` closes."""
        losses = [mark["update"]["losses"] for mark in marks]
        self._report(first_step.compare_losses(self._expected_losses, losses))
        self._expected_losses = {}
        self._recovery.end_passes(losses)
        if not self._is_sharded:
            self._until_update.enter_context(self._recovery.interrupts.deferred())
            self._recovery.forget_point()

    def _end_local_step(self, *, is_last: bool) -> None:
        if self._rules.rounds is not None:
            self._rules.end_step(self._recovery.losses, is_last=is_last)
            trainer_link.progress.step = self._count_steps()

    def _save_finish(self, reach: Callable[[], None], note_checkpoint: Callable[[], None]) -> None:
        """Have the framework ``reach`` the training's end, and save it."""
        if self._rules.rounds is not None:
            self._await_wishes()
            self._rules.rounds.finish()
        reach()
        is_past = self._released is not None and self._released.is_past
        if not is_past and self._recovery.save(is_on_all_disks=True):
            note_checkpoint()
            if self._rules.rounds is not None:
                self._rules.rounds.remove_replicas()

    # A failure

    @contextmanager
    def surviving(self) -> Iterator[None]:
        """Hand over if the block is interrupted, or fails because another rank has."""
        recovery = self._recovery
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
                    self._rules.unscale()
                    self._until_update.close()
                    if self._peers.has_lost_rank():
                        recovery.hand_over()
                    raise
                recovery.interrupts.check()
            except Interrupted:
                recovery.hand_over()
            if recovery.interrupts.wants_leave:
                recovery.exit()

    # After a restart

    def _find_mark(self, point: Point) -> Mark:
        """A rank that is new continues as the last one, since rank 0 may have duties of its own."""
        return point.marks[min(self._peers.rank, len(point.marks) - 1)]

    def _check_sharding(self, was_sharded: bool) -> None:
        if was_sharded != self._is_sharded:
            raise UsageError(
                f"The run's checkpoint is that of {'a sharded' if was_sharded else 'an unsharded'} "
                "trainer, and this one cannot load it. Resume with the same --replica-size, FSDP and "
                "DeepSpeed options as before, or start a new run."
            )

    def _prepare_checks(self, point: Point) -> None:
        """Check the frozen weights, and expect the losses of the interrupted step."""
        assert self._saved is not None
        if other := self._attributes.list_other_weights(point.frozen):
            raise UsageError(
                f"The frozen weight {show_path(other[0])} is not the one that this run has trained with, "
                "and its checkpoints do not hold it. Load the same base model, in the same precision."
            )
        if point.place is Place.START and not self._is_resized(point):
            self._expected_losses = self._saved.losses

    def _is_resized(self, point: Point) -> bool:
        """Return whether a rank's steps have other batches than before the restart."""
        return len(point.marks) != self._peers.size or self._progress.has_other_batches

    def _load_replica(self, point: Point) -> None:
        """Call it once the point is restored for the last time."""
        assert self._saved is not None
        if self._rules.rounds is not None:
            is_final = point.place is Place.FINISH
            self._rules.rounds.load(self._saved.tree / FRAMEWORK, point.step, is_final=is_final)

    def _keep_released_order(self, order: StoredOrder | None) -> None:
        self._plan.order = order
        keep_order(self._stack, order)

    def _begin_released_files(self, begin: Callable[[], None], go_back: Callable[[], None]) -> None:
        with patching(find_run_files(), go_back_released=go_back):
            begin()

    def _continue_released_rules(self) -> None:
        """Call it once a released state is loaded for the last time."""
        assert self._released is not None
        if self._rules.rates is not None:
            self._rules.rates.continue_released(self._released.state.get("rule"))
        if self._rules.rounds is not None and (state := self._released.rounds):
            self._rules.rounds.continue_released(state)

    def _say_left(self, own: dict[str, str]) -> None:
        left = {k: v for each in reversed(self._peers.gather(own)) for k, v in each.items()}
        for owner in sorted(left.keys() - self._plan.said):
            self._plan.said += (owner,)
            self._warn(
                f"A restart cannot restore {owner}, because {left[owner]}. So it continues as "
                "after the trainer's own resume from a checkpoint."
            )

    def _report(self, differences: list[str]) -> None:
        if differences:
            assert self._saved is not None
            point = self._saved.point
            step = point.step - self._run.steps + (point.place is Place.START)
            self._warn(
                f"Step {step} differs from its first attempt after the restart: "
                f"{'; '.join(differences)}. So the result is not torchrun's. If the script, its data or "
                "the hardware have not changed, it depends on state that shoal cannot restore."
            )
