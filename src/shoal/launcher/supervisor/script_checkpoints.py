"""Choose the checkpoint from which a script in restart mode continues."""

from __future__ import annotations

import shlex

from shoal.launcher.config import LaunchConfig
from shoal.launcher.resume_arguments import (
    Checkpoint,
    fill_arguments,
    has_placeholder,
    list_checkpoints,
)


class ScriptCheckpoints:
    """The matches of ``--resume-from``. Any thread may call :meth:`find_newest`.

    Attributes:
        resumed: The one from which the current attempt has started.
    """

    def __init__(self, config: LaunchConfig) -> None:
        self.resumed: Checkpoint | None = None
        self._config = config
        self._skipped: Checkpoint | None = None  # the newest, if it may be incomplete
        self._doubted: set[Checkpoint] = set()  # all that have been skipped

    def find_newest(self) -> Checkpoint | None:
        return next(iter(self._list()), None)

    def is_missing(self) -> bool:
        """Return whether a restart would begin at step 0, because the pattern matches nothing."""
        return self._config.resume_pattern is not None and self.find_newest() is None

    def choose_arguments(self) -> tuple[tuple[str, ...], str]:
        """Return what makes the next attempt resume, and a sentence on where it will continue."""
        config = self._config
        self.resumed = self.find_newest()
        if config.resume_pattern is not None and self.resumed is None:
            arguments = ()
            how = f"at step 0, because no checkpoint of this run matches {config.resume_pattern}"
        elif arguments := fill_arguments(config.resume_arguments or "", self.resumed):
            how = f"with {shlex.join(arguments)}"
        elif self.resumed is not None:
            how = f"with the same arguments. The newest checkpoint is {self.resumed.path}"
        else:
            how = "with the same arguments: at step 0, unless the script resumes by itself"
        return arguments, f"Restarting all ranks {how}."

    def skip_resumed(self) -> bool:
        """After a failure before the first step, turn to the checkpoint before. Return whether.

        A kill while the script saved may have left the newest one incomplete.
        """
        if self.resumed is None:
            return False
        if self._skipped is not None and self._skipped.is_newer_than(self.resumed):
            self._skipped = None  # The one before fails too, so the cause is another.
            return False
        return self.skip(self.resumed)

    def skip(self, checkpoint: Checkpoint) -> bool:
        """Pass over a checkpoint once, if the script can be given another. Return whether."""
        can_choose = has_placeholder(self._config.resume_arguments or "")
        if checkpoint in self._doubted or not can_choose or len(self._list()) < 2:
            return False
        self._skipped = checkpoint
        self._doubted.add(checkpoint)
        return True

    def _list(self) -> list[Checkpoint]:
        config = self._config
        if config.resume_pattern is None:
            return []
        found = list_checkpoints(config.resume_pattern, config.run_dir, config.started_at)
        if "{step}" in (config.resume_arguments or ""):
            # A file such as `best.pt` has no step to resume from.
            most = max((len(checkpoint.numbers) for checkpoint in found), default=0)
            found = [checkpoint for checkpoint in found if len(checkpoint.numbers) == most]
        return [checkpoint for checkpoint in found if checkpoint != self._skipped]
