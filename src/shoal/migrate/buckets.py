"""Read the labels and keys that earlier releases have given to a bucket's objects. It imports no torch.

A run that 0.8 or earlier has stored also lacks the mark and the labels that tell its objects from the user's.
That needs no function here, since ``RunObjects`` treats it as any run that was copied to its place.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from shoal._support.upload_notes import name_key


def read_modified_ns(labels: Mapping[str, str]) -> int | None:
    """Return when an object's file was written.

    Up to 0.8, the label had an underscore. Some proxies drop such a header.
    """
    value = labels.get("modified", labels.get("modified_ns"))
    return None if value is None else int(value)


def list_possible_keys(key: str, path: Path, run_dir: Path) -> list[str]:
    """Return where a bucket may have the script's ``path``, beginning with today's ``key``.

    Up to 0.7, keys followed a script's change of directory.
    """
    return list(dict.fromkeys([key, name_key(path, run_dir, Path.cwd())]))
