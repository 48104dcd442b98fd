"""Choose the option with which a message advises holding the global batch."""

from __future__ import annotations

from shoal._support.worker_env import worker_env
from shoal.data.epoch_readers import NoDataReader
from shoal.fleet.batches.source import BatchSource, ShardSource
from shoal.fleet.session import WorkerSession


def has_own_data(source: BatchSource) -> bool:
    """Whether each worker chooses its own samples, so that shoal cannot deal them out."""
    return isinstance(source, ShardSource) or isinstance(source.reader, NoDataReader)


def can_split_batch(session: WorkerSession, source: BatchSource) -> bool:
    """Whether the run would also work under ``split:N``."""
    settings = source.reader.settings
    is_divisible = not settings.is_prebatched or getattr(settings.sampler, "can_be_split", False)
    steps_together = session.rounds is None and not worker_env.has_groups
    return is_divisible and steps_together and not has_own_data(source)


def name_hold_option(
    session: WorkerSession, source: BatchSource, batch: int | str, *, is_launched: bool = True
) -> str:
    """Return the option, or the argument of ``shoal.init``, that holds ``batch``, or "" if none can."""
    is_divided = isinstance(batch, str) or batch % source.batching.passes == 0
    if is_divided and can_split_batch(session, source):
        return f"--batch-policy split:{batch}" if is_launched else f'batch_policy="split:{batch}"'
    # A plain loop with several backward passes makes its own updates.
    if has_own_data(source) or session.executor.reducer.is_released:
        return ""
    return f"--global-batch {batch}" if is_launched else f'batch_policy="constant:{batch}"'
