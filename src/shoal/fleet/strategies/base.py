"""The interface between the training loop and a way of synchronizing workers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from torch import nn

from shoal.distributed.base import Membership
from shoal.fleet.progress import StopPoint
from shoal.fleet.rounds.driver import SyncDriver
from shoal.fleet.rounds.output_model import Which
from shoal.fleet.session import Collective, WorkerSession
from shoal.fleet.source import BatchSource
from shoal.fleet.step.plan import StepPlan


class SyncStrategy(ABC):
    """Decide which samples this worker trains, and when and how it communicates.

    In each epoch the loop calls :meth:`start_epoch`, and then for every step :meth:`next_step`,
    :meth:`commit_step` or :meth:`abort_step`, and :meth:`end_step`.
    """

    def __init__(self, session: WorkerSession) -> None:
        self.session = session
        self.progress = session.progress

    @property
    def membership(self) -> Membership:
        """The last known membership. The first use joins the fleet."""
        return self.session.membership or self.begin("open")

    @property
    def is_writer(self) -> bool:
        """Whether this worker writes its world's checkpoints and events. Each group has one."""
        is_first = self.membership.ranks[0] == 0
        return is_first and (not self.session.has_left or self.session.world.survivors == 0)

    @property
    def is_primary(self) -> bool:
        """Whether this is the run's one primary worker."""
        return self.is_writer

    @property
    def is_run_over(self) -> bool:
        """Whether the whole run has ended, given that this worker's world has."""
        return True

    @property
    def rule_driver(self) -> SyncDriver | None:
        """The sync rule's driver, or None if replicas are always equal."""
        return None

    @abstractmethod
    def begin(self, kind: Collective) -> Membership:
        """Finish pending communication and start a collective; see :meth:`WorkerSession.begin`."""

    @property
    def source(self) -> BatchSource:
        assert self.session.source is not None
        return self.session.source

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Unblock the peers if the user's sampler or stream raises an error."""
        if self.source.ends_early:  # lets the watchdog see a stream that hangs
            self.session.recorder.phase("compute")
        try:
            yield
        except Exception as error:
            self.fail("batches", error)
            raise

    def set_source(self, source: BatchSource) -> None:
        """Select the next epoch's data. Does not communicate."""
        self.session.source = source
        source.start_epoch()

    @abstractmethod
    def start_epoch(self) -> None:
        """Join the epoch that the fleet is training."""

    @abstractmethod
    def next_step(self) -> StepPlan | None:
        """Open the next step, or return None at the end of the epoch or after a stop."""

    @abstractmethod
    def upcoming(self, plan: StepPlan, index: int) -> Iterable[tuple[int, int]]:
        """Predict the positions that this worker reads after micro-batch ``index``."""

    @abstractmethod
    def commit_step(self) -> bool:
        """Apply the open step and return True, or discard it if its collective failed."""

    @abstractmethod
    def run_idle_step(self) -> None:
        """Take part in the open step without samples."""

    @abstractmethod
    def abort_step(self) -> None:
        """Discard the open step. Its samples are drawn again."""

    @property
    @abstractmethod
    def can_abort(self) -> bool:
        """Whether the open step's gradients have not been sent to any peer."""

    @abstractmethod
    def end_step(self, *, checkpoint: bool) -> None:
        """Run what has to follow the user's loop body: a catch-up, and a checkpoint if allowed."""

    @property
    @abstractmethod
    def is_epoch_over(self) -> bool:
        """Whether the last step finished the epoch."""

    @abstractmethod
    def stop(self, point: StopPoint) -> None:
        """Stop training on all workers."""

    @abstractmethod
    def leave(self, *, mid_step: bool = False) -> None:
        """Leave gracefully. With ``mid_step``, also abort the open step."""

    def leave_before_evaluation(self) -> None:
        """Leave at a point where the peers usually evaluate next."""
        self.leave()

    def complete_leave(self) -> None:  # noqa: B027 - optional hook
        """Finish a leave that was deferred until the script's next call."""

    @abstractmethod
    def finalize(self) -> None:
        """Run the final barrier, after which every worker has the output model."""

    def model_for_eval(self, which: Which | None) -> nn.Module:
        """Return the module to evaluate. May communicate."""
        return self.session.executor.model

    def evaluates_locally(self, which: Which | None) -> bool:
        """Whether this worker has to evaluate the model without its peers."""
        return False

    def model_for_save(self, which: Which | None) -> nn.Module:
        """Return the module to save. Does not communicate."""
        return self.session.executor.model

    def disconnect(self) -> None:
        """Close the connections, so that peers continue without this worker. Idempotent."""
        self.session.world.close()

    def fail(self, call: str, error: Exception) -> None:
        """Record an error that keeps this worker from a collective, and unblock its peers."""
        session = self.session
        # Keep only text: the exception would keep every frame of its traceback alive.
        session.pending_error = session.pending_error or f"fleet.{call}() raised {error!r}"
        if not session.is_alone:
            session.stop_communicating()
            self.disconnect()

    def close(self) -> None:
        """Disconnect and release threads and sockets. Idempotent."""
        self.disconnect()
