"""What a launcher needs from the place where a run is stored: a directory or a bucket."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

from shoal.launcher.config import LaunchConfig
from shoal.launcher.storage.lease import HeldLease, LeaseRecord, LeaseStore


class RunStorage(Protocol):
    """A run's lease and files. The defaults are those of a directory that all machines can see.

    Attributes:
        is_mirrored: Each machine works in a copy of its own, which lacks the others' checkpoints.
        created: The directories that taking the lease has created, innermost first.
    """

    lease: LeaseStore

    is_mirrored: bool = False
    created: Sequence[Path] = ()

    def check_start(self, config: LaunchConfig) -> None:
        """Raise ``UsageError`` unless a launcher with these options may start, resume or join the run."""

    def find_lease_path(self, launch: str) -> Path | None:
        """Return the path that exists as long as a launch's workers may write the run's files."""

    def prepare_agent(self, record: LeaseRecord, *, has_survivors: bool) -> None:
        """Prepare the working directory for workers of the record's supervisor."""

    def prepare_supervisor(
        self, lease: HeldLease, previous: str, *, has_survivors: bool, is_wanted: Callable[[], bool]
    ) -> None:
        """Fetch the journals after the launch ``previous``, and store new files while ``is_wanted()``."""

    def fetch_checkpoints(self) -> None:
        """Bring the run's newest checkpoints to the working directory."""

    def flush(self, *, is_orphaned: bool = False) -> bool:
        """Store what is new on this machine, and return whether that worked.

        Args:
            is_orphaned: No supervisor has received this machine's last metrics.
        """
        return True

    def has_new_model(self, wait: Callable[[], None]) -> bool:
        """Return whether this launch's final model is stored, once the agents have stored their files."""
        return True

    def close(self) -> None: ...
