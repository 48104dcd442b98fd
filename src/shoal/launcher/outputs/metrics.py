"""Read all workers' metrics in bounded memory, and thin those that no worker writes any more."""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

from shoal._support.fs import read_tail
from shoal._support.history import DEFAULT_LIMIT_BYTES, read_limit_bytes, read_thinned, thin_journal
from shoal._support.journal import decode, read
from shoal._support.thinning import Row, count_merged, thin_steps
from shoal.errors import UsageError
from shoal.launcher.membership.records import get_number

MAX_WHOLE_JOURNALS = 10
"""Beyond the size of this many full journals, as in a large fleet, metrics are thinned as they are read."""
THIN_SECONDS = 60.0


def read_metrics(run_dir: Path, *, may_thin: bool = True) -> Iterator[tuple[str, Sequence[Row]]]:
    """Yield each worker's name and rows."""
    paths = _list_files(run_dir)
    journal_bytes = max(DEFAULT_LIMIT_BYTES, read_limit_bytes())
    if may_thin and _count_bytes(paths) > MAX_WHOLE_JOURNALS * journal_bytes:
        thin = partial(thin_steps, run_steps=_find_last_step(paths))
        return ((path.stem, read_thinned(path, thin)) for path in paths)
    return ((path.stem, read(path)) for path in paths)


def merge_workers(
    metrics: Iterable[tuple[str, Sequence[Row]]],
) -> tuple[list[Row], dict[str, list[str]]]:
    """Return the rows without the copies that add nothing, and the ids of each worker's rows."""
    kept: list[Row] = []
    finest: dict[str, int] = {}
    ids: dict[str, list[str]] = {}
    for name, rows in metrics:
        ids[name] = []
        for row in rows:
            if "row" not in row or "commits" not in row:
                continue
            row_id = sys.intern(str(row["row"]))
            ids[name].append(row_id)
            if count_merged(row) < finest.get(row_id, math.inf):
                finest[row_id] = count_merged(row)
                kept.append(row)
            elif "noise" in row or row is rows[-1]:  # The last one has the time of a repeated step.
                kept.append(row)
    return kept, ids


class FormerMetricsThinner:
    """Thins the metrics of workers that have exited, once they are together as large as two may become.

    Args:
        is_written: Returns whether a worker's file may still get rows.
        check_lease: Raises if another supervisor has taken over.
    """

    def __init__(
        self, run_dir: Path, is_written: Callable[[str], bool], check_lease: Callable[[], None]
    ) -> None:
        self._run_dir = run_dir
        self._is_written = is_written
        self._check_lease = check_lease
        self._thinned_at: dict[Path, int] = {}  # the run's steps at each file's last pass

    def thin(self) -> None:
        paths = _list_files(self._run_dir)
        former = [path for path in paths if not self._is_written(path.stem)]
        if _count_bytes(former) <= 2 * read_limit_bytes():
            return
        steps = _find_last_step(paths)
        for path in former:
            if steps > 2 * self._thinned_at.get(path, 0):
                with contextlib.suppress(UsageError):  # The summary reports a damaged file.
                    thin_journal(path, partial(thin_steps, run_steps=steps), 1, self._check_lease)
                self._thinned_at[path] = steps


def _list_files(run_dir: Path) -> list[Path]:
    return sorted(run_dir.glob("metrics/*.jsonl"))


def _count_bytes(paths: Iterable[Path]) -> int:
    return sum(path.stat().st_size for path in paths)


def _find_last_step(paths: Iterable[Path]) -> int:
    steps = [0]
    for path in paths:
        with contextlib.suppress(IndexError, ValueError):
            last = decode(read_tail(path, 4096).split("\n")[-2])
            steps.append(int(get_number(last, "step", 0)))
    return max(steps)
