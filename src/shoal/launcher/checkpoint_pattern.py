"""Say which match of ``--resume-from`` a path belongs to, whether or not that exists yet."""

from __future__ import annotations

import os
from collections.abc import Sequence
from fnmatch import fnmatchcase
from itertools import takewhile
from pathlib import Path, PurePath


class CheckpointPattern:
    """A glob, divided at its first wildcard.

    A *name* is a path below the fixed part. It stays the same when a project is moved or mounted elsewhere.
    A match's *folder* is the deepest directory above it that a wildcard stands for.

    Args:
        directory: Where a relative pattern starts.

    Example:
        >>> pattern = CheckpointPattern("logs/version_*/saved/*.pt", Path("/"))
        >>> sorted(pattern.list_names(Path("/logs/version_3/saved/7.pt"), is_directory=False))
        ['version_3', 'version_3/saved/7.pt']
    """

    def __init__(self, text: str, directory: Path) -> None:
        parts = PurePath(os.path.expanduser(text)).parts
        fixed = tuple(takewhile(_is_fixed, parts))
        self._fixed = directory.joinpath(*fixed).absolute()
        self._fixed_length = len(fixed)
        self._parts = parts[len(fixed) :]
        self._folder_parts = self._parts[:-1]
        while self._folder_parts and _is_fixed(self._folder_parts[-1]):
            self._folder_parts = self._folder_parts[:-1]

    @property
    def base(self) -> Path:
        """The real path of the fixed part, which the script may make a link."""
        return Path(os.path.realpath(self._fixed))

    @property
    def has_wildcard(self) -> bool:
        return bool(self._parts)

    def name_match(self, match: str) -> str:
        return "/".join(PurePath(match).parts[self._fixed_length :])

    def name_folder(self, match: str) -> str:
        """Return the name of a match's folder, or "" if no wildcard stands for a directory."""
        parents = PurePath(match).parts[self._fixed_length : -1]
        return max(_list_prefixes(parents, self._folder_parts), key=len, default="")

    def list_names(self, path: Path, *, is_directory: bool) -> set[str]:
        """Return the matches and folders that a write to this real path changes."""
        if not path.is_relative_to(self.base):
            return set()
        parts = path.relative_to(self.base).parts
        folders = _list_prefixes(parts if is_directory else parts[:-1], self._folder_parts)
        return _list_prefixes(parts, self._parts) | folders


def _is_fixed(part: str) -> bool:
    return not set(part) & set("*?[")


def _list_prefixes(parts: Sequence[str], pattern: Sequence[str]) -> set[str]:
    prefixes = (parts[: end + 1] for end in range(len(parts)))
    return {"/".join(prefix) for prefix in prefixes if _matches(prefix, pattern)}


def _matches(parts: Sequence[str], pattern: Sequence[str]) -> bool:
    if not pattern:
        return not parts
    if pattern[0] == "**":
        return any(_matches(parts[start:], pattern[1:]) for start in range(len(parts) + 1))
    return bool(parts) and fnmatchcase(parts[0], pattern[0]) and _matches(parts[1:], pattern[1:])
