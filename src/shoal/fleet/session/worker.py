"""Begin and end one worker's collectives, and stop it where its state is whole."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn

import torch

from shoal._support.stand_ins import end_stand_ins
from shoal.distributed.base import Membership, World
from shoal.distributed.control.failover import check_supervisor
from shoal.errors import PlannedRestart, ResumableStop, UsageError
from shoal.fleet.callbacks import Callbacks
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.fleet.recorder import RunRecorder, resize_on_resume
from shoal.fleet.recovery.epoch_top import EpochTop
from shoal.fleet.recovery.rank_state import RankState
from shoal.fleet.recovery.rollback import Rollback
from shoal.fleet.recovery.worker_state import WorkerState
from shoal.fleet.session.epochs import EpochTracker
from shoal.fleet.session.length import RunLength
from shoal.fleet.session.member import Lifecycle, Member
from shoal.fleet.session.partial_results import PartialResults
from shoal.fleet.session.saver import StateSaver
from shoal.fleet.session.steps import StepTracker
from shoal.fleet.state.progress import StopPoint
from shoal.scaling.schedules import Schedule

if TYPE_CHECKING:
    from shoal.fleet.sync.rounds.driver import SyncDriver

Collective = Literal["train", "evaluate", "output", "catch_up", "end", "open"]
"""What a collective is for. ``output`` exchanges an output model, and ``open`` joins any other kind."""


class Communication(enum.Enum):
    """Whether a worker's peers are where it expects them. Only then can it announce a leave."""

    IDLE = enum.auto()
    """Between two collectives."""
    IN_COLLECTIVE = enum.auto()
    """One has started and not ended. An exception that unwinds the script leaves the worker in this state."""
    STOPPED = enum.auto()
    """This worker has skipped a collective that its peers make, or its fleet is closed."""


class WorkerSession:
    """The state that the training loop, the sync strategy and evaluation share.

    Every collective starts with :meth:`begin`, which names its kind. A worker that is healed there
    learns its peers' kind (``worker_state.expected_kind``) and follows them. Other packages read the
    attributes, and change them only through the methods.

    State is captured only at a *step boundary*, where the script asks for a step or ends its loop. In an
    evaluation or a collective, the model may hold other weights, such as an EMA. Those calls admit no
    joiner. If the run stops in one, the worker with the last checkpoint to write goes on alone to the
    next boundary, unless its parameters are still those that the epoch's last step left. If it stops in an
    evaluation before an epoch's batches, every worker goes on, so that no rank's state holds half of that code.

    Attributes:
        rounds: the sync rule's driver, or None if replicas are always equal.
        member: this worker's role, and its leave.
        epochs: the script's place in its loop over the epochs.
        length: when the run ends.
        steps: the open step, and the last committed one.
        saver: takes the state for checkpoints.
        pending_error: describes an error that ended a collective on this worker alone.
    """

    def __init__(
        self,
        worker_state: WorkerState,
        rounds: SyncDriver | None,
        *,
        world: World,
        recorder: RunRecorder,
        checkpoints: Checkpointer | None,
        device: torch.device,
        schedule: Schedule,
        settings: dict[str, Any],
    ) -> None:
        self.worker_state: Final = worker_state
        self.world: Final = world
        self.rounds: Final = rounds
        self.device: Final = device
        self.recorder: Final = recorder
        self.checkpoints: Final = checkpoints
        self.settings: Final = settings
        self.progress: Final = worker_state.progress
        self.executor: Final = worker_state.executor
        self.rollback: Final = Rollback(worker_state, recorder.busy)
        self.top: Final = EpochTop(worker_state, self.rollback)
        self.rank_state: Final = RankState(
            worker_state, self.rollback, world, is_in_lockstep=rounds is None
        )
        self.member: Final = Member(world, self.executor.replica_size)
        self.epochs: Final = EpochTracker(self.progress)
        self.length: Final = RunLength(worker_state, self.epochs, schedule)
        self.steps: Final = StepTracker(
            worker_state, self.member, self.epochs, self.length, recorder, settings
        )
        self.saver: Final = StateSaver(
            worker_state,
            checkpoints,
            world=world,
            member=self.member,
            epochs=self.epochs,
            steps=self.steps,
            rollback=self.rollback,
            rank_state=self.rank_state,
            has_sync_rule=rounds is not None,
        )
        self.partial_results: Final = PartialResults(worker_state, self.steps)
        self._communication = Communication.IDLE
        self.pending_error = ""
        self.on_state_loaded: Final[Callbacks[[]]] = Callbacks()
        self.on_membership_change: Final[Callbacks[[]]] = Callbacks()
        self.on_loop_end: Final[Callbacks[[]]] = Callbacks()
        self.on_exit: Final[Callbacks[[]]] = Callbacks()
        self._has_abandoned_epoch = False
        self._deferred_stop: ResumableStop | None = None
        self._before_quorum = self.progress.commits, self.progress.lineage
        if checkpoints is not None:
            checkpoints.on_event = partial(_record_checkpoint_event, recorder)
            checkpoints.long_operation = recorder.busy

    @property
    def has_default_group(self) -> bool:
        """Whether the workers step together, as the ranks of ``shoal.init_process_group()``."""
        return self.executor.collectives is not None and self.rounds is None

    @property
    def membership(self) -> Membership | None:
        return self.member.membership

    @property
    def can_communicate(self) -> bool:
        """Whether this worker can start a collective that its peers will match, as a graceful leave needs."""
        return self._communication is Communication.IDLE

    @property
    def has_left_with_replica(self) -> bool:
        """Whether all workers of a sharded run have left at once, and their scripts go on together."""
        if self.executor.sharded is None or not self.world.left or self.world.survivors:
            return False
        return self.member.has_left or self.owes_boundary

    def start_loop(self) -> None:
        """Let a second loop over the epochs continue a finished run."""
        self.member.lifecycle = Lifecycle.ACTIVE
        self.progress.stopped = StopPoint.NONE
        self.worker_state.overlay.remove()

    def restart(self) -> None:
        """Forget an interrupted loop. Only a worker without peers can."""
        self.end_loop()
        self.pending_error = ""
        self._communication = Communication.IDLE
        self.start_loop()

    def end_loop(self) -> None:
        """Leave the last loop body, which fulfills a request to stop."""
        self.epochs.current = None
        self.top.leave()
        self.length.stop_requested = False
        self.saver.drop_batches_end()
        self.on_loop_end.call()

    def abandon_epoch(self, leave: Callable[[], None]) -> None:
        """Run ``leave`` after an exception or ``break`` in an epoch's body.

        The body may have done only half of its work, so a failed quorum writes no checkpoint.
        """
        self._has_abandoned_epoch = True
        leave()
        self._has_abandoned_epoch = False

    @property
    def has_equal_replicas(self) -> bool:
        """Whether every worker holds the same, whole model."""
        return self.rounds is None and self.executor.sharded is None

    @property
    def is_detached(self) -> bool:
        """Whether some peers will not make the calls that this worker's script makes next."""
        # A worker that stops the run between two epochs does not enter the next loop body.
        is_extra_epoch = self.progress.stopped is StopPoint.BETWEEN_EPOCHS
        is_in_extra_body = is_extra_epoch and self.epochs.current is not None
        is_extra_code = is_in_extra_body or self.steps.is_alone_in_failed_step
        return self.member.has_left or is_extra_code or self.owes_boundary

    def begin(self, kind: Collective) -> Membership:
        """Return the membership of the next collective, healing this worker if it lags."""
        with self.waiting_for_quorum(kind, is_boundary=kind != "evaluate"):
            membership = self.world.start_step(shrink_only=kind in ("evaluate", "catch_up"))
        self.set_membership(membership)
        return membership

    @contextmanager
    def waiting_for_quorum(self, kind: Collective, *, is_boundary: bool = True) -> Iterator[None]:
        """Enclose the world's call that starts a collective. :meth:`set_membership` must follow."""
        if self.pending_error and not self.member.is_alone:
            self.raise_pending_error()
        if is_boundary:
            end_stand_ins()
            self.executor.reshard()
        self.rank_state.begin_collective(kind)
        if self.world.left and not self.member.has_left:
            self.exit(checkpoint=is_boundary or not self.saver.may_have_swapped_weights)
        commits = self.progress.commits
        self._before_quorum = commits, self.progress.lineage
        self._communication = Communication.IN_COLLECTIVE
        self.recorder.phase("quorum")
        try:
            if self._deferred_stop is not None:
                raise self._deferred_stop
            check_supervisor()
            with self.worker_state.announcing(kind):
                yield
        except ResumableStop:
            is_whole = is_boundary or not self.saver.may_have_swapped_weights
            has_state = commits >= 0  # A new worker has -1 until its first quorum.
            if has_state and is_whole and not self._has_abandoned_epoch:
                self.checkpoint_before_stop()
            raise

    def set_membership(self, membership: Membership) -> None:
        """Take a quorum's result, and report changed members and a loaded state."""
        progress = self.progress
        previous = self.membership
        workers_before = progress.workers
        commits, lineage = self._before_quorum
        had_state = commits >= 0  # A new worker has -1 until its first quorum.
        self.member.membership = membership
        self._communication = Communication.IDLE
        self.recorder.changes += self.world.take_changes()
        progress.workers = membership.workers
        if self.executor.replica_size > 1 and had_state and progress.lineage != lineage:
            self.rank_state.held_rank = None  # While it was a spare, another worker had its rank.
        self.rank_state.follow(membership, is_loaded=progress.lineage != lineage)
        has_first_shard = self.executor.sharded is None or self.executor.sharded.shard == 0
        has_read_checkpoint = not had_state and self.worker_state.resumed_from >= 0
        if has_read_checkpoint and has_first_shard:
            self.recorder.event({"kind": "resume", "step": progress.step})
            self.recorder.changes += resize_on_resume(workers_before, membership.workers)
        if previous is None or previous.names != membership.names:
            self.partial_results.note_lost_workers(previous, membership)
            self.on_membership_change.call()
            if not self.steps.in_step:
                self.steps.on_ranks_used.call()
        if progress.lineage != lineage:
            self.saver.drop_outdated_batches_end()
            self.on_state_loaded.call()

    def undo_idle_step(self) -> None:
        """Take back a step whose loop body this worker has neither run nor got the result of."""
        if self.worker_state.before_step is not None:
            self.worker_state.restore(self.worker_state.state_without_step())
            self.rank_state.follow_catch_up()
            self.on_state_loaded.call()

    def checkpoint_before_stop(self) -> None:
        """Save this worker's state when it cannot continue. Any of its peers may be gone."""
        self.stop_communicating()
        if self.executor.sharded is not None and self.executor.sharded.collectives.is_spare:
            return
        if self.checkpoints is not None:
            self.undo_idle_step()
            self.checkpoints.write_once(self.saver.view_checkpoint, self.progress.step)

    def enter_collective(self) -> None:
        """Start waiting for peers. The watchdog does not treat a waiting worker as hung."""
        self._communication = Communication.IN_COLLECTIVE
        self.recorder.phase("exchange")

    def exit_collective(self) -> None:
        """Stop waiting for peers. An exception must skip this call, so that no leave is attempted."""
        self._communication = Communication.IDLE

    def stop_communicating(self) -> None:
        """Rule out a graceful leave, because the peers are not where this worker would expect them."""
        self._communication = Communication.STOPPED

    def vote(self) -> None:
        """Raise ``ExchangeFailed`` unless all survivors commit the open collective, which is not a step."""
        if self.executor.sharded is not None:
            self.executor.sharded.collectives.vote()
        elif not self.member.is_alone:
            self.world.vote()

    def end_collective(self, flags: torch.Tensor | None) -> None:
        """Commit a collective that is not a step. ``flags`` is None if it failed."""
        assert self.membership is not None
        self.world.finish_step(flags)
        if flags is not None:
            self.progress.commit(token=self.membership.token)
        self._communication = Communication.IDLE

    def fail(self, call: str, error: Exception) -> None:
        """Record an error that keeps this worker from a collective, and unblock its peers."""
        # Keep only text: the exception would keep every frame of its traceback alive.
        self.pending_error = self.pending_error or f"fleet.{call}() raised {error!r}"
        if not self.member.is_alone:
            self.stop_communicating()
            self.member.disconnect()

    def forget_error(self) -> None:
        """Allow training again after :meth:`fail`, where no samples would be skipped."""
        self.pending_error = ""

    def raise_pending_error(self) -> NoReturn:
        raise UsageError(
            f"Cannot continue training: {self.pending_error} and your loop caught it. Continuing would "
            "skip samples. Handle the error inside the data set or the metric, or let the worker exit."
        )

    @property
    def owes_boundary(self) -> bool:
        """Whether the run is stopping, and this worker goes on alone until it can write the checkpoint."""
        if self.member.lifecycle is not Lifecycle.ACTIVE or self.membership is None:
            return False
        if self.top.is_evaluating and self.world.left and self.world.survivors == 0:
            return True
        is_needed = 0 in self.membership.ranks or self.executor.sharded is not None
        is_last = self.world.left and self.world.survivors == 0 and is_needed
        return self._deferred_stop is not None or (is_last and self.saver.may_have_swapped_weights)

    def defer_stop(self, stop: ResumableStop) -> bool:
        """Keep an error for the next step boundary if its checkpoint has to wait. Return whether."""
        can_wait = self.member.lifecycle is Lifecycle.ACTIVE and self.checkpoints is not None
        # A sharded model cannot go on alone.
        if can_wait and self.executor.replica_size == 1 and self.saver.may_have_swapped_weights:
            self._deferred_stop = stop
            self._communication = Communication.IDLE
        return self._deferred_stop is stop

    def exit_if_all_left(self) -> None:
        """Stop between two epochs' bodies, where a resume repeats nothing."""
        has_groups = self.rounds is not None and not self.steps.are_local  # They leave in a round.
        if self.world.left and self.world.survivors == 0 and not has_groups:
            end_stand_ins()
            self.executor.reshard()
            self.rank_state.begin_collective("train")
            self.exit()

    def exit(self, *, checkpoint: bool = True) -> NoReturn:
        """End the process after a leave that the launcher or a signal asked for."""
        assert self.membership is not None
        self.member.lifecycle = Lifecycle.LEFT
        is_last = self.world.survivors == 0
        self.rank_state.hand_over(has_survivors=not is_last)
        if checkpoint and is_last and self.member.writes_checkpoints:
            self.undo_idle_step()
            self.saver.write_checkpoint(wait=True)
        elif checkpoint and is_last:
            self.saver.back_up_checkpoint()
        self.on_exit.call()
        sharded = self.executor.sharded
        if sharded is not None and sharded.collectives.has_lost_shard:
            # The run continues from that checkpoint if the leaver gets a replacement.
            raise SystemExit(PlannedRestart.exit_code)
        raise SystemExit(ResumableStop.exit_code if is_last else 0)


def _record_checkpoint_event(recorder: RunRecorder, event: dict[str, Any]) -> None:
    if event["kind"] == "note":
        recorder.notify(event, event["text"])
    else:
        recorder.event(event)
