"""Checkpoints and model files of a sharded run, which its shards write without a collective.

Any holder of a shard may write that shard's part of a pending checkpoint: the first to claim it does, and
another takes over if it stalls. Whoever finds all parts finished publishes the checkpoint in the same way. See
:mod:`shoal.distributed.control.checkpoint_store` for the invariant.

All parts go to the supervisor's run directory, over HTTP from a machine that does not share it. A worker that
has lost the supervisor writes to its own machine's, where the checkpoint is whole if all shards are there.
"""

from __future__ import annotations

import hashlib
import itertools
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from shoal._support.dtensors import is_sharded
from shoal._support.progress import note_progress
from shoal._support.worker_env import worker_env
from shoal.distributed.control.checkpoint_service import SupervisorCheckpoints
from shoal.distributed.control.checkpoint_store import (
    WHOLE,
    CheckpointDirectory,
    CheckpointStore,
    PendingStatus,
    name_step,
)
from shoal.distributed.control.failover import check_lease, find_lease
from shoal.errors import ResumableStop
from shoal.fleet.checkpoint.checkpointer import (
    CLAIM_SECONDS,
    Checkpointer,
    check_finite,
    count_completed_epochs,
)
from shoal.fleet.checkpoint.dcp_files import (
    PartWriter,
    ShardedFiles,
    describe_whole,
    name_part,
    open_checkpoint,
)
from shoal.fleet.checkpoint.resharding import Layout, read_state

PATIENCE_SECONDS = 60.0
"""How long a worker waits for other shards while none of them writes."""
_POLL_SECONDS = 0.05


class MissingShard(OSError):
    """No holder of some shard has written its part."""


class _StallClock:
    """Measures for how long a value has not changed."""

    def __init__(self) -> None:
        self._value: object = None
        self._since = time.monotonic()

    def read(self, value: object) -> float:
        if value != self._value:
            self._value = value
            self._since = time.monotonic()
            note_progress()  # that of the worker that this one waits for
        return time.monotonic() - self._since


class _Contribution:
    """One worker's work on the ``pending`` checkpoint, until that is whole or ``is_published``.

    Args:
        earlier: a pending checkpoint that other shards may have to complete before they begin this one.
    """

    def __init__(
        self,
        store: CheckpointStore,
        pending: str,
        layout: Layout,
        write: Callable[[str], None],
        is_published: Callable[[], bool] = lambda: False,
        earlier: str = "",
    ) -> None:
        self._earlier = earlier
        self._store = store
        self._pending = pending
        self._part = name_part(layout.shard)
        self._all_parts = [name_part(shard) for shard in range(layout.shards)]
        self._write = write
        self._is_published = is_published

    def run(self, *, wait: bool, publish: Callable[[str], None] | None = None) -> None:
        """See to it that this shard's part is finished, and with ``wait`` that all are.

        The status is read anew each time, so a part that a lost supervisor took along is written again.

        Args:
            publish: called with a draft of the whole, unless another worker makes progress with one.
        """
        own_clock, all_clock = _StallClock(), _StallClock()
        while True:
            status = self._store.inspect(self._pending)
            if self._is_published():  # Ask last, since publishing removes the parts.
                return
            missing = [part for part in self._all_parts if part not in status["parts"]]
            if self._part in missing:
                if draft := self._claim(self._part, status, own_clock):
                    self._write_part(draft)
                    continue
            elif not missing and publish is not None:
                if draft := self._claim(WHOLE, status, own_clock):
                    publish(draft)
                    return
            elif not (missing and wait):
                return
            else:
                _check_failures(status, missing)
                earlier = self._store.inspect(self._earlier) if self._earlier else None
                if all_clock.read((status, earlier)) > PATIENCE_SECONDS:
                    raise MissingShard(
                        f"no worker has written {', '.join(missing)} for {PATIENCE_SECONDS:g} s"
                    )
            time.sleep(_POLL_SECONDS)

    def _claim(self, part: str, status: PendingStatus, clock: _StallClock) -> str | None:
        """Return a new draft of ``part``, unless another worker is at work on one."""
        drafts = _select(status["drafts"], part)
        if drafts and clock.read(drafts) <= CLAIM_SECONDS:
            return None
        taken = status["drafts"].keys() | status["errors"].keys()
        attempts = (f"{part}.{number}" for number in itertools.count())
        draft = f"{self._pending}/{next(name for name in attempts if name not in taken)}"
        return draft if self._store.claim(draft) else None

    def _write_part(self, draft: str) -> None:
        name = draft.rpartition("/")[2]
        try:
            self._write(draft)
            self._store.finish(draft, f"{self._pending}/{self._part}")
        except Exception as error:
            is_gone = name not in self._store.inspect(self._pending)["drafts"]
            if not (is_gone and isinstance(error, OSError)):  # A new supervisor lacks the draft.
                _abandon(self._store, draft, error)
                raise


def _select(attempts: Mapping[str, Any], part: str) -> dict[str, Any]:
    return {name: value for name, value in attempts.items() if name.startswith(f"{part}.")}


def _check_failures(status: PendingStatus, missing: Iterable[str]) -> None:
    for part in missing:
        errors = _select(status["errors"], part)
        if errors and not _select(status["drafts"], part):
            raise OSError(f"{part}: {errors[max(errors)]}")


def _abandon(store: CheckpointStore, draft: str, error: Exception) -> None:
    with suppress(OSError):  # Those who wait then time out.
        store.abandon(draft, str(error))


class ShardedCheckpointer(Checkpointer):
    """Writes and loads one of ``shards`` shards of the run's checkpoints."""

    def __init__(
        self, directory: Path, shard: int, shards: int, *, every_seconds: float | None
    ) -> None:
        super().__init__(directory, every_seconds=every_seconds)
        self._layout = Layout(shard, shards)
        self._local = CheckpointDirectory(directory, check_lease)
        self._supervisor = SupervisorCheckpoints.find(directory)
        self._written_step = -1
        self._last_periodic: tuple[int, str] | None = None
        self._may_lack_shards = False

    @property
    def _store(self) -> CheckpointStore:
        is_shared = worker_env.supervisor_file is None or find_lease()
        return self._local if is_shared or self._supervisor is None else self._supervisor

    def load_at_start(self, start: str, find_layout: Callable[[], Layout]) -> dict[str, Any] | None:
        # A shard reads only its rows, so it could not see the damage that makes another skip a checkpoint.
        name = (self._supervisor or self._local).choose(start)
        if not name:
            return None
        layout = replace(find_layout(), shard=self._layout.shard, shards=self._layout.shards)
        return read_state(open_checkpoint(self._store, name), layout)

    def has_step(self, step: int) -> bool:
        return self._written_step == step

    def write(self, snapshot: Callable[[], Mapping[str, Any]], step: int, *, wait: bool) -> None:
        """With ``wait``, block until the checkpoint is whole, which depends on the other shards."""
        with self.long_operation() if wait else nullcontext():
            super().write(snapshot, step, wait=wait)

    @contextmanager
    def writing_final(self, snapshot: Callable[[], Mapping[str, Any]], step: int) -> Iterator[None]:
        """Write before the block, which waits for the other shards too."""
        self.write(snapshot, step, wait=True)
        yield

    def write_once(self, snapshot: Callable[[], Mapping[str, Any]], step: int) -> None:
        """Write this shard's part unless another holder does. The other shards may have none left."""
        self.close()
        self._may_lack_shards = True
        try:
            self.write(snapshot, step, wait=True)
        finally:
            self._may_lack_shards = False

    def back_up(
        self, snapshot: Callable[[], Mapping[str, Any]], progress: Mapping[str, Any]
    ) -> None:
        """Wait for a checkpoint that other holders write. Take a snapshot and join them only if they stall."""
        step = progress["step"]
        pending, history = self._identify({"progress": progress}, step)
        clock = _StallClock()
        with self.long_operation(), suppress(OSError, ResumableStop):  # The write deals with these.
            while clock.read(status := self._store.inspect(pending)) <= CLAIM_SECONDS:
                if _is_published(self._store, step, history):
                    self._written_step = step
                    return
                if status["errors"]:  # The writers report them.
                    return
                time.sleep(_POLL_SECONDS)
        self.write(snapshot, step, wait=True)

    def close(self) -> None:
        super().close()
        if self._supervisor is not None:
            self._supervisor.close()

    def export(
        self,
        weights: Mapping[str, Any],
        step: int,
        key: str,
        consume: Callable[[dict[str, Any]], None] | None,
    ) -> None:
        """Pass the DTensors of a state dict through files, to the one worker that has ``consume``.

        Args:
            key: identifies the call, which some holder of each shard must make too.
            consume: gets ``weights`` with a ``StoredTensor`` in place of each DTensor.

        Raises:
            OSError: A part could not be written, or ``MissingShard`` if nobody has tried.
        """
        store = self._store
        pending = self._name_pending(step, key, "weights")
        distributed = {name: value for name, value in weights.items() if is_sharded(value)}

        def write(draft: str) -> None:
            PartWriter(store, draft, self._layout.shard, lambda: None).write(distributed)

        try:
            _Contribution(store, pending, self._layout, write).run(wait=consume is not None)
            if consume is not None:
                files = ShardedFiles.from_pending(store, pending, self._layout.shards)
                consume({**weights, **files.open_state(0)})
        finally:
            if consume is not None:
                store.empty(pending)

    def _name_pending(self, step: int, key: object, kind: str) -> str:
        digest = hashlib.blake2b(repr((key, self._layout.shards)).encode(), digest_size=8)
        return f".{name_step(step)}.{digest.hexdigest()}.{kind}"

    def _identify(self, tree: Mapping[str, Any], step: int) -> tuple[str, dict[str, Any]]:
        """Return the name of a state's pending checkpoint, and the history for its manifest."""
        progress = tree["progress"]
        history = {"steps": progress["row"], "epochs": count_completed_epochs(tree)}
        return self._name_pending(step, (progress["lineage"], history), "part"), history

    def _check_last_periodic(self, store: CheckpointStore) -> None:
        """Nobody waits for a periodic checkpoint, but all of its writers have ended before the next."""
        if self._last_periodic is None:
            return
        step, pending = self._last_periodic
        found = len(store.inspect(pending)["parts"])
        if 0 < found < self._layout.shards and store.read_history(step) is None:
            error = MissingShard(
                f"only {found} of {self._layout.shards} shards reached {self.directory}. Unless a worker "
                "failed, the machines do not share it: omit run_dir from shoal.init"
            )
            self._note_failure(step, error)

    def _is_stored(self, tree: Mapping[str, Any], step: int) -> bool:
        return False  # The writing thread finds out, since that may take a call to the supervisor.

    def _write(self, tree: Mapping[str, Any], step: int, *, is_periodic: bool = False) -> None:
        try:
            try:
                wait = not (is_periodic or self._may_lack_shards)
                self._contribute(self._store, tree, step, wait=wait, is_periodic=is_periodic)
            except ResumableStop:
                self._contribute(self._local, tree, step, wait=False, is_periodic=is_periodic)
        except MissingShard as error:
            advice = "With a sharded model, call fleet.checkpoint() on all workers or on none"
            self._note_failure(step, MissingShard(f"{error}. {advice}"))
        except Exception as error:
            self._note_failure(step, error)
        else:
            self._written_step = step

    def _contribute(
        self,
        store: CheckpointStore,
        tree: Mapping[str, Any],
        step: int,
        *,
        wait: bool,
        is_periodic: bool,
    ) -> None:
        pending, history = self._identify(tree, step)
        is_published = partial(_is_published, store, step, history)
        if is_periodic:
            self._check_last_periodic(store)

        def write(draft: str) -> None:
            check_finite(tree)
            PartWriter(store, draft, self._layout.shard, self._on_progress).write(tree)

        def publish(draft: str) -> None:
            try:
                describe_whole(store, pending, draft, self._layout.shards, history)
                store.publish(draft, step)
            except Exception as error:
                _abandon(store, draft, error)
                raise
            if is_periodic:
                self._note_success(step)

        earlier = self._last_periodic[1] if self._last_periodic else ""
        contribution = _Contribution(store, pending, self._layout, write, is_published, earlier)
        try:
            contribution.run(wait=wait, publish=publish)
        except (OSError, ValueError):
            if not is_published():  # Publishing removes the drafts of slower holders.
                raise
        self._last_periodic = (step, pending) if is_periodic else None


def _is_published(store: CheckpointStore, step: int, history: Mapping[str, Any]) -> bool:
    stored = store.read_history(step)
    if stored is None or stored["steps"] != history["steps"]:
        return False
    return stored["epochs"] >= history["epochs"]  # An epoch can complete without a step.
