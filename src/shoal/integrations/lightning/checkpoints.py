"""Lightning's best and last checkpoints, on machines that need not share a disk.

Only the primary writes checkpoints. A machine that does not share its run directory also writes a hidden
copy of each best one, so that it outlasts the primary's machine. When training ends, every machine gets the
best and the last one: from its copy, from a worker that has it, or from the run's bucket.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from shoal._support.bucket import BucketError
from shoal._support.file_versions import read_version, shorten
from shoal._support.fs import atomic_path
from shoal._support.locks import holding_lock, try_lock
from shoal._support.upload_notes import Role
from shoal._support.worker_env import worker_env
from shoal.errors import ResumableStop
from shoal.fleet.checkpoint import bucket_files
from shoal.fleet.checkpoint.earlier_files import download_if_newer, wait_for_writers
from shoal.frameworks.stored_checkpoints import is_stored
from shoal.integrations.shared.file_transfer import Piece, pass_on, read_pieces
from shoal.integrations.shared.workers import Workers

_log = logging.getLogger(__name__)

_COPIES = ".best-model"
_PRIMARY_FILE = ".primary"
_LOCK_FILE = ".checkpoints.lock"  # among the workers of one machine


class _Holding(NamedTuple):
    """What one worker has at a checkpoint's path. Of two, the greater is the better source.

    Attributes:
        step: That of the save, if this worker has written the file, and otherwise -1.
        content: Identifies it, or is empty if there is no file.
    """

    step: int
    modified_ns: int
    content: str
    worker: str


class CheckpointCopies:
    """One worker's part in keeping the checkpoints of one ``fit()`` available."""

    def __init__(self) -> None:
        # For each path, the step of its last save, and of the last one that this worker has written.
        self._saved_at: dict[Path, int] = {}
        self._written_at: dict[Path, int] = {}
        self._copies: dict[Path, Path] = {}

    def note_primary(self) -> None:
        """Show the workers that share this one's run directory that they see its files."""
        if (run_dir := worker_env.run_dir) is not None:
            with contextlib.suppress(OSError):
                (run_dir / _PRIMARY_FILE).write_text(worker_env.name)

    def note_save(self, path: Path, step: int) -> None:
        self._saved_at[path] = step
        self._drop_copy(path)

    def note_write(self, path: Path) -> None:
        self._written_at[path] = self._saved_at.get(path, 0)

    def replicate(self, path: Path, primary: str, save: Callable[[Path], None]) -> None:
        """Write this machine's copy of a new best checkpoint, unless it sees the primary's files."""
        if (run_dir := worker_env.run_dir) is None:
            return
        with contextlib.suppress(OSError):
            if (run_dir / _PRIMARY_FILE).read_text() == primary:
                return
        copy = path.with_name(_COPIES) / f"{self._saved_at[path]}-{path.name}"
        try:
            with holding_lock(run_dir / _LOCK_FILE, required=False):
                if not copy.exists():
                    save(copy)
            self._copies[path] = copy
        except OSError as error:
            _log.warning("Cannot keep a copy of the best checkpoint on this machine: %s", error)

    def keep_copies(self, paths: Iterable[Path]) -> None:
        """Remove the copies of all other checkpoints."""
        for path in self._copies.keys() - set(paths):
            self._drop_copy(path)

    def remove_stale(self, current: Iterable[Path]) -> None:
        """Remove what this worker has written as the primary, and a primary on another disk has removed."""
        for path in self._written_at.keys() - set(current):
            del self._written_at[path]
            with contextlib.suppress(OSError):
                path.unlink()

    def _drop_copy(self, path: Path) -> None:
        if (copy := self._copies.pop(path, None)) is not None:
            with contextlib.suppress(OSError):
                copy.unlink(missing_ok=True)
                copy.parent.rmdir()

    def adopt_copies(self) -> None:
        """As a new primary, put the copies in their places, and upload those that the bucket lacks."""
        for path in list(self._copies):
            self._adopt(path, is_primary=True)

    def _adopt(self, path: Path, *, is_primary: bool) -> None:
        with contextlib.suppress(FileNotFoundError):  # Another worker of this machine was first.
            copy = self._copies[path]
            if not is_primary or is_stored(path, copy):
                bucket_files.note_copy(path, copy)
            os.replace(copy, path)
        self._drop_copy(path)
        self.note_write(path)

    def collect(self, path: Path | None, workers: Workers) -> None:
        """Give every machine the current version of a checkpoint. All workers must call it."""
        holdings = self._gather(path, workers)
        if path is not None and path in self._copies:
            source = max(holdings)
            is_written = source.step == self._saved_at[path]
            if not (is_written and source.content == _identify(path)):
                self._adopt(path, is_primary=workers.rank == 0)
        if path is not None and max(holdings).step < 0 and self._find_step(path) < 0:
            _download(path)
        tried: set[str] = set()
        while True:
            holdings = self._gather(path, workers)
            best = max(holdings)
            holders = [h for h in holdings if _is_current(h, best) and h.worker not in tried]
            lacking = {holding.worker for holding in holdings if not _is_current(holding, best)}
            if not (best.content and lacking and holders):
                return
            source = max(holders)
            tried.add(source.worker)
            is_source = path is not None and source.worker == workers.name
            own = read_pieces(path.parent, [path.name]) if path and is_source else []
            pieces = pass_on(workers, own)
            if path is not None and workers.name in lacking:
                _receive(pieces, path, source, is_primary=workers.rank == 0)
            for _ in pieces:
                pass

    def _find_step(self, path: Path) -> int:
        step = self._written_at.get(path, -1)
        return step if step == self._saved_at.get(path) and path.exists() else -1

    def _gather(self, path: Path | None, workers: Workers) -> list[_Holding]:
        own = _Holding(-1, 0, "", workers.name)
        if path is not None and path.is_file():
            modified_ns = path.stat().st_mtime_ns
            own = _Holding(self._find_step(path), modified_ns, _identify(path), workers.name)
        return [_Holding(*each) for each in workers.gather(tuple(own))]


def _identify(path: Path) -> str:
    version = read_version(path)
    return version.digest and f"{version.size_bytes}-{version.digest}"


def _is_current(holding: _Holding, best: _Holding) -> bool:
    """Two workers' files of one save can differ in their bytes."""
    return holding.content == best.content or holding.step == best.step >= 0


def _download(path: Path) -> None:
    if (bucket := bucket_files.find_bucket()) is None:
        return
    try:
        wait_for_writers(bucket, Role.FORMER)
        with holding_lock(worker_env.require_run_dir() / _LOCK_FILE, required=False):
            download_if_newer(bucket, bucket_files.name_key(path), path)
    except BucketError as error:
        raise ResumableStop(f"Cannot download {shorten(path)} from {bucket.url}: {error}") from None


def _receive(pieces: Iterator[Piece], path: Path, source: _Holding, *, is_primary: bool) -> None:
    """Write the file if all of it arrives. Of a machine's workers, one does."""
    try:
        with _taking_lead() as is_leading, contextlib.suppress(EOFError):
            if not is_leading or _identify(path) == source.content:
                return
            with atomic_path(path, fsync=False) as draft:
                with draft.open("wb") as file:
                    file.writelines(data.numpy().data for _, data in pieces)
                if _identify(draft) != source.content:
                    raise EOFError  # The sender was lost.
                os.utime(draft, ns=(source.modified_ns, source.modified_ns))
                if not is_primary or is_stored(path, draft):
                    bucket_files.note_copy(path, draft)
    except OSError as error:
        _log.warning("Cannot store %s on this machine: %s", shorten(path), error)


@contextlib.contextmanager
def _taking_lead() -> Iterator[bool]:
    """A shared run directory says nothing about the other disks, so there every worker leads."""
    if not worker_env.bucket_url:
        yield True
        return
    with (worker_env.require_run_dir() / _LOCK_FILE).open("a") as lock:
        yield try_lock(lock)


def remove_copies(directory: Path) -> None:
    """Remove those of this machine's earlier workers too."""
    shutil.rmtree(directory / _COPIES, ignore_errors=True)
