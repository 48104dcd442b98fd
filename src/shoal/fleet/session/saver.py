"""Decide which state a checkpoint holds, wherever the script is when it is taken."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from shoal._support.dtensors import local_part
from shoal._support.tensors import byte_view, is_dense
from shoal.distributed.base import World
from shoal.distributed.rank_store import Stamp
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.fleet.recovery.rank_state import Place, RankState
from shoal.fleet.recovery.rollback import Rollback
from shoal.fleet.recovery.worker_state import WorkerState
from shoal.fleet.session.epochs import EpochTracker
from shoal.fleet.session.member import Member
from shoal.fleet.session.steps import StepTracker
from shoal.fleet.state.script_place import ScriptPlace


@dataclass(frozen=True)
class BatchesEnd:
    """The shared parts' states after an epoch's last step, and the place of the ranks' own."""

    stamp: Stamp
    parts: dict[str, Any]


class StateSaver:
    """Hands this worker's state, with that of every rank, to the checkpointer.

    Args:
        has_sync_rule: such a rule edits its copy of the state, and may work in the background.
    """

    def __init__(
        self,
        worker_state: WorkerState,
        checkpoints: Checkpointer | None,
        *,
        world: World,
        member: Member,
        epochs: EpochTracker,
        steps: StepTracker,
        rollback: Rollback,
        rank_state: RankState,
        has_sync_rule: bool,
    ) -> None:
        self._worker_state = worker_state
        self._progress = worker_state.progress
        self._executor = worker_state.executor
        self._checkpoints = checkpoints
        self._world = world
        self._member = member
        self._epochs = epochs
        self._steps = steps
        self._rollback = rollback
        self._rank_state = rank_state
        self._has_sync_rule = has_sync_rule
        self.is_saving_checkpoint = False
        self._batches_end: BatchesEnd | None = None
        self._trained_checksums: list[int] | None = None

    @property
    def is_checkpoint_due(self) -> bool:
        if self._checkpoints is None or self._steps.last is None:
            return False
        if not self._checkpoints.is_planned and self._member.writes_checkpoints:
            self._checkpoints.plan(*self._worker_state.list_state_tensors())
        return self._checkpoints.is_due

    def write_checkpoint(self, *, wait: bool, state: dict[str, Any] | None = None) -> None:
        """Write ``state``, by default this worker's current one."""
        if self._checkpoints is not None:
            step = self._progress.step
            take = self.view_checkpoint if wait else self.take_checkpoint
            self._checkpoints.write(lambda: state or take(), step, wait=wait)

    def writing_final_checkpoint(
        self, state: dict[str, Any] | None = None
    ) -> AbstractContextManager[None]:
        """Write ``state``, by default the current one, while a block runs that changes no tensor."""
        if self._checkpoints is None:
            return nullcontext()
        step = self._progress.step
        return self._checkpoints.writing_final(lambda: state or self.view_checkpoint(), step)

    def back_up_checkpoint(self) -> None:
        """In a sharded run, wait for the first replica's checkpoint, and replace a lost writer."""
        is_member = self._member.membership is not None and not (
            self._member.has_left and self._world.survivors
        )
        if is_member and self._checkpoints is not None:
            self._checkpoints.back_up(self.view_checkpoint, self._progress.state_dict())

    def take_checkpoint(self, *, share_frozen: bool = True) -> dict[str, Any]:
        """Copy the worker's state, with that of every rank at this worker's last step boundary."""
        return self._add_rank_states(
            partial(self._worker_state.snapshot, share_frozen=share_frozen)
        )

    def view_checkpoint(self) -> dict[str, Any]:
        """As :meth:`take_checkpoint`, for a write that ends before training continues."""
        if self._has_sync_rule:
            return self.take_checkpoint()
        return self._add_rank_states(self._worker_state.view_checkpoint)

    def _add_rank_states(self, snapshot: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        kept = self._batches_end
        self._rank_state.collect_for_checkpoint(kept and kept.stamp)
        with self.saving_checkpoint():
            state = snapshot()
        if kept is not None:
            extra: Any = state["extra"]
            extra.update(kept.parts)
        return state

    @contextmanager
    def saving_checkpoint(self) -> Iterator[None]:
        """Tell the parts that their state is read for a checkpoint, and not for a peer or an undo."""
        self.is_saving_checkpoint = True
        try:
            yield
        finally:
            self.is_saving_checkpoint = False

    def keep_batches_end(self) -> None:
        """Copy the parts for the checkpoints that are taken in the rest of this epoch's body.

        A resume runs that code again, so such a checkpoint must not hold what it has done. Every worker
        copies, since any may be the last to leave.
        """
        progress = self._progress
        is_body_open = self._epochs.current == progress.completed_epochs < progress.epoch
        if self._checkpoints is None or not is_body_open:
            return
        states = self._rollback.copy_parts(lambda part: part.is_shared)
        self._batches_end = BatchesEnd(self._rank_state.publish_batches_end(), states)

    def drop_batches_end(self) -> None:
        self._batches_end = None

    def drop_outdated_batches_end(self) -> None:
        """This worker may have been healed by peers that have ended the epoch."""
        kept = self._batches_end
        if kept is not None and (self._epochs.is_behind or kept.stamp.step != self._progress.step):
            self.drop_batches_end()

    def note_trained_weights(self) -> None:
        """Call this before the code that follows an epoch's steps."""
        if self._checkpoints is not None:
            self._trained_checksums = sum_parameters(self._list_parameters())

    @property
    def may_have_swapped_weights(self) -> bool:
        trained = self._trained_checksums
        return self._steps.in_step or (
            trained is not None and trained != sum_parameters(self._list_parameters())
        )

    def _list_parameters(self) -> Iterable[torch.Tensor]:
        """After an evaluation, a sharded model shows gathered copies of some."""
        executor = self._executor
        return (
            executor.model.parameters() if executor.sharded is None else executor.reducer.parameters
        )

    def publish_rank_state(self) -> None:
        """Make this place in the script a boundary for the state of this worker's rank."""
        place = self._executor.rates.place
        places = {ScriptPlace.IN_STEP: Place.IN_STEP, ScriptPlace.BETWEEN_STEPS: Place.STEP_END}
        self._rank_state.publish(places.get(place, Place.AFTER_BATCHES))


def sum_parameters(parameters: Iterable[torch.Tensor]) -> list[int]:
    """Return a checksum of each parameter, computed on its device."""
    views = map(byte_view, filter(is_dense, map(local_part, parameters)))
    words = (v if len(v) % 4 or v.storage_offset() % 4 else v.view(torch.int32) for v in views)
    return [int(values.sum(dtype=torch.int32)) for values in words]
