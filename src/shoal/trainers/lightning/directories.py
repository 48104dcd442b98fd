"""The directories and file names of a Lightning ``Trainer``, which every restart takes from the first start."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from shoal.frameworks.output_directory import OutputDirectories

# A script may make them from a clock or a counter.
_NAME_SETTINGS = ("filename", "CHECKPOINT_NAME_LAST")
_PATHS = ("best_model_path", "kth_best_model_path", "last_model_path", "_last_checkpoint_saved")


class TrainerDirectories:
    """Create it on all ranks, before the loggers are opened and the callbacks set up."""

    def __init__(self, trainer: Any, package: Any, rank: int) -> None:
        self._trainer = trainer
        kinds = (package.loggers.CSVLogger, package.loggers.TensorBoardLogger)
        self._loggers = [each for each in trainer.loggers if isinstance(each, kinds)]
        saver = package.callbacks.ModelCheckpoint
        self.savers: list[Any] = [each for each in trainer.callbacks if isinstance(each, saver)]
        self._primary_root = trainer.strategy.broadcast(_make_absolute(trainer.default_root_dir))
        self._outputs = OutputDirectories(self.list_all(), rank=rank)
        self._outputs.add_shared(logger.save_dir for logger in trainer.loggers)

    def list_all(self) -> list[Path]:
        logs = (logger.log_dir for logger in self._loggers)
        saves = (saver.dirpath for saver in self.savers)
        return [
            Path(each) for each in (self._trainer.default_root_dir, *logs, *saves) if is_local(each)
        ]

    def state_dict(self) -> dict[str, Any]:
        return {
            **self._outputs.describe_worker(),
            "root": _make_absolute(self._trainer.default_root_dir),
            "primary_root": self._primary_root,
            "loggers": [[_make_absolute(each.save_dir), each.version] for each in self._loggers],
            "savers": [
                {"dirpath": each.dirpath and _make_absolute(each.dirpath)}
                | {name: getattr(each, name) for name in _NAME_SETTINGS}
                for each in self.savers
            ],
        }

    def load_state_dict(self, first: dict[str, Any]) -> None:
        trainer, is_same_command = self._trainer, self._outputs.has_command_of(first)
        if root := self._follow(trainer.default_root_dir, first["root"], first):
            trainer._default_root_dir = root
        for logger, (directory, version) in zip(self._loggers, first["loggers"], strict=False):
            self._move_logger(
                logger, self._follow(logger.save_dir, directory, first), version, first
            )
        for saver, settings in zip(self.savers, first["savers"], strict=False):
            if saver.dirpath and settings["dirpath"]:
                saver.dirpath = (
                    self._follow(saver.dirpath, settings["dirpath"], first) or saver.dirpath
                )
            for name in _NAME_SETTINGS:
                if is_same_command and getattr(saver, name) != settings[name]:
                    setattr(saver, name, settings[name])
        self._outputs.add(self.list_all())

    def has_command_of(self, first: dict[str, Any]) -> bool:
        return self._outputs.has_command_of(first)

    def follow_savers(self, first: dict[str, Any]) -> None:
        """Call it after their set-up, which may have named a directory after a tracker's new run."""
        for saver, settings in zip(self.savers, first["savers"], strict=False):
            if self.has_command_of(first) and is_local(settings["dirpath"]):
                directory = self.localize(settings["dirpath"], first)
                if os.path.realpath(saver.dirpath) != os.path.realpath(directory):
                    saver.dirpath = directory

    def _follow(self, own: Any, directory: str, first: dict[str, Any]) -> str | None:
        """Return the first start's directory, if it replaces this one's."""
        own, directory = _make_absolute(own), self._outputs.localize(directory, first)
        # A tool that numbers each rank's root may now have given this rank that of rank 0, which must stay.
        primary, root = (self.localize(first[name], first) for name in ("primary_root", "root"))
        is_primarys = Path(own).is_relative_to(primary) and not Path(own).is_relative_to(root)
        if is_primarys and not Path(root).is_relative_to(primary):
            return directory if self._outputs.has_command_of(first) else None
        return (
            directory if directory != own and self._outputs.follow(own, directory, first) else None
        )

    def _move_logger(
        self, logger: Any, save_dir: str | None, version: int | str, first: dict[str, Any]
    ) -> None:
        # A version that is text is the script's choice, such as a date. Lightning numbers the others.
        is_changed_by_user = isinstance(version, str) and not self._outputs.has_command_of(first)
        version = logger.version if is_changed_by_user else version
        if save_dir is None and logger.version == version:
            return
        own = _make_absolute(logger.log_dir)
        if logger._experiment is not None:
            logger.finalize("interrupted")
            logger._experiment = None
        logger._version = version
        for name in ("_root_dir", "_save_dir"):
            if save_dir is not None and hasattr(logger, name):
                setattr(logger, name, save_dir)
        with suppress(OSError):
            os.rmdir(own)
        if os.path.lexists(own) or isinstance(version, str):  # The script may have kept that path.
            self._outputs.follow(own, _make_absolute(logger.log_dir), first)

    def localize(self, path: str, origin: dict[str, Any]) -> str:
        """Translate a path of a process that has started in another directory."""
        return self._outputs.localize(path, origin)

    def localize_savers(self, origin: dict[str, Any]) -> None:
        for saver in self.savers:
            for name in _PATHS:
                setattr(saver, name, self.localize(getattr(saver, name), origin))
            scores = {self.localize(path, origin): s for path, s in saver.best_k_models.items()}
            if scores.keys() != saver.best_k_models.keys():
                saver.best_k_models = scores


def is_local(path: Any) -> bool:
    return bool(path) and "://" not in str(path)


def _make_absolute(directory: Any) -> str:
    return os.path.abspath(directory) if is_local(directory) else str(directory)
