"""Tell a run's own matches of ``--resume-from`` from those of other experiments.

Invariant: a rank *claims* a match or its folder before it writes there, and the supervisor stores the claim
before it replies. So a kill of everything leaves no unclaimed checkpoint. A claim is missing only if the
supervisor or its disk was unavailable, or if shoal cannot see the writer.

``claims.jsonl`` has rows of ``names``, each with the ``pattern`` that they are relative to. A launch with a
new pattern first *adopts* the existing matches, since no rank was asked to claim those.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from shoal._support.fs import sync_path
from shoal._support.journal import Journal, read
from shoal.launcher.checkpoint_pattern import CheckpointPattern
from shoal.launcher.resume_arguments import RUN_DIR_MACRO, Checkpoint

CLAIMS_FILE = "claims.jsonl"
# shoal sees the writers of these formats. An unclaimed file of another may come from native code.
_SEEN_FORMATS = (
    ".pt",
    ".pth",
    ".tar",
    ".ckpt",
    ".bin",
    ".safetensors",
    ".pkl",
    ".json",
    ".metadata",
)


def needs_claims(pattern: str, directory: Path, run_dir: Path) -> bool:
    """Return False for a single path, and for a pattern inside the run's own directory."""
    parsed = CheckpointPattern(pattern, directory)
    is_inside = RUN_DIR_MACRO in pattern or parsed.base.is_relative_to(run_dir.resolve())
    return parsed.has_wildcard and not is_inside


class CheckpointOwnership:
    """The claims under one pattern. Thread-safe. Only the supervisor calls :meth:`begin` and :meth:`claim`."""

    def __init__(self, pattern: str, directory: Path, run_dir: Path) -> None:
        self._text = pattern
        self._pattern = CheckpointPattern(pattern, directory)
        self._path = run_dir / CLAIMS_FILE
        self._lock = threading.Lock()
        self._unwritten: list[dict[str, Any]] = []
        rows: list[dict[str, Any]] = read(self._path) if self._path.exists() else []
        own = [row for row in rows if row["pattern"] == pattern]
        self._claimed: set[str] = {name for row in own for name in row.get("names", ())}
        self._adopted: set[str] = {name for row in own for name in row.get("adopted", ())}
        self._has_begun = bool(rows) and rows[-1]["pattern"] == pattern

    def begin(self, matches: Iterable[Checkpoint], *, has_unobserved_launch: bool) -> None:
        """Adopt ``matches``, unless the ranks have made claims for this pattern all along."""
        if self._has_begun and not has_unobserved_launch:
            return
        with self._lock:
            names = {self._pattern.name_match(match.path) for match in matches}
            self._adopted |= names
            self._has_begun = True
            self._store(adopted=sorted(names))

    def claim(self, names: list[str]) -> None:
        with self._lock:
            if new := set(names) - self._claimed:
                self._claimed |= new
                self._store(names=sorted(new))

    def select(self, matches: Sequence[Checkpoint]) -> list[Checkpoint]:
        """Return the run's own. If none is claimed, their writer may be unseen, and the folder decides."""
        pattern = self._pattern
        is_writer_seen = any(pattern.name_match(each.path) in self._claimed for each in matches)

        def is_own(match: Checkpoint) -> bool:
            name = pattern.name_match(match.path)
            if name in self._claimed or name in self._adopted or not self._has_begun:
                return True
            if is_writer_seen or match.path.endswith(_SEEN_FORMATS):
                return False
            folder = pattern.name_folder(match.path)
            return not folder or folder in self._claimed

        return list(filter(is_own, matches))

    def is_foreign(self, match: Checkpoint) -> bool:
        """Return whether the ranks have a folder of their own, and this match is in another."""
        has_folder = bool(self._pattern.name_folder(match.path))
        is_visible = match.path.endswith(_SEEN_FORMATS)
        return has_folder and is_visible and bool(self._claimed) and not self.is_claimed(match)

    def is_claimed(self, match: Checkpoint) -> bool:
        """Return whether a rank has claimed the match or its folder."""
        names = self._pattern.name_match(match.path), self._pattern.name_folder(match.path)
        return any(name in self._claimed for name in names)

    def _store(self, **fields: list[str]) -> None:
        self._unwritten.append({"pattern": self._text, **fields})
        # A full disk must not fail a save to another one. The next claim tries again.
        with contextlib.suppress(OSError), Journal(self._path) as journal:
            while self._unwritten:
                journal.append(self._unwritten[0])
                del self._unwritten[0]
            sync_path(self._path)
