"""Tell the supervisor of each match of ``--resume-from`` before the script writes it.

See :mod:`shoal.launcher.checkpoint_ownership`. Nothing here takes a lock, because scripts also save in
signal handlers and forks.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
from collections.abc import Callable
from pathlib import Path

from shoal._support.file_events import Action, Change, add_observer
from shoal._support.patches import Patch
from shoal.distributed.control.client import ControlClient, RequestRejected
from shoal.launcher.checkpoint_pattern import CheckpointPattern

_TIMEOUT_SECONDS = 2.0  # A save may be using a preemption's grace time.
_SPAWNED = Patch(
    "The settings that a `multiprocessing` process inherits",
    active="With a wildcard in `--resume-from`",
    purpose="A spawned process also reports the checkpoints that it writes.",
)


class CheckpointClaims:
    """Observes this process and its ``multiprocessing`` descendants, from its creation on."""

    def __init__(self, pattern: CheckpointPattern, address: str, token: str) -> None:
        self._pattern = pattern
        self._address = address
        self._token = token
        self._known: set[str] = set()
        self._unsent: set[str] = set()
        add_observer(self._before_change)
        inherited = vars(multiprocessing.current_process())["_config"]
        inherited[__name__] = self
        _SPAWNED.track(lambda: inherited.pop(__name__))

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        """A spawned process unpickles the inherited settings, and so creates its own observer."""
        return CheckpointClaims, (self._pattern, self._address, self._token)

    def send(self) -> None:
        """Send the new claims. A save goes on without the supervisor, and a later call tries again."""
        if names := self._unsent.copy():
            client = ControlClient(self._address, self._token, _TIMEOUT_SECONDS)
            with contextlib.closing(client), contextlib.suppress(OSError, RequestRejected):
                client.call("claim_checkpoints", {"names": sorted(names)})
                self._unsent -= names

    def _before_change(self, change: Change) -> None:
        if names := list_claims(self._pattern, change) - self._known:
            self._unsent |= names
            self.send()
            self._known |= names


def list_claims(pattern: CheckpointPattern, change: Change) -> set[str]:
    """Return the names that a change makes this run's."""
    action, path, source = change.action, change.path, change.source
    # A script may look for a free folder by trying to create those of other runs.
    if action is Action.REMOVE or (action is Action.CREATE and os.path.lexists(path)):
        return set()
    if not (path.is_relative_to(pattern.base) or pattern.base.is_relative_to(path)):
        return set()
    if source is None or not source.is_dir():
        return pattern.list_names(path, is_directory=action is Action.CREATE)
    names: set[str] = set()
    for top, _, files in os.walk(source):
        moved = path / Path(top).relative_to(source)
        names |= pattern.list_names(moved, is_directory=True)
        for file in files:
            names |= pattern.list_names(moved / file, is_directory=False)
    return names
