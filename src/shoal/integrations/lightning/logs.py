"""Continue Lightning's logs on a new primary, and after the run has gone back."""

from __future__ import annotations

import csv
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from shoal._support.fs import atomic_path
from shoal._support.warning_log import ignoring_warnings
from shoal.integrations.shared.event_files import is_own
from shoal.integrations.shared.framework_files import FrameworkFiles

# An event file of TensorBoard's is smaller than this while it has only its header.
_EMPTY_EVENTS_BYTES = 100


def use_directory(logger: Any, save_dir: str | None, version: int | str) -> None:
    """Switch to the run's directory. Remove the one that set-up has opened, if nothing was written there.

    Args:
        save_dir: None to keep the logger's own.
    """
    if logger._experiment is not None and (save_dir or logger.version != version):
        logger.finalize("interrupted")
        logger._experiment = None
        directory = Path(logger.log_dir)
        with suppress(OSError):
            for path in directory.glob("events.out.tfevents.*"):
                if is_own(path) and path.stat().st_size < _EMPTY_EVENTS_BYTES:
                    path.unlink()
            directory.rmdir()
    logger._version = version
    if save_dir is not None:
        logger._root_dir = save_dir
        if hasattr(logger, "_save_dir"):
            logger._save_dir = save_dir


def skip_hyperparameters(logger: Any, has_started: Callable[[], bool]) -> Callable[..., None]:
    """Return a ``log_hyperparams`` for TensorBoard that does not add the rows of the run's start again."""
    log = logger.log_hyperparams

    def log_later_ones(params: Any, *args: Any, **kwargs: Any) -> None:
        if has_started():
            log(params, *args, **kwargs)
        elif isinstance(params, dict):
            logger.hparams.update(params)

    return log_later_ones


def continue_csv(logger: Any) -> None:
    """Keep the last primary's rows, which opening the logger would delete, and its columns."""
    header, *rows = _read_rows(logger)
    if logger._experiment is not None:
        logger.experiment.metrics_keys = header or logger.experiment.metrics_keys
        return
    with ignoring_warnings():
        logger.experiment.metrics.extend(dict(zip(header, row, strict=False)) for row in rows)
    logger.save()


def count_rows(logger: Any) -> int:
    with suppress(FileNotFoundError), _locate(logger).open(newline="") as file:
        return max(0, sum(1 for _ in csv.reader(file)) - 1)
    return 0


def rewind_csv(logger: Any, count: int, files: FrameworkFiles) -> None:
    """Take out the rows after the first ``count``, which training is about to log again."""
    header, *rows = _read_rows(logger)
    if len(rows) > count:
        files.copy_aside(_locate(logger))
        with atomic_path(_locate(logger)) as draft, draft.open("w", newline="") as file:
            csv.writer(file).writerows([header, *rows[:count]])
    if header:
        continue_csv(logger)


def _locate(logger: Any) -> Path:
    return Path(logger.log_dir, "metrics.csv")


def _read_rows(logger: Any) -> list[list[str]]:
    with suppress(FileNotFoundError), _locate(logger).open(newline="") as file:
        return list(csv.reader(file)) or [[]]
    return [[]]
