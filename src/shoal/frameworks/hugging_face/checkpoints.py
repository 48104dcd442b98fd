"""A Hugging Face ``Trainer``'s own checkpoints, on machines that need not share a disk.

Only the primary writes them. A machine that does not see the best one keeps a copy of that checkpoint,
which so outlasts the primary's machine. At the end of training, a machine without it takes it from a worker
that has it, or else from the run's bucket.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterable
from enum import IntEnum
from pathlib import Path

from filelock import FileLock
from transformers.trainer import OPTIMIZER_NAME, SCHEDULER_NAME, TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from shoal._support.bucket import BucketError
from shoal._support.bucket_requests import WorkerBucket
from shoal._support.file_versions import shorten
from shoal._support.fs import atomic_path
from shoal._support.upload_notes import Role
from shoal._support.worker_env import worker_env
from shoal.errors import ResumableStop, UsageError
from shoal.fleet.checkpoint import bucket_files
from shoal.fleet.checkpoint.earlier_files import list_writers, wait_for_writers
from shoal.migrate.buckets import list_possible_keys

_log = logging.getLogger(__name__)

_COPIES = ".best-model"  # Hidden, so that it is not uploaded.
_WEIGHTS = re.compile(r".*\.safetensors|.*model.*\.bin")


class Content(IntEnum):
    """What a directory has of the best checkpoint."""

    NOTHING = 0
    STATE = 1
    """``trainer_state.json`` without known weights. They are missing, or a subclass names them otherwise."""
    WEIGHTS = 2


class BestCheckpoint:
    """The checkpoint at ``path``, and this machine's copy of it.

    Args:
        metric: its best metric, which tells it from an earlier run's checkpoint of that name. None
            accepts any.
    """

    def __init__(self, path: Path, metric: float | None) -> None:
        self.path = path
        self._metric = metric
        self._copy = path.with_name(_COPIES) / f"{path.name}-{metric}"
        self._lock = FileLock(self._copy.with_name("lock"))  # among this machine's workers

    def remove_older_copies(self) -> None:
        for older in self._copy.parent.glob(f"{PREFIX_CHECKPOINT_DIR}-*"):
            if older != self._copy:
                shutil.rmtree(older, ignore_errors=True)

    def adopt(self) -> None:
        """Put the copy in the checkpoint's place, as a new primary, and upload it if the bucket lacks it."""
        if self._inspect(self._copy) > self._inspect(self.path):
            is_stored = self._read_stored_metrics().get(self.path.name, math.nan) == self._metric
            for name in list_files(self._copy):
                with atomic_path(self.path / name) as temporary:
                    shutil.copyfile(self._copy / name, temporary)
                    if is_stored:
                        bucket_files.note_copy(self.path / name, temporary)
            bucket_files.keep(self.path)
            has_training_state = (self.path / SCHEDULER_NAME).exists()
            if has_training_state and not (is_stored or (self.path / OPTIMIZER_NAME).exists()):
                _log.warning(
                    "The best checkpoint, %s, is restored from a copy that lacks the optimizer's state. "
                    "Its model is complete. To continue from it, get %s from the earlier primary.",
                    shorten(self.path),
                    OPTIMIZER_NAME,
                )

    def _read_stored_metrics(self) -> dict[str, float | None]:
        """Return the best metric at each complete checkpoint in the bucket, from this one on."""
        metrics: dict[str, float | None] = {}
        if (bucket := bucket_files.find_bucket()) is not None:
            with contextlib.suppress(BucketError, ValueError, KeyError):
                first = int(self.path.name.rpartition("-")[2])
                for key, step in _list_stored(bucket, self.path.parent).items():
                    is_wanted = step >= first and key.endswith(f"-{step}/{TRAINER_STATE_NAME}")
                    if is_wanted and (found := bucket.read(key)):
                        metrics[Path(key).parent.name] = json.loads(found[0])["best_metric"]
        return metrics

    def warn_if_missing(self) -> None:
        """At a resume, say so if the checkpoint is neither here nor in the bucket."""
        if self.find()[0]:
            return
        metrics = self._read_stored_metrics()
        # A better one has replaced it after the resumed state, and training will repeat that.
        is_replaced = self._metric is not None and set(metrics.values()) - {self._metric}
        if not (self.path.name in metrics or is_replaced):
            url = worker_env.bucket_url
            _log.warning(
                "The best checkpoint so far, %s, is %s. Restore it before training ends, or it cannot "
                "be loaded unless a better one follows.",
                shorten(self.path),
                f"neither here nor in {url}" if url else "not on this machine",
            )

    def collect(self, *, is_primary: bool) -> Path:
        """Return a directory on this machine that has the model, once the workers have shared theirs."""
        if self.find()[0] < Content.WEIGHTS:
            with self._lock:
                self._download()
        if is_primary:
            self.adopt()
        content, directory = self.find()
        if not content:
            raise UsageError(
                f"Cannot load the best model, because no machine of the run has {self.path} any more. "
                "Restore it, or resume with load_best_model_at_end=False to keep the last weights."
            )
        return directory

    def find(self) -> tuple[Content, Path]:
        """Return the most that this machine has of it, and where."""
        found = ((self._inspect(directory), directory) for directory in (self.path, self._copy))
        return max(found, key=lambda pair: pair[0])

    def _inspect(self, directory: Path) -> Content:
        with contextlib.suppress(OSError, ValueError, KeyError):
            metric = json.loads((directory / TRAINER_STATE_NAME).read_bytes())["best_metric"]
            if self._metric in (None, metric):
                has_weights = any(map(_WEIGHTS.fullmatch, list_files(directory)))
                return Content.WEIGHTS if has_weights else Content.STATE
        return Content.NOTHING

    def create_copy(self, write: Callable[[Path], None]) -> None:
        """Have ``write`` create a directory, which becomes the copy if it has more than that."""
        self._copy.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self._copy.parent) as parent:
            write(part := Path(parent, "part"))
            if self._inspect(part) > self._inspect(self._copy):
                shutil.rmtree(self._copy, ignore_errors=True)
                with contextlib.suppress(OSError):  # Another worker of this machine was first.
                    part.rename(self._copy)

    def _download(self) -> None:
        bucket = bucket_files.find_bucket()
        if bucket is None or self.find()[0] == Content.WEIGHTS:
            return

        def write(target: Path) -> None:
            wait_for_writers(bucket, Role.FORMER)
            run_dir = worker_env.require_run_dir()
            prefixes = list_possible_keys(bucket_files.name_key(self.path), self.path, run_dir)
            prefix = next(filter(bucket.list, prefixes), prefixes[0])
            for key in bucket.list(prefix):
                if not key.endswith(OPTIMIZER_NAME):
                    bucket.download_to(key, target / key.removeprefix(f"{prefix}/"))

        try:
            self.create_copy(write)
        except BucketError as error:
            raise ResumableStop(
                f"Cannot download the best model from {bucket.url}: {error}"
            ) from None


def list_files(directory: Path) -> list[str]:
    """List a checkpoint's files. The state is last, and so shows that all has arrived."""
    names = (os.path.relpath(path, directory) for path in directory.rglob("*") if path.is_file())
    return sorted(names, key=lambda name: name == TRAINER_STATE_NAME)


def _list_stored(bucket: WorkerBucket, output_dir: Path) -> dict[str, int]:
    """Return the keys of the checkpoints' files, with their steps."""
    prefix = bucket_files.name_key(output_dir / PREFIX_CHECKPOINT_DIR)
    pattern = re.compile(rf"{re.escape(prefix)}-(\d+)/.*", re.DOTALL)
    keys = bucket.list(os.path.dirname(prefix) or None)
    return {key: int(match[1]) for key in keys if (match := pattern.fullmatch(key))}


def limit_bucket(
    output_dir: Path, limit: int | None, protected: Iterable[str | None], step: int
) -> None:
    """Apply ``save_total_limit`` to this machine and the bucket, which also has earlier primaries' files.

    A checkpoint whose machine vanished during its upload is deleted under any limit. One that is later than
    ``step`` is from before a resume, and so counts as the oldest.
    """
    if (bucket := bucket_files.find_bucket()) is None:
        return
    kept = {_parse_step(Path(path)) for path in protected if path}
    here = {_parse_step(path): path for path in output_dir.glob(f"{PREFIX_CHECKPOINT_DIR}-*")}
    try:
        is_upload_pending = list_writers(bucket, Role.FORMER)
        stored = _list_stored(bucket, output_dir)
    except BucketError as error:
        _log.warning("Old checkpoints stay in %s until the next save: %s", bucket.url, error)
        return
    steps = {*stored.values(), *here} - kept - {-1}
    outdated: set[int] = set()
    if not is_upload_pending:
        whole = {n for key, n in stored.items() if key.endswith(f"-{n}/{TRAINER_STATE_NAME}")}
        outdated = {n for n in steps if n < step} - whole - here.keys()
    if limit and limit > 0:
        others = sorted(steps - outdated, key=lambda n: (n <= step, n), reverse=True)
        outdated |= set(others[max(0, limit - len(kept)) :])
    for outdated_step in outdated & here.keys():
        shutil.rmtree(here[outdated_step], ignore_errors=True)
    bucket_files.delete_later(key for key, n in stored.items() if n in outdated)


def _parse_step(checkpoint: Path) -> int:
    number = checkpoint.name.removeprefix(f"{PREFIX_CHECKPOINT_DIR}-")
    return int(number) if number.isdecimal() else -1
