"""Keep the originals of the files that a script's trials change, and restore them afterwards.

Commands that overlap in one working directory share their originals, since a later one would keep a
trial's file in place of the user's. Each holds a shared lock on the directory, and the last restores.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

from shoal._support.locks import acquire_lock, try_lock
from shoal._support.processes import interrupt_on
from shoal.check.file_changes import undo_changes, undoing_if_killed

ORIGINALS_VARIABLE = "SHOAL_TRIAL_ORIGINALS"
SHARED_ORIGINALS_VARIABLE = "SHOAL_TRIAL_SHARED_ORIGINALS"
# The file among the originals that lists what trials wrote once they were training.
TRAINED_FILES = "trained"
_PREFIX = "shoal-originals-"

_log = logging.getLogger(__name__)


@contextlib.contextmanager
def undoing_writes(directory: Path) -> Iterator[None]:
    """Afterwards, restore the files that trials in ``directory`` changed on this machine."""
    key = hashlib.sha256(os.fsencode(directory.resolve())).hexdigest()[:16]
    with contextlib.ExitStack() as stack:
        originals, lock = _open_originals(f"{_PREFIX}{key}-")
        stack.callback(os.close, lock)
        stack.enter_context(undoing_if_killed(originals))
        stack.enter_context(interrupt_on(signal.SIGTERM, signal.SIGHUP))
        os.environ[ORIGINALS_VARIABLE] = str(originals)
        try:
            yield
        finally:
            os.environ.pop(ORIGINALS_VARIABLE, None)
            if try_lock(lock):
                _restore(originals)


@contextlib.contextmanager
def keeping_originals(parent: Path) -> Iterator[Path]:
    """Yield a new directory for the originals of other machines' trials, and restore them afterwards."""
    originals = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent))
    try:
        yield originals
    finally:
        _restore(originals)


def _open_originals(prefix: str) -> tuple[Path, int]:
    """Return the directory of a running command or else a new one, and the descriptor that locks it."""
    for path in Path(tempfile.gettempdir()).glob(f"{prefix}*"):
        try:
            lock = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        except OSError:  # just removed, or another user's
            continue
        if os.fstat(lock).st_uid == os.getuid():
            if try_lock(lock):
                _warn_about_killed_command(path)
            else:
                acquire_lock(lock, shared=True)  # This waits for a restore in progress.
                if path.exists():
                    return path, lock
        os.close(lock)
    path = Path(tempfile.mkdtemp(prefix=prefix))
    lock = os.open(path, os.O_RDONLY)
    acquire_lock(lock, shared=True)
    return path, lock


def _warn_about_killed_command(originals: Path) -> None:
    """Its guard was lost too, as in a reboot. Restoring now could overwrite what the user has trained since."""
    entries = {file: json.loads(file.read_text()) for file in originals.glob("*.json")}
    kept = [
        f"{entry['path']} is in {file.with_suffix('')}"
        for file, entry in entries.items()
        if entry["kind"] == "file"
    ]
    if kept:
        _log.warning(
            "An earlier command was killed before it restored the files that its trials changed. The "
            "original of %s. Copy back what you need, then remove %s.",
            "; that of ".join(kept),
            originals,
        )


def _restore(originals: Path) -> None:
    undo_changes(originals)  # If this fails, the directory keeps the originals.
    (originals / TRAINED_FILES).unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        originals.rmdir()
