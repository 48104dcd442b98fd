"""Find and check a data set's files, with errors that name the file and the remedy."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np

from shoal.errors import UsageError

Splits: TypeAlias = tuple[int, dict[str, Any]]
"""The number of classes or tokens, and the data of each split."""

_ARCHIVE_SUFFIXES = (".tar", ".tar.gz", ".tgz", ".zip")


@contextmanager
def reading(location: object) -> Iterator[None]:
    """Report any failure in the block as a damaged file."""
    try:
        yield
    except UsageError:
        raise
    except Exception as error:  # Each library has its own errors for damaged files.
        cause = error.__cause__ or error
        reason = " ".join(f"{type(cause).__name__}: {cause}".split())
        raise UsageError(f"Cannot read {location} ({reason}). Repair or replace it.") from error


def enter_folder(root: Path, *folders: str, holds: str) -> Path:
    """Return the first of a download's ``folders`` and ``root`` that has a match of ``holds``.

    Without a match, return the first that exists, so that the error describes its contents.
    """
    found = [*(root / name for name in folders if (root / name).is_dir()), root]
    return next((folder for folder in found if any(folder.glob(holds))), found[0])


def find_files(root: Path, *patterns: str) -> list[Path]:
    """Return the matches of the first pattern that has any, or raise ``UsageError``."""
    for pattern in patterns:
        if found := sorted(root.glob(pattern)):
            return found
    raise UsageError(f"Found no {root / patterns[0]}. {_suggest_remedy(root, patterns)}")


def _suggest_remedy(root: Path, patterns: tuple[str, ...]) -> str:
    if root.is_file():
        return _suggest_extraction([root]) or "Pass the data set's directory, not a file."
    # A folder further down is only suggested: it may hold another data set with the same layout.
    for prefix in ("*", "*/*"):
        for folder in sorted(root.glob(f"{prefix}/")):
            if any(next(folder.glob(pattern), None) for pattern in patterns):
                return f"If {folder} holds this data set, pass that directory."
    if command := _suggest_extraction(sorted(root.glob("*"))):
        return command
    if next(root.glob("*.parquet"), None) or next(root.glob("*/*.parquet"), None):
        return (
            "This recipe does not read parquet files. Download the data set's original files, or "
            "write a workload that calls datasets.load_dataset."
        )
    return "Check the data directory. The recipes' documentation lists the layouts."


def _suggest_extraction(paths: list[Path]) -> str | None:
    commands = [
        shlex.join(
            ["unzip", "-n", str(path), "-d", str(path.parent)]
            if path.suffix == ".zip"
            else ["tar", "-xf", str(path), "-C", str(path.parent)]
        )
        for path in paths
        if path.name.endswith(_ARCHIVE_SUFFIXES)
    ]
    if not commands:
        return None
    more = ", and likewise the other archives" if len(commands) > 3 else ""
    command = " && ".join(commands[:3])
    folder = shlex.quote(str(paths[0].parent))
    return f"If it is still packed, extract it with `{command}`{more}. Then pass {folder}."


def check_file(path: Path, index: int) -> Path:
    """Return the file of sample ``index``, or raise ``UsageError`` if it is missing."""
    if not path.is_file():
        if not path.parent.is_dir():
            find_files(path.parent.parent, path.parent.name)
        raise UsageError(f"{path} (sample {index}) is missing. Restore it.")
    return path


def check_labels(labels: Any, classes: int, location: object, item: str = "sample") -> None:
    """Raise ``UsageError`` for the first label outside [0, classes)."""
    values = np.asarray(labels).ravel()
    for index in np.flatnonzero((values < 0) | (values >= classes))[:1]:
        raise UsageError(
            f"{location}: {item} {index} has label {values[index]}. Expected 0 to {classes - 1}."
        )


def check_holdout(holdout: int, samples: int) -> int:
    """Return the number of training samples that remain."""
    if not 0 <= holdout < samples:
        raise UsageError(
            f"workload_parameters.holdout must be from 0 to {samples - 1}, got {holdout}."
        )
    return samples - holdout


def name_splits(train: Any, held: Any, test: Any, holdout: int) -> dict[str, Any]:
    """Validate on the held-out samples, or on the test set if there are none."""
    return {"train": train, "val": held, "test": test} if holdout else {"train": train, "val": test}
