"""Protect the files that shoal has not written, where they have the names of its own.

A command refuses such a directory before it starts. A file that appears later is moved out of the way.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Iterable
from pathlib import Path

from shoal._support.bucket_keys import OTHER_VERSIONS
from shoal._support.console import echo
from shoal.errors import UsageError

_SIGNATURE_BYTES = 1 << 20
_NAMED_FILES = 3


def has_signature(path: Path, signature: bytes) -> bool:
    """Return whether a file's start has a match of a regular expression, by which shoal knows its own."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        return re.search(signature, file.read(_SIGNATURE_BYTES)) is not None
    return False


def holds_run(directory: Path) -> bool:
    """Return whether the directory's ``events.jsonl`` is a run's, and not another program's."""
    return has_signature(directory / "events.jsonl", rb'\A\{("time":[\d.]+,)?"(kind|thinned)":')


def list_taken(directory: Path, patterns: Iterable[str]) -> list[Path]:
    """Return what matches the glob patterns, except for empty files."""
    found = sorted(path for pattern in patterns for path in directory.glob(pattern))
    return [path for path in found if not _is_empty(path)]


def _is_empty(path: Path) -> bool:
    with contextlib.suppress(OSError):
        return path.is_file() and path.stat().st_size == 0
    return True  # It was removed just now.


def refuse_taken(directory: Path, taken: list[Path], content: str, option: str) -> None:
    """Raise a ``UsageError`` if any paths are ``taken`` in a directory that holds no ``content``."""
    if not taken:
        return
    names = ", ".join(str(path.relative_to(directory)) for path in taken[:_NAMED_FILES])
    if len(taken) > _NAMED_FILES:
        names += f" and {len(taken) - _NAMED_FILES} more"
    raise UsageError(
        f"{directory} holds no {content}, but has {names}, which shoal would replace or take for its "
        f"own. Choose another {option}, or move what is in the way."
    )


def set_aside(directory: Path, name: str) -> None:
    """Move a file of ``directory``, if it exists, to its ``other_versions``."""
    path, first = directory / name, directory / OTHER_VERSIONS / name
    if not os.path.lexists(path):
        return
    places = itertools.chain([first], (Path(f"{first}.{n}") for n in itertools.count(1)))
    place = next(each for each in places if not os.path.lexists(each))
    place.parent.mkdir(parents=True, exist_ok=True)
    path.rename(place)
    echo(f"shoal: Moved {path} to {place}, because shoal writes a file of that name.", err=True)


def set_aside_if_foreign(directory: Path, name: str, signature: bytes) -> None:
    if not has_signature(directory / name, signature):
        set_aside(directory, name)
