"""Write a checkpoint before a split batch gives a worker more samples than it has had before."""

from __future__ import annotations

import math

from shoal.fleet.session import WorkerSession


class ShrinkCheckpoint:
    """Such a step may run out of memory on all workers, and its state is then not whole on any.

    The checkpoint takes the place of the next periodic one, and is written in the background too. A worker
    that fails completes it before it exits.
    """

    def __init__(self, session: WorkerSession) -> None:
        self._session = session
        self._fewest_workers = math.inf

    def write_if_due(self, workers: int) -> None:
        """Call it at a step boundary, with the workers of the next step."""
        session = self._session
        first, checkpoints = session.executor.scaling.first_step, session.checkpoints
        if first is None or workers >= min(first.workers, self._fewest_workers):
            return
        self._fewest_workers = workers
        step = session.progress.step
        # The writers of a sharded checkpoint agree on it in a step.
        is_writer = session.member.is_writer and session.has_equal_replicas
        if checkpoints is None or not (is_writer and step):
            return
        # The peers would wait for the rest of a write in progress, which holds a recent step anyway.
        if not (checkpoints.is_writing or checkpoints.has_step(step)):
            session.saver.write_checkpoint(wait=False)
