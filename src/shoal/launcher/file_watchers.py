"""Poll for edits to the training script."""

from __future__ import annotations

import hashlib
from pathlib import Path

from shoal.launcher.texts import explain

POLL_SECONDS = 1.0


class ScriptChangeWatcher:
    """Detects edits to the training script, which workers started later would pick up.

    Attributes:
        sha256: Hash of the script at the start of the run, or None if it was unreadable.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self.sha256 = self._hash()
        self._known = self.sha256
        self._next_poll = 0.0

    def poll(self, now: float, *, force: bool = False) -> dict[str, object] | None:
        """Return event fields if the script changed. Checks once a second unless forced."""
        if now < self._next_poll and not force:
            return None
        self._next_poll = now + POLL_SECONDS
        digest = self._hash()
        if digest == self._known:
            return None
        self._known = digest
        if digest == self.sha256:
            text = "has been restored to its original content."
        elif digest is None:
            text = "is no longer readable, so new workers will fail. Restore it."
        else:
            text = explain("script_edited")
        return {
            "text": f"{self._path.name} {text}",
            "sha256_at_start": self.sha256 and self.sha256[:16],
            "sha256": digest and digest[:16],
        }

    def _hash(self) -> str | None:
        try:
            return hashlib.sha256(self._path.read_bytes()).hexdigest()
        except OSError:
            return None
