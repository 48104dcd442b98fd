"""Write atomic, checksummed checkpoints in a background thread, in the format of torch DCP.

``RUN/checkpoints/step-000000001234/`` holds DCP's files (each tensor under a name such as
``model.0.weight``), ``state.json`` (everything else, and where the tensors belong) and
``manifest.json`` (the sizes and SHA-256 sums of the other files). A checkpoint is written under a
temporary name, synced and renamed. One that is damaged later is skipped in favor of the previous
one. Checkpoints do not depend on the number of workers, and the primary writes them. If the run
cannot continue, any survivor may: it claims the step by creating a directory.

A large final checkpoint is *provisional* at first, so that the script waits neither for the disk nor for
SHA-256. It has its name and can be read, with a CRC-32 of its tensors. A thread then syncs it and completes its
manifest.

Format 2 keeps large frozen parameters outside DCP's files (:mod:`shoal.fleet.checkpoint.frozen`). A checkpoint
without them has format 1. A sharded run writes format 3 (:mod:`shoal.fleet.sharding.checkpointer`).

DCP's ``.metadata`` file is a pickle. It is loaded with an allowlist of types.
"""

from __future__ import annotations

import json
import logging
import math
import os
import pickle
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from shoal._support.fs import sync_path
from shoal._support.progress import note_progress
from shoal._support.tensors import is_dense
from shoal._support.trees import list_tensors
from shoal._support.worker_env import worker_env
from shoal._support.worker_thread import WorkerThread
from shoal.distributed.control.checkpoint_store import (
    DAMAGE,
    KEPT,
    CheckpointDirectory,
    NoReadableCheckpoint,
    check_files,
    complete_manifest,
    list_checkpoints,
    name_step,
    warn_about_damage,
)
from shoal.distributed.control.failover import check_lease, find_lease
from shoal.distributed.transfer.serialization import (
    unflatten_state,
)
from shoal.errors import UsageError
from shoal.fleet.checkpoint.dcp_files import open_checkpoint, write_checkpoint
from shoal.fleet.checkpoint.frozen import (
    FrozenTracker,
)
from shoal.fleet.checkpoint.interval import (
    COST_SHARE,
    MIN_SECONDS,
    choose_interval,
    estimate_interval,
)
from shoal.fleet.checkpoint.resharding import Layout, read_state
from shoal.fleet.state.finite import is_finite
from shoal.fleet.state.staging import LARGE_STATE_BYTES, CpuThrottle, free_disk_bytes

logger = logging.getLogger(__name__)

_CLAIM_ATTEMPTS = 3
CLAIM_SECONDS = 15.0
"""A writer that shows no progress for this long is replaced."""
_ANNOUNCED_GROWTH = 1.5
_AWAITED_THREADS = 2


class Checkpointer:
    """Writes and loads the checkpoints of one run.

    Args:
        every_seconds: The interval, or None to let it follow from a checkpoint's cost.

    Attributes:
        on_event: Receives a ``checkpoint`` event for each completed background write, a
            ``checkpoint_failed`` event for any failed write, and a ``note`` for the user. It is called on
            the training thread.
        long_operation: Wraps the waits for other workers' writes.
        is_planned: Whether :meth:`plan` has been called.
    """

    def __init__(self, directory: Path, *, every_seconds: float | None) -> None:
        self.directory = directory
        self.is_planned = False
        self._layout = Layout()
        self._is_interval_given = every_seconds is not None
        self._interval_seconds = MIN_SECONDS if every_seconds is None else every_seconds
        self._announced_seconds = 0.0
        self._write_started_at = 0.0
        self._is_abandoned = False
        self._is_awaited = False
        self._last_write = time.monotonic()
        self._thread: threading.Thread | None = None
        self._completion: threading.Thread | None = None
        self._is_provisional = False
        self._threads = 1
        self._throttle = CpuThrottle()
        self._writer_id = os.urandom(6).hex()  # Process ids repeat across machines.
        self._claim: Path | None = None
        self._damaged: set[Path] = set()
        self._events: deque[dict[str, Any]] = deque()
        self.on_event: Callable[[dict[str, Any]], None] = lambda event: None
        self.long_operation: Callable[[], AbstractContextManager[None]] = nullcontext
        self._frozen = FrozenTracker(directory)

    def newest_step(self) -> int:
        """Return the step of the newest complete checkpoint, or -1."""
        found = self._list_complete()
        return int(found[-1].name.removeprefix("step-")) if found else -1

    def has_step(self, step: int) -> bool:
        """Return whether a write of ``step`` that this worker has waited for has succeeded."""
        # A later one may be damaged, which only the worker that tried to load it knows.
        return self.directory / name_step(step) in self._list_complete()

    def load_at_start(self, start: str, find_layout: Callable[[], Layout]) -> dict[str, Any] | None:
        """Load the state that the run continues from, if it has one. Only shards need the arguments."""
        return self.load_newest() if self.newest_step() >= 0 else None

    def back_up(
        self, snapshot: Callable[[], Mapping[str, Any]], progress: Mapping[str, Any]
    ) -> None:
        """Stand in for the writer of a checkpoint if it stalls. Only the holders of a shard do."""

    def load_newest(self) -> dict[str, Any]:
        """Load all of the newest checkpoint that is not damaged, or raise UsageError if there is none."""
        store = CheckpointDirectory(self.directory)
        for path in reversed(self._list_complete()):
            try:
                check_files(path)
                return read_state(open_checkpoint(store, path.name), Layout())
            except UsageError:
                raise
            except (*DAMAGE, RuntimeError, EOFError, pickle.UnpicklingError) as error:
                self._damaged.add(path)
                warn_about_damage(path, error)
        raise NoReadableCheckpoint(self.directory)

    def plan(self, trained: Sequence[Tensor], frozen: Sequence[Tensor]) -> None:
        """Choose the first interval and check the disk, given the large tensors of a worker that writes."""
        self.is_planned = True
        trained = list(filter(is_dense, trained))
        frozen = list(filter(is_dense, frozen))
        self._set_interval(estimate_interval([*trained, *frozen]))
        # The oldest is removed only once a new one is complete.
        own_bytes = (KEPT + 1) * sum(t.nbytes for t in trained) + sum(t.nbytes for t in frozen)
        needed_bytes = self._layout.shards * own_bytes
        with suppress(OSError):  # The write reports an unusable directory.
            statuses = map(Path.stat, self.directory.glob("step-*/*"))
            stored_bytes = sum({status.st_ino: status.st_size for status in statuses}.values())
            room_bytes = free_disk_bytes(self.directory) + stored_bytes
            if needed_bytes > max(room_bytes, LARGE_STATE_BYTES):
                self._note(
                    f"Warning: {KEPT} checkpoints and a new one need {needed_bytes / 1e9:.1f} GB, but "
                    f"{self.directory} has room for {room_bytes / 1e9:.1f} GB. Free some space, or "
                    "choose another run directory."
                )

    def _set_interval(self, seconds: float) -> None:
        if self._is_interval_given:
            return
        self._interval_seconds = seconds
        if seconds > max(MIN_SECONDS, _ANNOUNCED_GROWTH * self._announced_seconds):
            self._announced_seconds = seconds
            option = "--checkpoint-every" if worker_env.is_launched else "checkpoint_seconds="
            self._note(
                f"Checkpoints are now about {seconds:.0f} s apart, so that they take at most "
                f"{COST_SHARE:.0%} of the run. Pass {option} to choose the interval."
            )

    def _note(self, text: str) -> None:
        if self._layout.shard == 0:
            self._events.append({"kind": "note", "text": text})

    @property
    def is_due(self) -> bool:
        """Whether the interval has passed and the previous write has finished."""
        self._report()
        return not self.is_writing and time.monotonic() - self._last_write >= self._interval_seconds

    @property
    def is_writing(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def write(self, snapshot: Callable[[], Mapping[str, Any]], step: int, *, wait: bool) -> None:
        """Take a snapshot now and write it in a thread. With ``wait``, block until that ends.

        The snapshot may refer to live frozen parameters, and with ``wait`` to any live tensor.
        """
        with self._abandoning_on_error(is_live=wait):
            self._begin(snapshot, step, wait=wait)
            if wait:
                self.close()

    @contextmanager
    def writing_final(self, snapshot: Callable[[], Mapping[str, Any]], step: int) -> Iterator[None]:
        """Like :meth:`write` with ``wait``, but run a block meanwhile. The result may be provisional."""
        with self._abandoning_on_error(is_live=True):
            self._begin(snapshot, step, wait=True, is_final=True)
            yield
            self.close()
        if self._is_provisional and self.has_step(step):
            # The thread must not refer to this object, which would keep a closed fleet's model alive.
            complete = partial(_complete, self.directory, step, frozenset(self._damaged))
            self._completion = WorkerThread(target=complete, name="shoal-checkpoint", daemon=False)
            self._completion.start()

    @contextmanager
    def _abandoning_on_error(self, *, is_live: bool) -> Iterator[None]:
        try:
            yield
        except BaseException:
            # The script may catch an interrupt, and change the tensors that are being written.
            if is_live and self._is_awaited:
                self._is_abandoned = True
            raise

    def _begin(
        self,
        snapshot: Callable[[], Mapping[str, Any]],
        step: int,
        *,
        wait: bool,
        is_final: bool = False,
    ) -> None:
        self.close()
        self.await_completion()
        self._is_provisional = False
        self._last_write = time.monotonic()
        started = time.thread_time()
        tree = snapshot()
        if self._is_stored(tree, step):
            return
        is_large = sum(t.nbytes for t in list_tensors(tree)) >= LARGE_STATE_BYTES
        tree = self._frozen.mark(tree, is_awaited=wait)
        self._throttle = CpuThrottle(spent_seconds=time.thread_time() - started)
        # The throttle only keeps a long write from slowing the steps beside it.
        if wait or not is_large:
            self._throttle.lifted.set()
        self._is_abandoned = False
        self._is_awaited = wait
        self._threads = _AWAITED_THREADS if wait and is_large else 1
        self._is_provisional = is_final and is_large and self._may_be_provisional(step)
        self._start(tree, step, is_periodic=not wait, is_measured=is_large and not wait)

    def _may_be_provisional(self, step: int) -> bool:
        """Only the end of a command shows that it is complete, and a bucket names files by their SHA-256.

        Nor may it replace a checkpoint that is on the disk.
        """
        is_local_command = worker_env.is_launched and not worker_env.bucket_url
        return is_local_command and not (self.directory / name_step(step)).exists()

    def await_completion(self) -> None:
        """Wait until a provisional checkpoint is on the disk. The interpreter's exit does so too."""
        if self._completion is not None:
            self._completion.join()
            self._completion = None

    def write_once(self, snapshot: Callable[[], Mapping[str, Any]], step: int) -> None:
        """Write and wait, unless another worker that stops at the same step does so.

        If that worker fails or stalls, the next one tries.
        """
        launch = Path(find_lease()).name
        for attempt in range(_CLAIM_ATTEMPTS):
            claim = self.directory / f".{name_step(step)}{launch}.{attempt}.part"
            try:
                claim.mkdir(parents=True)
            except FileExistsError:
                await_claim(claim)
                # A resume may have skipped a damaged checkpoint of the same step.
                if self.has_step(step) and _is_intact(self.directory / name_step(step)):
                    return
                continue
            except OSError:
                pass  # the write reports a full or read-only disk
            self._claim = claim
            try:
                return self.write(snapshot, step, wait=True)
            finally:
                self._claim = None
                with suppress(OSError):
                    claim.rmdir()

    def _is_stored(self, tree: Mapping[str, Any], step: int) -> bool:
        return _is_up_to_date(self.directory / name_step(step), tree)

    def _touch_claim(self) -> None:
        if (claim := self._claim) is not None:
            with suppress(OSError):
                os.utime(claim)

    def _on_progress(self) -> None:
        if self._is_abandoned:
            raise InterruptedError("the wait for it was interrupted")
        self._touch_claim()
        self._throttle.pause()

    def _measure_write(self) -> float:
        """Return the seconds that the present write would have taken so far without its CPU limit."""
        return time.monotonic() - self._write_started_at - self._throttle.paused_seconds

    def _note_success(self, step: int) -> None:
        seconds = round(self._measure_write(), 3)
        self._events.append({"kind": "checkpoint", "step": step, "write_seconds": seconds})

    def _start(
        self, tree: Mapping[str, Any], step: int, *, is_periodic: bool, is_measured: bool
    ) -> None:
        self._write_started_at = time.monotonic()
        pause_seconds = self._write_started_at - self._last_write
        has_gpu = torch.cuda.is_initialized()

        def work() -> None:
            self._throttle.pause()
            cpu_before = time.thread_time()
            self._write(tree, step, is_periodic=is_periodic)
            if is_measured:
                # Without a GPU, this thread takes its core from training.
                cpu_seconds = 0.0 if has_gpu else time.thread_time() - cpu_before
                self._set_interval(
                    choose_interval(pause_seconds + cpu_seconds, self._measure_write())
                )

        self._thread = WorkerThread(target=work, name="shoal-checkpoint", daemon=False)
        self._thread.start()

    def close(self) -> None:
        """Wait for any write in progress. Later writes are still possible."""
        if self._thread is not None:
            self._throttle.lifted.set()
            self._thread.join()
            self._thread = None
        self._report()

    def _report(self) -> None:
        while self._events:
            self.on_event(self._events.popleft())

    def _list_complete(self) -> list[Path]:
        return [path for path in list_checkpoints(self.directory) if path not in self._damaged]

    def _part(self, step: int) -> Path:
        return self.directory / f".{name_step(step)}.{self._writer_id}.part"

    def _write(self, tree: Mapping[str, Any], step: int, *, is_periodic: bool = False) -> None:
        try:
            check_finite(tree)
            final = self.directory / name_step(step)
            part = self._part(step)
            shutil.rmtree(part, ignore_errors=True)
            part.mkdir(parents=True)
            write_checkpoint(
                tree, part, self._on_progress, self._threads, is_provisional=self._is_provisional
            )
            if _is_up_to_date(final, tree):  # Another writer has stored this state meanwhile.
                shutil.rmtree(part)
                self._is_provisional = False
                return
            check_lease()
            # An existing one is damaged, or was written before the epoch's loop body ended.
            old = part.with_name(f".old-{part.name[1:]}")
            if final.exists():
                os.replace(final, old)
            os.replace(part, final)
            shutil.rmtree(old, ignore_errors=True)
            self._damaged.discard(final)
            if self._is_provisional:
                return
            sync_path(self.directory)
            if is_periodic:
                self._note_success(step)
            _prune(final, self._damaged)
        except Exception as error:
            # A partial checkpoint would keep a full disk full.
            shutil.rmtree(self._part(step), ignore_errors=True)
            if self._is_stored(tree, step):
                return  # Another worker wrote the same checkpoint.
            self._note_failure(step, error)

    def _note_failure(self, step: int, error: Exception) -> None:
        self._frozen.forget()
        self._events.append({"kind": "checkpoint_failed", "step": step, "error": str(error)})
        logger.error(
            "The checkpoint at step %d was not written: %s. Earlier checkpoints are kept.",
            step,
            error,
        )


def _complete(directory: Path, step: int, damaged: Container[Path]) -> None:
    """Sync and hash a provisional checkpoint, and only then remove old ones."""
    final = directory / name_step(step)
    try:
        complete_manifest(final, check_lease)
        _prune(final, damaged)
    except FileNotFoundError:
        pass  # The script has moved or removed it.
    except Exception as error:
        logger.error(
            "The checkpoint at step %d may not have reached the disk: %s. Earlier ones are kept.",
            step,
            error,
        )


def _prune(newest: Path, damaged: Container[Path]) -> None:
    """Remove old checkpoints, and the partial ones of killed writers."""
    directory = newest.parent
    intact = [path for path in list_checkpoints(directory) if path not in damaged]
    # Later steps are damaged or of an abandoned history, and must not displace these.
    old = [path for path in intact if path <= newest][:-KEPT]
    for kind in (".", ".old-"):
        parts = directory.glob(f"{kind}step-*.part")
        old += [path for path in parts if path.name.removeprefix(kind) < newest.name]
    for path in old:
        shutil.rmtree(path, ignore_errors=True)


def await_claim(claim: Path) -> int | None:
    """Wait until another writer removes its claim or stops touching it. Return the last touch's time."""
    seen, deadline = None, math.inf
    with suppress(OSError):
        while time.monotonic() < deadline:
            time.sleep(0.1)
            os.listdir(claim)  # makes NFS revalidate the time
            if (touched := claim.stat().st_mtime_ns) != seen:
                seen, deadline = touched, time.monotonic() + CLAIM_SECONDS
                note_progress()
    return seen


def _is_intact(path: Path) -> bool:
    try:
        check_files(path)
    except DAMAGE:
        return False
    return True


def _is_up_to_date(path: Path, tree: Mapping[str, Any]) -> bool:
    """Check for an intact checkpoint that is as recent. An epoch can complete without a new step."""
    try:
        entries = json.loads((path / "state.json").read_text())["tree"]["dict"]
        stored = {key: unflatten_state(value, {}) for key, value in entries if key == "progress"}
        is_recent = count_completed_epochs(stored) >= count_completed_epochs(tree)
    except (*DAMAGE, UsageError):
        return False
    return is_recent and _is_intact(path)


def count_completed_epochs(tree: Mapping[str, Any]) -> int:
    return tree["progress"]["bodies"] if "progress" in tree else 0


def check_finite(tree: Mapping[str, Any]) -> None:
    """Raise ValueError if a state shows that the run has diverged."""
    if name := _find_diverged(tree):
        raise ValueError(f"{name} is not finite")


def _find_diverged(tree: Mapping[str, Any]) -> str | None:
    """Name the first entry that shows divergence. Masks and best-so-far values may be infinite."""
    exempt, buffers = set(tree.get("initially_nonfinite", ())), set(tree.get("buffers", ()))
    for name, value in tree.get("model", {}).items():
        allow_inf = name in buffers or name.endswith("_extra_state")
        if name not in exempt and not is_finite(value, allow_inf=allow_inf):
            return name
    for name, value in tree.get("extra", {}).items():
        if name.startswith("shoal."):
            entries = value if isinstance(value, Mapping) else {"": value}
            # These two hold an output model, with its masks.
            if not all(
                is_finite(v, allow_inf=k in ("served", "final")) for k, v in entries.items()
            ):
                return "the sync rule's state"
    return None if is_finite(tree.get("optimizer")) else "the optimizer's state"
