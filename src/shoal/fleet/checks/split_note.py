"""Say at the start of a run with a split batch how much memory a shrink can take."""

from __future__ import annotations

import math

from shoal.fleet.session import WorkerSession


class SplitNote:
    """Call it before each step. Rank 0 reports before the launch's first one, which may not fit."""

    def __init__(self, session: WorkerSession) -> None:
        self._session = session
        self._has_run = False

    def __call__(self) -> None:
        session = self._session
        source, plan = session.epochs.source, session.steps.plan
        if self._has_run or source is None or plan is None:
            return
        self._has_run = True
        if 0 not in plan.membership.ranks:
            return
        samples, workers = source.batching.pass_samples, plan.membership.workers
        fewest = max(session.world.min_workers or workers, session.executor.replica_size)
        now, largest = math.ceil(samples / workers), math.ceil(samples / fewest)
        text = f"The global batch stays {plan.global_batch}. A worker's batch has {now} samples"
        if fewest < workers:
            text += f", and {largest} at the minimum of {fewest} worker(s)"
            text += ", so the loss must be a mean over the batch"
            if session.executor.norm.layers and not session.executor.synchronizes_norm:
                text += ". BatchNorm normalizes over that batch"
        session.recorder.event({"kind": "note", "text": f"{text}."})
