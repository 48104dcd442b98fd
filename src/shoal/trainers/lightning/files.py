"""The checkpoints of a Lightning ``Trainer`` whose ranks restart, on machines that need not share a disk.

Only rank 0 writes them. Every machine gets a copy of the best one, which so outlasts rank 0's machine, and at
the end of the last one too. :mod:`shoal.trainers.files` takes the logs and the saves back.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

from shoal._support import file_events
from shoal._support.bucket import BucketError
from shoal._support.file_versions import shorten
from shoal._support.fs import atomic_path
from shoal._support.saved_files import find_saved_files
from shoal._support.trainer_progress import trainer_link
from shoal._support.upload_notes import Role, read_stamp
from shoal._support.worker_env import worker_env
from shoal.errors import ResumableStop
from shoal.fleet.checkpoint import bucket_files
from shoal.fleet.checkpoint.earlier_files import (
    download_if_newer,
    download_remaining_files,
    wait_for_writers,
)
from shoal.frameworks import stored_checkpoints
from shoal.trainers.files import find_run_files
from shoal.trainers.lightning import tables
from shoal.trainers.lightning.directories import TrainerDirectories, is_local
from shoal.trainers.peers import Peers
from shoal.trainers.training import wrap


class TrainerFiles:
    """The files of one ``fit()`` call. Create it on all ranks, before the loggers are opened.

    It moves the trainer to the directories of the training's first attempt.

    Args:
        saved: Each rank's :meth:`state` in the checkpoint that the training resumes from, if any.
        is_past: Whether a later training of the script has the newest checkpoint. This one then counts as
            a part of the set-up, and the later one takes the files back.

    Attributes:
        is_repeated: Whether an earlier attempt has chosen the directories.
    """

    def __init__(
        self,
        trainer: Any,
        package: Any,
        peers: Peers,
        saved: list[dict[str, Any]] | None,
        *,
        is_past: bool,
    ) -> None:
        self._trainer = trainer
        self._peers = peers
        self._saved = saved
        self._is_past = is_past
        self._files = find_run_files()
        self._tables = tables.list_table_loggers(trainer, package) if peers.rank == 0 else []
        self._directories = directories = TrainerDirectories(trainer, package, peers.rank)
        self.is_repeated = self._files.follow_first_attempt(peers, directories, saved)
        self._directories_state = directories.state_dict()
        # The checkpoints that rank 0 has saved and not removed, under this machine's names.
        self._known = [self._localize(path) for path in (saved[0]["known"] if saved else ())]
        self._removed: list[str] = []  # by rank 0, since the others have last removed their copies

    def _localize(self, path: str) -> str:
        assert self._saved is not None
        return self._directories.localize(path, self._saved[0]["directories"])

    def state(self) -> dict[str, Any]:
        """Return this rank's part of a mark, as JSON values."""
        own = {"tables": list(map(tables.mark_table, self._tables)), "known": self._known}
        return {**self._files.state(), "directories": self._directories_state, **own}

    def has_same_command(self) -> bool:
        assert self._saved is not None
        return self._directories.has_command_of(self._saved[0]["directories"])

    def watch_saves(self, stack: ExitStack) -> None:
        """Call it when the callbacks are set up."""
        if self._saved:
            self._directories.follow_savers(self._saved[0]["directories"])
        self._directories_state = self._directories.state_dict()
        strategy = self._trainer.strategy
        wrap(stack, strategy, "save_checkpoint", self._save)
        wrap(stack, strategy, "remove_checkpoint", self._remove)
        for saver in self._directories.savers:
            wrap(stack, saver, "_link_checkpoint", self._link)
            wrap(stack, saver, "file_exists", self._exists)

    def localize_savers(self, rank: int) -> None:
        """Call it when they have got the attributes of that rank's mark."""
        assert self._saved is not None
        self._directories.localize_savers(self._saved[rank]["directories"])

    def begin(self) -> None:
        """Take the files back to the mark. Collective, after the hooks that a restart repeats."""
        if self._is_past:
            return
        directories = (saver.dirpath for saver in self._directories.savers)
        saves = Path(next(filter(is_local, directories), self._trainer.default_root_dir))
        if self._files.begin(self._peers, self._saved, self._trainer.global_step, saves):
            marked = self._saved[0]["tables"] if self._saved else [[[], 0]] * len(self._tables)
            for logger, table in zip(self._tables, marked, strict=False):
                # The rows of a first start's set-up stay.
                if self._saved or not logger.experiment.metrics_keys:
                    tables.rewind_table(logger, table)
        for path in self._gather_paths(has_last=False):
            self._share(path)
            if self._peers.rank == 0:
                _upload_unless_stored(path)
                stored_checkpoints.warn_if_best_is_missing(path, map(Path, self._known))

    def note_checkpoint(self) -> None:
        """Say that shoal has written a checkpoint of the last mark."""
        if not self._is_past:
            self._files.saves.note_checkpoint()

    def finish(self, started_ns: int) -> None:
        """Give every machine the best and the last checkpoints, which the script may load. Collective."""
        self._remove_copies()
        is_primary = self._peers.rank == 0 and not self._is_past
        if is_primary:
            download_remaining_files(find_saved_files())
        for path in self._gather_paths(has_last=True):
            if is_primary:
                _download(path)
            self._share(path)
        if is_primary:
            self._withdraw_unknown(started_ns)
            self._name_best()

    def close(self) -> None:
        self._files.logs.flush()

    # Lightning's calls, which all ranks make. Only a removal is each rank's own decision.

    @contextmanager
    def _recording(self, path: Path) -> Iterator[None]:
        with nullcontext() if self._is_past else self._files.saves.recording(path.parent):
            yield
        if self._peers.is_first_on_disk and not self._is_past:
            self._files.saves.release_replaced()

    def _gather_path(self, path: Any) -> str:
        """Return rank 0's, whose name may have that rank's score."""
        path, origin = self._peers.gather((os.path.abspath(path), self._directories_state))[0]
        return self._directories.localize(path, origin)

    def _save(
        self, save: Callable[..., None], checkpoint: Any, filepath: Any, *args: Any, **kwargs: Any
    ) -> None:
        if not is_local(filepath):
            return save(checkpoint, filepath, *args, **kwargs)
        self._remove_copies()
        with self._recording(Path(os.path.abspath(filepath))):
            save(checkpoint, filepath, *args, **kwargs)
            path = self._gather_path(filepath)
            self._known = sorted({*self._known, path})
            if self._peers.rank == 0:
                bucket_files.keep(Path(path))
            if Path(path) in self._gather_paths(has_last=False):
                self._share(Path(path), source=0)
                self._name_best()

    def _remove(self, remove: Callable[[Any], None], filepath: Any) -> None:
        if not is_local(filepath) or self._peers.rank:
            return remove(filepath)
        path = os.path.abspath(filepath)
        with self._recording(Path(path)):
            remove(filepath)
        self._removed.append(path)
        self._known = [each for each in self._known if each != path]
        if worker_env.bucket_url:  # Another machine may have uploaded it.
            bucket_files.delete_later([bucket_files.name_key(Path(path))])

    def _remove_copies(self) -> None:
        """Remove on all machines what rank 0 has removed. Collective."""
        removed, origin = self._peers.gather((self._removed, self._directories_state))[0]
        self._removed = []
        for path in (self._directories.localize(each, origin) for each in removed):
            if path in self._known and self._is_first_here:
                with self._recording(Path(path)):
                    Path(path).unlink(missing_ok=True)
            self._known = [each for each in self._known if each != path]
        if removed:  # Rank 0 may write one of these names again.
            self._peers.gather(None)

    def _link(self, link: Callable[..., None], trainer: Any, filepath: str, linkpath: str) -> None:
        self._remove_copies()
        with self._recording(Path(os.path.abspath(linkpath))):
            link(trainer, filepath, linkpath)
        self._known = sorted({*self._known, self._gather_path(linkpath)})

    def _exists(self, exists: Callable[..., bool], filepath: Any, trainer: Any) -> bool:
        """An earlier rank 0 may have written it to another disk."""
        self._remove_copies()
        return exists(filepath, trainer) | (self._gather_path(filepath) in self._known)

    # Copies

    @property
    def _is_first_here(self) -> bool:
        """Machines may share the run directory, but not the trainer's."""
        return self._peers.is_first_on_disk or os.environ.get("LOCAL_RANK") == "0"

    def _list_best(self) -> list[str]:
        savers = (saver for saver in self._directories.savers if saver.monitor is not None)
        return [saver.best_model_path for saver in savers if is_local(saver.best_model_path)]

    def _gather_paths(self, *, has_last: bool) -> list[Path]:
        """Return rank 0's best checkpoints, as far as this training has saved them."""
        own = self._list_best()
        if has_last:
            savers = self._directories.savers
            own = [path for each in savers for path in (each.best_model_path, each.last_model_path)]
        own = [os.path.abspath(path) for path in own if is_local(path)]
        paths, origin = self._peers.gather((own, self._directories_state))[0]
        localized = (self._directories.localize(path, origin) for path in paths)
        return [Path(path) for path in localized if path in self._known]

    def _share(self, path: Path, source: int | None = None) -> None:
        """Send the newest version, or that of ``source``, to the machines that do not see it. Collective."""
        peers = self._peers
        with file_events.unobserved():
            stamps = peers.gather(read_stamp(path) if path.is_file() else None)
        if source is None:
            source = max(range(peers.size), key=lambda rank: (stamps[rank] or (0, 0))[1])
        if (stamp := stamps[source]) is None or all(each == stamp for each in stamps):
            return
        if stamps[peers.rank] == stamp or not self._is_first_here:
            peers.send_file(source, path, is_receiver=False)
        else:
            path.parent.mkdir(parents=True, exist_ok=True)
            with atomic_path(path, fsync=False) as draft:
                peers.send_file(source, draft, is_receiver=True)
                os.utime(draft, ns=(stamp[1], stamp[1]))
                bucket_files.note_copy(path, draft)
        peers.gather(None)

    # The bucket

    def _name_best(self) -> None:
        """Tell ``shoal status`` which checkpoint is the best so far."""
        if worker_env.bucket_url and self._peers.rank == 0:
            for path in self._list_best()[:1]:
                trainer_link.record("best_checkpoint", key=bucket_files.name_key(Path(path)))

    def _withdraw_unknown(self, started_ns: int) -> None:
        """Move aside what this training saved before it went back, and has not saved again."""
        for saver in self._directories.savers:
            if is_local(saver.dirpath):
                known = list(map(Path, self._known))
                place = Path(saver.dirpath), saver.FILE_EXTENSION
                later = stored_checkpoints.list_later(*place, known, started_ns)
                stored_checkpoints.withdraw_later(later, known)


def _upload_unless_stored(path: Path) -> None:
    """The machine that has written it may have vanished before its upload."""
    if worker_env.bucket_url and path.is_file() and not stored_checkpoints.is_stored(path, path):
        with suppress(OSError):
            os.utime(path)  # It no longer counts as another machine's.
        bucket_files.keep(path)


def _download(path: Path) -> None:
    if (bucket := bucket_files.find_bucket()) is None:
        return
    try:
        wait_for_writers(bucket, Role.FORMER)
        download_if_newer(bucket, bucket_files.name_key(path), path)
    except BucketError as error:
        raise ResumableStop(f"Cannot download {shorten(path)} from {bucket.url}: {error}") from None
