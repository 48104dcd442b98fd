"""An append-only JSON Lines file that stays readable if its writer is killed.

There is one writer and any number of readers. Each row is a single ``write``, so only the last line
can be incomplete. A row exists once its newline is written.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from shoal._support.locks import acquire_lock, try_lock
from shoal.errors import UsageError

NON_FINITE_KEY = "_nonfinite"
_NON_FINITE = {"nan": math.nan, "inf": math.inf, "-inf": -math.inf}
_ENCODER = json.JSONEncoder(allow_nan=False, separators=(",", ":"))
_TAIL_BYTES = 1 << 16
_BATCH_BYTES = 1 << 21


class Journal:
    """The writer of a journal. Opening creates the file or truncates an incomplete last line.

    Non-finite numbers are stored as ``null``, so SQL columns keep one type. Their paths and values
    go under ``"_nonfinite"``, from which :func:`read` restores them.

    Example:
        >>> import tempfile
        >>> path = Path(tempfile.mkdtemp()) / "rows.jsonl"
        >>> with Journal(path) as journal:
        ...     journal.append({"step": 1, "loss": float("nan")})
        >>> path.read_text()
        '{"step":1,"loss":null,"_nonfinite":{"loss":"nan"}}\\n'
        >>> read(path)
        [{'step': 1, 'loss': nan}]
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path)
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self._fd = _open_for_writing(self.path)
        self._owner = os.getpid()
        self._lock = threading.Lock()
        self._end = _complete_lines_end(self._fd)
        os.ftruncate(self._fd, self._end)

    @property
    def size_bytes(self) -> int:
        return self._end

    def append(self, row: Mapping[str, object]) -> None:
        """Append a row completely or not at all. Thread-safe.

        Raises:
            TypeError: A value is not JSON-serializable.
            ValueError: The row uses the key ``_nonfinite``, or the journal is closed.
            RuntimeError: Called in a forked child.
            OSError: The write failed and was rolled back.
        """
        line = (encode(row) + "\n").encode()
        if os.getpid() != self._owner:
            raise RuntimeError(
                f"{self.path}: a journal has one writer. Open a separate file in the child process."
            )
        with self._lock:
            if self._fd < 0:
                raise ValueError(f"{self.path}: the journal is closed")
            try:
                if (written := os.write(self._fd, line)) != len(line):
                    raise OSError(
                        f"{self.path}: only {written} of {len(line)} bytes were written. Is the disk full?"
                    )
            except OSError:
                # If this fails too, readers skip the incomplete last line and reopening removes it.
                with contextlib.suppress(OSError):
                    os.ftruncate(self._fd, self._end)
                raise
            self._end += written

    def close(self) -> None:
        """Close the file. Idempotent."""
        with self._lock:
            if self._fd >= 0:
                os.close(self._fd)
                self._fd = -1

    def __enter__(self) -> Journal:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()


class JournalTail:
    """Reads a journal incrementally from byte ``start``. The file need not exist yet."""

    def __init__(self, path: str | os.PathLike[str], start: int = 0) -> None:
        self.path = Path(path)
        self.end = start

    def rows(self) -> list[dict[str, object]]:
        """Return the complete rows added since the last call. A corrupt line raises ``UsageError``."""
        try:
            with self.path.open("rb") as file:
                file.seek(self.end)
                added = file.read()
        except FileNotFoundError:
            return []
        complete = added[: added.rfind(b"\n") + 1]
        rows = _parse_rows(complete, f"{self.path}, after byte {self.end}")
        self.end += len(complete)
        return rows


def read(path: str | os.PathLike[str]) -> list[dict[str, object]]:
    """Return all complete rows of a journal. Safe while it is being written.

    Raises:
        FileNotFoundError: The file does not exist.
        UsageError: A complete line is corrupt.
    """
    return _parse_rows(Path(path).read_bytes(), str(path))


def read_batches(path: Path) -> Iterator[list[dict[str, object]]]:
    """Like :func:`read`, but yield a few megabytes of rows at a time."""
    first_line = 1
    with path.open("rb") as file:
        while content := b"".join(file.readlines(_BATCH_BYTES)):
            if rows := _parse_rows(content, str(path), first_line):
                first_line += len(rows)
                yield rows
            if not content.endswith(b"\n"):
                return  # The rest of this line may arrive before the next read.


def _parse_rows(content: bytes, source: str, first_line: int = 1) -> list[dict[str, object]]:
    lines = content.split(b"\n")[:-1]
    # One document parses faster, and its rows share their keys. The loop below finds a damaged line.
    with contextlib.suppress(ValueError):
        parsed = json.loads((b"[%b]" % b",\n".join(lines)).decode())
        if len(parsed) == len(lines):
            return [_restore(row) for row in parsed]
    rows: list[dict[str, object]] = []
    for number, line in enumerate(lines, start=first_line):
        try:
            rows.append(decode(line.decode()))
        except ValueError as error:
            raise UsageError(
                f"{source}, line {number}: not a JSON object ({error}). The file is damaged. "
                "Restore it, or remove that line to read the rest."
            ) from None
    return rows


def encode(row: Mapping[str, object]) -> str:
    """Encode a row as compact JSON without a newline. See :class:`Journal` for non-finite numbers."""
    if NON_FINITE_KEY in row:
        raise ValueError(
            f"The key {NON_FINITE_KEY!r} is reserved for non-finite numbers. Rename it."
        )
    with contextlib.suppress(ValueError):
        return _ENCODER.encode(row)
    locations: dict[str, str] = {}
    finite = _extract_nonfinite(row, (), locations)
    assert isinstance(finite, dict)
    finite[NON_FINITE_KEY] = locations
    return _ENCODER.encode(finite)


def decode(line: str) -> dict[str, object]:
    """Invert :func:`encode`. Raises ``ValueError`` if the line is not a JSON object."""
    return _restore(json.loads(line))


def _restore(row: Any) -> dict[str, object]:
    if not isinstance(row, dict):
        raise ValueError(f"found a {type(row).__name__}")
    for location, value in row.pop(NON_FINITE_KEY, {}).items():
        *parents, last = location.split("/")
        node = row
        for key in parents:
            node = node[int(key) if isinstance(node, list) else _unescape(key)]
        node[int(last) if isinstance(node, list) else _unescape(last)] = _NON_FINITE[value]
    return row


def _extract_nonfinite(
    value: object, location: tuple[str, ...], locations: dict[str, str]
) -> object:
    """Replace non-finite numbers with None and record them in ``locations`` by path ("a/0/b")."""
    if isinstance(value, float) and not math.isfinite(value):
        locations["/".join(location)] = str(float(value))
        return None
    if isinstance(value, Mapping):
        return {
            k: _extract_nonfinite(v, (*location, _escape(str(k))), locations)
            for k, v in value.items()
        }
    if isinstance(value, list | tuple):
        return [_extract_nonfinite(v, (*location, str(i)), locations) for i, v in enumerate(value)]
    return value


def _escape(key: str) -> str:
    return key.replace("~", "~0").replace("/", "~1")


def _unescape(key: str) -> str:
    return key.replace("~1", "/").replace("~0", "~")


def has_writer(path: Path) -> bool:
    """Return whether a :class:`Journal` is known to have this file open."""
    try:
        with path.open("rb") as file:
            return not try_lock(file)
    except OSError:  # The file is gone, or the mount has no locks.
        return False


def _open_for_writing(path: Path) -> int:
    """Open the file with a shared lock, which marks it as having a writer."""
    flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | getattr(os, "O_CLOEXEC", 0)
    while True:
        fd = os.open(path, flags, 0o644)
        acquire_lock(fd, shared=True, required=False)
        # Compaction may have removed the file while this call waited for the lock.
        with contextlib.suppress(FileNotFoundError):
            if os.path.samestat(os.fstat(fd), os.stat(path)):
                return fd
        os.close(fd)


def _complete_lines_end(fd: int) -> int:
    """Return the offset just after the last newline."""
    end = os.fstat(fd).st_size
    while end > 0:
        start = max(0, end - _TAIL_BYTES)
        newline = os.pread(fd, end - start, start).rfind(b"\n")
        if newline >= 0:
            return start + newline + 1
        end = start
    return 0
