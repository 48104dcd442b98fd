"""The directories and names of a Lightning ``Trainer``'s files, which are equal on all workers."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

from shoal._support.worker_env import worker_env
from shoal.fleet.adapter_interface import AdapterInterface
from shoal.fleet.checkpoint import bucket_files
from shoal.frameworks.output_directory import OutputDirectories
from shoal.frameworks.stored_checkpoints import (
    list_later,
    warn_if_best_is_missing,
    withdraw_later,
)
from shoal.integrations.lightning.checkpoints import CheckpointCopies, remove_copies
from shoal.integrations.lightning.logs import count_rows, rewind_csv, use_directory
from shoal.integrations.lightning.package import callbacks, loggers
from shoal.integrations.shared.framework_files import FrameworkFiles
from shoal.integrations.shared.run import TrainerRun

# A script may make them from a clock or a counter. Under DDP, only rank 0's count.
_NAME_SETTINGS = ("filename", "CHECKPOINT_NAME_LAST")

_REMEMBERED_REMOVALS = 16


class TrainerFiles:
    """The part of the trainer's state that says where its checkpoints and logs are.

    Attributes:
        checkpoints: the files in the checkpoint directories, as the primary knows them.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        kinds = (loggers.CSVLogger, loggers.TensorBoardLogger)
        self._loggers = [logger for logger in trainer.loggers if isinstance(logger, kinds)]
        self._savers = [c for c in trainer.callbacks if isinstance(c, callbacks.ModelCheckpoint)]
        if worker_env.is_adapted:
            for saver in self._savers:
                # Hydra can give each worker a working directory of its own.
                saver.dirpath = saver.dirpath and _make_absolute(saver.dirpath)
        logs = [logger.log_dir for logger in self._loggers]
        saves = [saver.dirpath for saver in self._savers]
        self._outputs = OutputDirectories([trainer.default_root_dir, *saves, *logs])
        self._outputs.add_shared(logger.save_dir for logger in trainer.loggers)
        self._given = self._list_given_directories()
        self.checkpoints = {
            str(path)
            for saver in self._savers
            if saver.dirpath
            for path in Path(saver.dirpath).glob(f"*{saver.FILE_EXTENSION}")
        }
        self._copies = CheckpointCopies()
        # A primary may vanish before the bucket has followed its removals, so the next repeats them.
        self._removed: list[str] = []
        self._elsewhere: set[str] = set()
        self._later_keys: list[str] = []  # in the bucket, from steps that a resume has undone
        self._first_attempt_ns: int | None = None  # if this attempt repeats the run's start
        self._csv_loggers = [one for one in self._loggers if isinstance(one, loggers.CSVLogger)]
        # The logs' lengths in the state that has arrived. None once the files have followed it.
        self._arrived_rows: list[int] | None = []

    def _list_given_directories(self) -> dict[str, str]:
        """Return the directories that the script has named. Lightning numbers the others itself."""
        given = {"root": self._trainer.default_root_dir}
        numbered: list[str] = []
        for index, logger in enumerate(self._loggers):
            is_named = isinstance(logger.version, str)
            given[f"logger.{index}"] = logger.log_dir if is_named else Path(logger.log_dir).parent
            if not is_named:
                numbered.append(_make_absolute(logger.log_dir))
        for saver in self._savers:
            if saver.dirpath and not any(map(Path(saver.dirpath).is_relative_to, numbered)):
                given[saver.state_key] = saver.dirpath
        return {key: _make_absolute(directory) for key, directory in given.items()}

    def _count_rows(self) -> list[int]:
        if self._arrived_rows is not None:
            return self._arrived_rows
        # Only a checkpoint needs them, and another worker may not see the files.
        session = AdapterInterface(self._trainer.strategy.fleet).session
        is_checkpoint = session.saver.is_saving_checkpoint
        is_counted = is_checkpoint and self._trainer.is_global_zero
        return [*map(count_rows, self._csv_loggers)] if is_counted else []

    def _describe_files(self) -> dict[str, Any]:
        return {
            "versions": [logger.version for logger in self._loggers],
            "root_dir": _make_absolute(self._trainer.default_root_dir),
            "save_dirs": [_make_absolute(logger.save_dir) for logger in self._loggers],
            **self._outputs.describe_worker(),
            "given": self._given,
            "names": {
                saver.state_key: {name: getattr(saver, name) for name in _NAME_SETTINGS}
                for saver in self._savers
            },
            "files": sorted(self.checkpoints),
            "removed": list(self._removed),
            "later_keys": list(self._later_keys),
            "rows": self._count_rows(),
        }

    def _follow_files(self, described: dict[str, Any]) -> None:
        def choose(directory: str | None, own: str) -> str | None:
            """Return the run's directory, if it replaces this worker's."""
            directory = outputs.localize(directory, described)
            is_other = directory is not None and directory != _make_absolute(own)
            is_used = is_other and outputs.follow(_make_absolute(own), str(directory), described)
            return directory if is_used else None

        trainer, outputs = self._trainer, self._outputs
        if root_dir := choose(described.get("root_dir"), trainer.default_root_dir):
            trainer._default_root_dir = root_dir
        if not trainer.strategy.has_opened_logs:
            versions = described["versions"]
            save_dirs = described.get("save_dirs", [None] * len(versions))
            for logger, save_dir, version in zip(self._loggers, save_dirs, versions, strict=False):
                use_directory(logger, choose(save_dir, logger.save_dir), version)
        for key, first in described.get("given", {}).items():
            first = outputs.localize(first, described)
            if key in self._given and outputs.follow(self._given[key], first, described):
                self._given[key] = first
        if outputs.has_command_of(described):
            for saver in self._savers:
                for name, value in described.get("names", {}).get(saver.state_key, {}).items():
                    if getattr(saver, name) != value:
                        setattr(saver, name, value)
        outputs.add(logger.log_dir for logger in self._loggers)
        outputs.add(saver.dirpath for saver in self._savers)
        self._removed = [outputs.localize(each, described) for each in described.get("removed", [])]
        self._later_keys = list(described.get("later_keys", []))
        files = described.get("files", self.checkpoints)
        self.checkpoints = {outputs.localize(path, described) for path in files}
        if self._arrived_rows is not None:
            self._arrived_rows = described.get("rows", [])

    def repeat_start(self, files: FrameworkFiles) -> None:
        """Use the directories of an attempt that ended before the run's first checkpoint."""
        if (start := files.read_choice("start")) is not None:
            for saver, directory in zip(self._savers, start["directories"], strict=False):
                saver.dirpath = self._outputs.localize(directory, start)
            self._follow_files(start)
            self._first_attempt_ns = start.get("time_ns")

    def _list_event_logs(self) -> list[tuple[Path, Any]]:
        boards = (each for each in self._loggers if isinstance(each, loggers.TensorBoardLogger))
        return [
            (Path(each.log_dir), each._experiment) for each in boards if _is_local(each.log_dir)
        ]

    def rewind(self, run: TrainerRun) -> None:
        run.files.list_event_logs = self._list_event_logs
        run.files.begin()
        rows, self._arrived_rows = self._arrived_rows or [], None
        if run.files.is_resuming:
            for path in self._list_best():
                warn_if_best_is_missing(path, map(Path, self.checkpoints))
            self._note_later(run.files.resumed_time_ns)
        if not (run.fleet.is_primary and run.files.is_before_first_step):
            return
        for logger, count in zip(self._csv_loggers, rows, strict=False):
            rewind_csv(logger, count, run.files)
        if run.is_at_start:
            self._note_later(self._first_attempt_ns)
            start = {
                "directories": [saver.dirpath and str(saver.dirpath) for saver in self._savers],
                "rows": [*map(count_rows, self._csv_loggers)],
                "time_ns": self._first_attempt_ns or time.time_ns(),
            }
            run.files.write_choice("start", self._describe_files() | start)

    def _note_later(self, since_ns: int | None) -> None:
        for saver in self._savers:
            if since_ns is not None and _is_local(saver.dirpath):
                directory, known = Path(str(saver.dirpath)), map(Path, self.checkpoints)
                later = list_later(directory, saver.FILE_EXTENSION, known, since_ns)
                self._later_keys = sorted({*self._later_keys, *later})

    def _list_best(self) -> list[Path]:
        paths = (saver.best_model_path for saver in self._savers if saver.monitor is not None)
        return [Path(path) for path in paths if _is_local(path)]

    def note_save(self, path: str) -> None:
        """Call it on all workers, before the primary writes a checkpoint."""
        self.checkpoints.add(path)
        if self._later_keys and (key := bucket_files.name_key(Path(path))) in self._later_keys:
            self._later_keys.remove(key)  # This save replaces it, and the save limit may remove it.
        self._copies.note_save(Path(path), self._trainer.global_step)

    def note_write(self, path: str) -> None:
        self._copies.note_write(Path(path))

    def replicate_if_best(self, path: str, run: TrainerRun, save: Callable[[Path], None]) -> None:
        """Call it on all workers. ``save`` writes this worker's own version of the checkpoint."""
        best, membership = self._list_best(), run.interface.session.membership
        has_equal_models = run.workers.step_together and not worker_env.has_groups
        if Path(path) in best and has_equal_models and membership and not run.fleet.is_primary:
            with run.workers.working_alone():
                self._copies.replicate(Path(path), membership.names[0], save)
        self._copies.keep_copies(best)
        run.files.name_best(next(map(str, best), None))

    def note_removal(self, path: str) -> None:
        self.checkpoints.discard(path)
        self._removed = [*self._removed, path][-_REMEMBERED_REMOVALS:]

    def is_elsewhere(self, path: str) -> bool:
        """Whether an earlier primary has written this checkpoint to a disk that this worker does not see."""
        return path in self._elsewhere and path in self.checkpoints

    def remove_stored(self, paths: Iterable[str]) -> None:
        """Delete checkpoints in the bucket, also those that other machines have uploaded."""
        if worker_env.bucket_url:
            bucket_files.delete_later(bucket_files.name_key(Path(p)) for p in paths if _is_local(p))

    def take_over(self) -> None:
        """Call it when this worker has become the primary."""
        self._copies.note_primary()
        self._copies.adopt_copies()
        self._elsewhere = {path for path in self.checkpoints if not os.path.lexists(path)}
        self._remove_stale()
        self.remove_stored(set(self._removed) - self.checkpoints)

    def _remove_stale(self) -> None:
        if worker_env.bucket_url:
            self._copies.remove_stale(map(Path, self.checkpoints))

    def save_logs(self) -> None:
        """Write out the buffered rows, before a primary on another machine continues the files."""
        for logger in self._loggers:
            if logger._experiment is not None:
                logger.save()
                getattr(logger._experiment, "flush", lambda: None)()

    def collect(self, run: TrainerRun) -> None:
        """Give every machine the best and the last checkpoint. All workers call it when training ends."""
        if not worker_env.is_launched:
            return
        for saver in self._savers:
            for path in (saver.best_model_path, saver.last_model_path):
                self._copies.collect(Path(path) if _is_local(path) else None, run.workers)
        self._copies.keep_copies([])
        self._remove_stale()
        for saver in self._savers:
            if _is_local(saver.dirpath):
                remove_copies(Path(str(saver.dirpath)))
        if self._later_keys and run.fleet.is_primary and all(map(Path.exists, self._list_best())):
            withdraw_later(self._later_keys, map(Path, self.checkpoints))
            self._later_keys = []
        run.files.collect_results(next(map(str, self._list_best()), None))

    def state_dict(self) -> dict[str, Any]:
        return {
            "callbacks": {
                saver.state_key: {
                    "own": callbacks.ModelCheckpoint.state_dict(saver),
                    "saved_step": saver._last_global_step_saved,
                    "saved_path": saver._last_checkpoint_saved,
                }
                for saver in self._savers
            },
            **self._describe_files(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        for saver in self._savers:
            if state := state_dict["callbacks"].get(saver.state_key):
                own = self._localize_paths(state["own"], state_dict)
                saver.dirpath = own["dirpath"]
                saver._last_global_step_saved = state["saved_step"]
                saved_path = state.get("saved_path", "")
                saver._last_checkpoint_saved = self._outputs.localize(saved_path, state_dict)
                callbacks.ModelCheckpoint.load_state_dict(saver, own)
                # Lightning saves it, but does not load it.
                saver.current_score = own.get("current_score")
        self._follow_files(state_dict)

    def _localize_paths(self, own: dict[str, Any], described: dict[str, Any]) -> dict[str, Any]:
        """Translate the paths in the state of a ``ModelCheckpoint``."""
        localize = partial(self._outputs.localize, state=described)
        names = ("dirpath", "best_model_path", "kth_best_model_path", "last_model_path")
        best = {localize(path): score for path, score in own["best_k_models"].items()}
        return own | {name: localize(own[name]) for name in names} | {"best_k_models": best}


def _is_local(path: Any) -> bool:
    return bool(path) and "://" not in str(path)


def _make_absolute(directory: Any) -> str:
    return str(directory) if "://" in str(directory) else os.path.abspath(directory)
