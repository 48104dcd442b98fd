"""A Hugging Face ``Trainer``'s own checkpoints, on machines that need not share a disk.

Only the primary writes them. A machine that does not see the best one writes its own copy of that
model, so the model outlasts the primary's machine. At the end of training, a machine without it
takes it from a worker that has it, or else from the run's bucket.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from pathlib import Path
from typing import Any

import torch
from filelock import FileLock
from transformers.trainer import OPTIMIZER_NAME, TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from shoal._support.bucket import BucketError
from shoal._support.fs import atomic_path
from shoal.errors import ResumableStop, UsageError
from shoal.fleet.checkpoint import bucket_files
from shoal.integrations.shared.workers import Workers

_log = logging.getLogger(__name__)

_COPIES = ".best-model"  # Hidden, so that it is not uploaded.
_PIECE_BYTES = 16 << 20
_WEIGHTS = re.compile(r".*\.safetensors|.*model.*\.bin")


class _Content(IntEnum):
    NOTHING = 0
    STATE = 1
    """``trainer_state.json`` without known weights. They are missing, or a subclass names them otherwise."""
    WEIGHTS = 2


class BestCheckpoint:
    """The checkpoint at ``path``, and this machine's copy of it without the optimizer.

    Args:
        metric: its best metric, which tells it from an earlier run's checkpoint of that name. None
            accepts any.
    """

    def __init__(self, path: Path, metric: float | None) -> None:
        self.path = path
        self._metric = metric
        self._copy = path.with_name(_COPIES) / f"{path.name}-{metric}"
        self._lock = FileLock(self._copy.with_name("lock"))  # among this machine's workers

    def replicate(self, save: Callable[[Path], None]) -> None:
        """Write this machine's copy with ``save``, unless it sees what the primary has just written."""
        if not self._find()[0]:
            with self._lock:
                if not self._find()[0]:  # Another worker of this machine may have been first.
                    self._create_copy(save)
        self.remove_older_copies()

    def remove_older_copies(self) -> None:
        for older in self._copy.parent.glob(f"{PREFIX_CHECKPOINT_DIR}-*"):
            if older != self._copy:
                shutil.rmtree(older, ignore_errors=True)

    def adopt(self) -> None:
        """Put the copy in the checkpoint's place, as a new primary, so that it is uploaded too."""
        if self._inspect(self._copy) > self._inspect(self.path):
            for name in _list_files(self._copy):
                with atomic_path(self.path / name) as temporary:
                    shutil.copyfile(self._copy / name, temporary)
            bucket_files.keep(self.path)

    def collect(self, workers: Workers) -> Path:
        """Return a directory on this machine that has the model. All workers must call it."""
        self.share(workers)
        if self._find()[0] < _Content.WEIGHTS:
            with self._lock:
                self._download()
        if workers.rank == 0:
            self.adopt()
        content, directory = self._find()
        if not content:
            raise UsageError(
                f"Cannot load the best model, because no machine of the run has {self.path} any more. "
                "Restore it, or resume with load_best_model_at_end=False to keep the last weights."
            )
        return directory

    def _find(self) -> tuple[_Content, Path]:
        found = ((self._inspect(directory), directory) for directory in (self.path, self._copy))
        return max(found, key=lambda pair: pair[0])

    def _inspect(self, directory: Path) -> _Content:
        with contextlib.suppress(OSError, ValueError, KeyError):
            metric = json.loads((directory / TRAINER_STATE_NAME).read_bytes())["best_metric"]
            if self._metric in (None, metric):
                has_weights = any(map(_WEIGHTS.fullmatch, _list_files(directory)))
                return _Content.WEIGHTS if has_weights else _Content.STATE
        return _Content.NOTHING

    def _create_copy(self, write: Callable[[Path], None]) -> None:
        self._copy.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self._copy.parent) as parent:
            write(part := Path(parent, "part"))
            if self._inspect(part) > self._inspect(self._copy):
                shutil.rmtree(self._copy, ignore_errors=True)
                with contextlib.suppress(OSError):  # Another worker of this machine was first.
                    part.rename(self._copy)

    def share(self, workers: Workers) -> None:
        """Send the model to the workers that lack it. If the sender is lost, the next one repeats that."""
        tried: set[str] = set()
        while True:
            content, directory = self._find()
            contents = dict(workers.gather((workers.name, int(content))))
            best = max(contents.values())
            holders = [name for name in contents if contents[name] == best and name not in tried]
            if best == min(contents.values()) or not holders:
                return
            tried.add(holders[0])
            pieces = _pass_on(
                workers, _read_pieces(directory) if holders[0] == workers.name else []
            )
            if content < best:
                self._create_copy(lambda target, pieces=pieces: _write_pieces(pieces, target))
            for _ in pieces:
                pass

    def _download(self) -> None:
        bucket = bucket_files.find_bucket()
        if bucket is None or self._find()[0] == _Content.WEIGHTS:
            return
        prefix = bucket_files.name_key(self.path)

        def write(target: Path) -> None:
            for key in bucket.list(prefix):
                if not key.endswith(OPTIMIZER_NAME):
                    bucket.download_to(key, target / key.removeprefix(f"{prefix}/"))

        try:
            self._create_copy(write)
        except BucketError as error:
            raise ResumableStop(
                f"Cannot download the best model from {bucket.url}: {error}"
            ) from None


def _list_files(directory: Path) -> list[str]:
    """List a checkpoint without its optimizer. The state is last, and so shows that all has arrived."""
    names = (os.path.relpath(path, directory) for path in directory.rglob("*") if path.is_file())
    return sorted(set(names) - {OPTIMIZER_NAME}, key=lambda name: name == TRAINER_STATE_NAME)


def _read_pieces(directory: Path) -> Iterator[tuple[str, Any]]:
    for name in _list_files(directory):
        with (directory / name).open("rb") as file:
            while data := bytearray(file.read(_PIECE_BYTES)):
                yield name, torch.frombuffer(data, dtype=torch.uint8)


def _pass_on(workers: Workers, own: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Yield on all workers the pieces that one of them has, until it has no more or is lost."""
    own = iter(own)
    while found := next(filter(None, workers.gather(next(own, None))), None):
        yield found


def _write_pieces(pieces: Iterable[tuple[str, Any]], directory: Path) -> None:
    for name, data in pieces:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        with (directory / name).open("ab") as file:
            file.write(data.numpy().data)


def limit_bucket(output_dir: Path, limit: int | None, protected: Iterable[str | None]) -> None:
    """Apply ``save_total_limit`` to this machine and the bucket, which also has earlier primaries' files."""
    bucket = bucket_files.find_bucket()
    if bucket is None or not limit or limit < 0:
        return
    prefix = bucket_files.name_key(output_dir / PREFIX_CHECKPOINT_DIR)
    pattern = re.compile(rf"{re.escape(prefix)}-(\d+)(?:/.*)?")
    kept = {Path(path).name.rpartition("-")[2] for path in protected if path}
    here = {bucket_files.name_key(p): p for p in output_dir.glob(f"{PREFIX_CHECKPOINT_DIR}-*")}
    try:
        stored = bucket.list(os.path.dirname(prefix) or None)
        steps = {key: match[1] for key in (*stored, *here) if (match := pattern.fullmatch(key))}
        others = sorted(set(steps.values()) - kept, key=int, reverse=True)
        outdated = others[max(0, limit - len(kept)) :]
        for key in (key for key in here if steps.get(key) in outdated):
            shutil.rmtree(here[key], ignore_errors=True)
        bucket_files.delete_later(key for key in stored if steps.get(key) in outdated)
    except BucketError as error:
        _log.warning("Old checkpoints stay in %s until the next save: %s", bucket.url, error)
