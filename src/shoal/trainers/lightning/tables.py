"""Take ``CSVLogger``'s file back to a mark. Lightning rewrites it for each new column, so a cut may not do."""

from __future__ import annotations

import csv
import io
import os
from pathlib import Path
from typing import Any

from shoal._support import file_events
from shoal._support.fs import atomic_write
from shoal.trainers.lightning.directories import is_local

Table = list[Any]
"""A file's columns, and its size in bytes."""


def list_table_loggers(trainer: Any, package: Any) -> list[Any]:
    loggers = (each for each in trainer.loggers if isinstance(each, package.loggers.CSVLogger))
    return [logger for logger in loggers if is_local(logger.log_dir)]


def mark_table(logger: Any) -> Table:
    """Call it on rank 0."""
    writer = logger.experiment
    writer.save()
    if not writer.metrics_keys:
        return [[], 0]
    with file_events.unobserved():
        return [list(writer.metrics_keys), os.path.getsize(writer.metrics_file_path)]


def rewind_table(logger: Any, table: Table) -> None:
    """Drop the later columns and rows, and let the logger continue the file. Call it on rank 0."""
    columns, size_bytes = table
    writer = logger.experiment
    path = Path(writer.metrics_file_path)
    writer.metrics_keys = list(columns) if path.exists() else []
    if not columns:
        path.unlink(missing_ok=True)
    if not writer.metrics_keys:
        return
    content = path.read_bytes()
    rows = csv.DictReader(io.StringIO(content.decode(), newline=""))
    output = io.StringIO(newline="")
    narrowed = csv.DictWriter(output, columns, extrasaction="ignore")
    narrowed.writeheader()
    narrowed.writerows(rows)
    if (rewound := output.getvalue().encode()[:size_bytes]) != content:
        atomic_write(path, rewound)
