"""Keep a run's journals and logs below a size, by thinning their older parts.

A thinned file begins with its *generation*, the number of times that it was rewritten. Within a generation
it only grows, which is what those who copy it piece by piece rely on.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from shoal._support.fs import atomic_path
from shoal._support.journal import Journal, encode, read, read_batches
from shoal._support.thinning import Row, thin_series, thin_steps
from shoal.errors import UsageError

LIMIT_VARIABLE = "SHOAL_HISTORY_MB"
DEFAULT_LIMIT_BYTES = 4_000_000
LOG_FACTOR = 4  # A log may be this many times as large as a journal.
RECENT_ROWS = 1000
GENERATION_KEY = "thinned"
_GENERATION = re.compile(rb'(?:\{"thinned":|\[shoal: thinned )(\d+)')
_LOG_HEADER = b"[shoal: thinned %08d times. Lines in the middle of this log are missing.]\n"

Thinner = Callable[[Sequence[Row]], list[Row]]


def read_limit_bytes() -> float:
    """Return the size at which a journal is thinned."""
    text = os.environ.get(LIMIT_VARIABLE)
    if not text:
        return DEFAULT_LIMIT_BYTES
    with contextlib.suppress(ValueError):
        if float(text) >= 0.01:
            return 1e6 * float(text)
    raise UsageError(
        f"{LIMIT_VARIABLE} must be at least 0.01 megabytes, or inf to keep everything, "
        f"got {text!r}."
    )


def read_generation(file: BinaryIO) -> int:
    match = _GENERATION.match(os.pread(file.fileno(), 32, 0))
    return int(match[1]) if match else 0


def read_thinned(path: Path, thin: Thinner, recent_rows: int = 1) -> list[Row]:
    """Read a journal of any size in bounded memory. The last ``recent_rows`` stay as they are."""
    rows: list[Row] = []
    for batch in read_batches(path):
        batch[0].pop(GENERATION_KEY, None)
        rows += batch
        rows[:-recent_rows] = thin(rows[:-recent_rows])
    return rows


def read_series(path: Path) -> list[dict[str, Any]]:
    """Read events or logged values, and thin them if their writer has not."""
    if path.stat().st_size <= 2 * max(DEFAULT_LIMIT_BYTES, read_limit_bytes()):
        return read(path)
    return [dict(row) for row in read_thinned(path, thin_series, RECENT_ROWS)]


def thin_journal(
    path: Path, thin: Thinner, recent_rows: int, check: Callable[[], None] = lambda: None
) -> None:
    """Replace a journal that has no writer, atomically. ``check`` may raise to prevent that."""
    with path.open("rb") as file:
        generation = read_generation(file)
    rows = read_thinned(path, thin, recent_rows)
    if rows:
        rows[0] = {GENERATION_KEY: generation + 1, **rows[0]}
        with atomic_path(path) as temporary:
            temporary.write_text("".join(f"{encode(row)}\n" for row in rows))
            check()


class BoundedJournal:
    """The writer of a run's events, metrics or logged values. See :class:`Journal`.

    Args:
        check: Called just before the file is replaced. It raises if another writer may have taken over.
    """

    def __init__(self, path: Path, check: Callable[[], None] = lambda: None) -> None:
        self.path = path
        self.was_thinned = False
        self._check = check
        self._limit_bytes = read_limit_bytes()
        self._journal = Journal(path)
        self._lock = threading.Lock()
        self._must_reopen = False

    def append(self, row: Mapping[str, object]) -> None:
        with self._lock:
            if self._journal.size_bytes > self._limit_bytes and not self._must_reopen:
                self._thin()
            if self._must_reopen:
                self._journal = Journal(self.path)
                self._must_reopen = False
                # Rows that cannot be merged must not cause a pass at every append.
                self._limit_bytes = max(read_limit_bytes(), 2 * self._journal.size_bytes)
            self._journal.append(row)

    def close(self) -> None:
        self._journal.close()

    def _thin(self) -> None:
        thin = thin_steps if self.path.parent.name == "metrics" else thin_series
        self._journal.close()
        self._must_reopen = True
        # After a full disk or a damaged line the file is unchanged, and a later pass tries again.
        with contextlib.suppress(OSError, UsageError):
            thin_journal(self.path, thin, RECENT_ROWS, self._check)
            self.was_thinned = True


def thin_log(path: Path, limit_bytes: int) -> int:
    """Shrink a log to half of ``limit_bytes``, and return how far its end has moved back.

    It keeps its start, its end, and evenly spaced lines between them. Processes append to it through
    inherited descriptors, so it is rewritten in place. What they write between the last read and the
    truncation is lost.
    """
    with path.open("r+b", buffering=0) as file, path.open("rb") as reader:
        generation = read_generation(reader)
        end_start = os.fstat(file.fileno()).st_size - limit_bytes // 4
        if generation:
            reader.readline()
        start = reader.read(limit_bytes // 16)
        start += reader.readline(limit_bytes // 64)
        middle = _sample_lines(reader, end_start, limit_bytes // 8)
        file.write(_LOG_HEADER % generation + start + middle)
        while end := reader.read(limit_bytes):
            file.write(end)
        removed_bytes = reader.tell() - file.tell()
        file.truncate()
        # Last, so that a copy that was made meanwhile counts as outdated.
        os.pwrite(file.fileno(), _LOG_HEADER % (generation + 1), 0)
    return removed_bytes


def _sample_lines(file: BinaryIO, end: int, most_bytes: int) -> bytes:
    """Return evenly spaced lines up to the offset ``end``. A progress bar counts as its last state."""
    lines: list[bytes] = []
    stride = 1
    while chunk := file.read(min(8 * most_bytes, max(0, end - file.tell()))):
        chunk += file.readline(most_bytes // 8)
        new = chunk.removesuffix(b"\n").split(b"\n")[::stride]
        lines += [line.rstrip(b"\r").rpartition(b"\r")[2][:most_bytes] for line in new]
        while len(lines) > 1 and sum(map(len, lines)) + len(lines) > most_bytes:
            lines = lines[::2]
            stride *= 2
    return b"".join(line + b"\n" for line in lines)
