"""Open the script's training data as a source of batches, under the run's policy and overrides."""

from __future__ import annotations

from dataclasses import replace

from shoal.data.epoch_readers import (
    DatasetReader,
    EpochReader,
    LiveStreamReader,
    NoDataReader,
    StreamReader,
)
from shoal.data.loaders import LoaderSettings
from shoal.data.sampler_shares import keep_shares
from shoal.distributed.control.overrides import RunOverrides
from shoal.distributed.single import SingleWorld
from shoal.distributed.transfer.serialization import copy_to_host
from shoal.fleet.batches.data_check import DataCheck
from shoal.fleet.batches.source import BatchSource, ShardSource
from shoal.fleet.session import WorkerSession
from shoal.fleet.step.batch_policy import BatchPolicy, find_imposed_policy


class BatchSources:
    """Keeps the reader, and so its loader processes, while the script passes the same data.

    Attributes:
        data_check: Compares the data with the peers' and with the run's.
    """

    def __init__(
        self, session: WorkerSession, policy: BatchPolicy, overrides: RunOverrides
    ) -> None:
        self._session = session
        self._progress = session.progress
        self._policy = policy
        self._overrides = overrides
        self._reader: EpochReader | None = None
        is_private = isinstance(session.world, SingleWorld) and session.checkpoints is None
        self.data_check = DataCheck(session.progress, is_needed=not is_private)

    def open(
        self,
        settings: LoaderSettings,
        *,
        local_batch: int | None,
        micro_batch: int | None,
        limit_steps: int | None,
        to_device: bool,
    ) -> BatchSource:
        """Take the arguments of :meth:`shoal.Fleet.source`."""
        session = self._session
        if session.has_default_group:
            settings = replace(settings, padded_ranks=self._overrides.world_size or 0)
        keep_shares(settings.dataset if settings.is_stream else settings.sampler)
        if to_device and not settings.is_loader and session.device.type == "cuda":
            settings = replace(settings, pin_memory=True)
        if self._reader is None or not self._reader.settings.matches(settings):
            reader = self._create_reader(settings)
            if self._reader is not None:
                reader.follow(self._reader)
            self._reader = reader
        if (most := self._overrides.epoch_steps) is not None:
            limit_steps = most if limit_steps is None else min(limit_steps, most)
        is_shard = settings.worker_data == "shard" and not settings.is_stream
        make = ShardSource if is_shard else BatchSource
        return make(
            self._reader,
            self._progress,
            self._policy,
            self.data_check,
            can_resize=session.rounds is None,
            local_batch=local_batch,
            micro_batch=micro_batch,
            limit_steps=limit_steps,
            growth=session.length.growth,
            to_device=to_device,
        )

    def _create_reader(self, settings: LoaderSettings) -> EpochReader:
        session = self._session
        if not settings.is_stream:
            return DatasetReader(settings, self._progress, keeps_ranks=session.has_default_group)
        if not settings.replayable:
            return LiveStreamReader(settings, self._progress)
        return StreamReader(
            settings,
            self._progress,
            busy=session.recorder.busy,
            check_state=lambda state: copy_to_host(state, "stream"),
        )

    def open_empty(self, local_batch: int) -> BatchSource:
        """Return the source of a script that draws its own batches."""
        return BatchSource(
            NoDataReader(self._progress),
            self._progress,
            self._policy,
            self.data_check,
            can_resize=True,
            local_batch=local_batch,
            micro_batch=None,
            limit_steps=None,
        )

    def require_whole_steps(self, source: BatchSource) -> None:
        """A DDP script knows nothing of the command line's batch policy, so it keeps DDP's steps."""
        is_imposed = find_imposed_policy(self._overrides) is not None
        source.require_whole_steps(follows_ddp=is_imposed and self._session.has_default_group)

    def close(self) -> None:
        """Stop the loader processes. The next source starts new ones."""
        if self._reader is not None:
            self._reader.close()
            self._reader = None
