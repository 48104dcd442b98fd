"""A user's TOML file, read with one clear line where that fails."""

from __future__ import annotations

import tomllib
from pathlib import Path

from shoal.errors import UsageError


def read_toml(path: Path, what: str) -> dict[str, object]:
    """The file's tables.

    Args:
        path: the file.
        what: it should be, e.g. ``"the study's TOML file"``; for the text of the error.

    Raises:
        UsageError: it cannot be read, is not UTF-8, or not TOML; the line begins with the file.
    """
    try:
        return tomllib.loads(read_utf8(path, what))
    except tomllib.TOMLDecodeError as error:
        raise UsageError(f"{path}: is not TOML ({error}); correct it there") from error


def read_utf8(path: Path, what: str) -> str:
    """The text of a user's file, without the mark that Windows puts before UTF-8.

    Args:
        path: the file.
        what: it should be; for the text of the error.

    Raises:
        UsageError: it cannot be read, or is not UTF-8; the line begins with the file.
    """
    try:
        data = path.read_bytes()
    except OSError as error:
        reason = error.strerror or type(error).__name__
        raise UsageError(f"{path}: cannot be read ({reason}); give {what}") from error
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise UsageError(f"{path}: is not UTF-8 (line {line}); save it as UTF-8") from error
