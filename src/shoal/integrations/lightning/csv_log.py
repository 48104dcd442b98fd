"""Continue Lightning's CSV log on a new primary, and after the run has gone back."""

from __future__ import annotations

import csv
import warnings
from contextlib import suppress
from pathlib import Path
from typing import Any

from shoal._support.fs import atomic_path
from shoal.integrations.framework_files import FrameworkFiles


def continue_csv(logger: Any, *, is_open: bool) -> None:
    """Keep the last primary's rows, which opening the logger would delete, and its columns."""
    header, *rows = _read_rows(logger)
    if is_open:
        logger.experiment.metrics_keys = header
        return
    with warnings.catch_warnings(action="ignore"):
        logger.experiment.metrics.extend(dict(zip(header, row, strict=False)) for row in rows)
    logger.save()


def count_rows(logger: Any) -> int:
    return len(_read_rows(logger)) - 1


def rewind_csv(logger: Any, count: int, files: FrameworkFiles) -> None:
    """Take out the rows after the first ``count``, which training is about to log again."""
    header, *rows = _read_rows(logger)
    if len(rows) > count:
        files.copy_aside(_locate(logger))
        with atomic_path(_locate(logger)) as draft, draft.open("w", newline="") as file:
            csv.writer(file).writerows([header, *rows[:count]])
    if header:
        continue_csv(logger, is_open=True)


def _locate(logger: Any) -> Path:
    return Path(logger.log_dir, "metrics.csv")


def _read_rows(logger: Any) -> list[list[str]]:
    with suppress(FileNotFoundError), _locate(logger).open(newline="") as file:
        return list(csv.reader(file)) or [[]]
    return [[]]
