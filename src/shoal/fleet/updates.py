"""``fleet.updates``: the loop of a script that draws its own batches."""

from __future__ import annotations

import logging
from collections.abc import Generator, Iterator
from contextlib import closing
from typing import Any

from shoal.distributed.virtual import VirtualWorld
from shoal.errors import UsageError
from shoal.fleet.loop import TrainingLoop
from shoal.fleet.session import WorkerSession
from shoal.fleet.step.batch_policy import BatchPolicy

_log = logging.getLogger(__name__)


def number_updates(loop: TrainingLoop, steps: Generator[Any], local_batch: int) -> Iterator[int]:
    """Yield the number of each of the ``steps``, whose batches are empty."""
    session = loop.session
    with closing(steps):
        for _ in steps:
            membership = loop.strategy.membership
            if _has_changed_batch(session, local_batch, membership.workers):
                _log.warning(
                    "The global batch has changed with the number of workers, now %d, or with "
                    "local_batch. fleet.updates() does not split the script's data again, so a loader "
                    "that was built for another number of ranks skips or repeats samples. To wait "
                    "for a replacement instead, fix the size, as in --workers 4:4.",
                    membership.workers,
                )
            loop.generators.start_step(membership.ranks[0])
            yield session.progress.step


def check_own_batches(session: WorkerSession, policy: BatchPolicy) -> None:
    """Refuse the settings under which shoal would have to deal out the batches."""
    if session.rounds is not None and not session.steps.are_local:
        setting = "--groups"
    elif isinstance(session.world, VirtualWorld):
        setting = "virtual workers"
    elif policy.name != "proportional":
        setting = f"the {policy.name} batch policy"
    else:
        return
    raise UsageError(
        f"fleet.updates() does not work with {setting}, because the script draws its own batches. "
        "Remove that setting, or pass the data to fleet.steps() and call fleet.backward()."
    )


def _has_changed_batch(session: WorkerSession, local_batch: int, workers: int) -> bool:
    if session.steps.are_local:  # Only sync points count the samples.
        first = session.executor.scaling.first_step
        return first is not None and first.workers != workers
    return session.progress.cursor != session.progress.step * local_batch * workers
