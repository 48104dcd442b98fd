"""Choose the checkpoint from which a script in restart mode continues."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from shoal._support.masking import mask_secrets
from shoal.errors import UsageError
from shoal.launcher.checkpoint_ownership import CheckpointOwnership, needs_claims
from shoal.launcher.resume_arguments import (
    Checkpoint,
    ResumeOptions,
    fill_arguments,
    has_placeholder,
    list_checkpoints,
    order_checkpoints,
)


class ScriptCheckpoints:
    """The run's matches of ``--resume-from``. Any thread may call :meth:`find_newest` and :meth:`describe`.

    Attributes:
        resumed: The one from which the current attempt has started.
        ownership: None if every match since ``started_at`` is the run's.
    """

    def __init__(self, options: ResumeOptions, run_dir: Path, started_at: float) -> None:
        self.resumed: Checkpoint | None = None
        self.ownership: CheckpointOwnership | None = None
        self._options = options
        self._run_dir = run_dir
        self._started_at = started_at
        self._directory = Path(options.directory)
        pattern = options.pattern
        if pattern and not options.is_trusted and needs_claims(pattern, self._directory, run_dir):
            self.ownership = CheckpointOwnership(pattern, self._directory, run_dir)
        self._skipped: Checkpoint | None = None  # the newest, if it may be incomplete
        self._doubted: set[Checkpoint] = set()  # all that have been skipped

    def begin(self, events: Sequence[Mapping[str, Any]]) -> None:
        """Prepare a launch for its ranks' claims, given the events of the earlier ones."""
        if self.ownership is None:
            return
        earlier = find_resume_options(events)
        was_observed = (
            earlier and earlier.pattern == self._options.pattern and not earlier.is_trusted
        )
        matches = self._list_matches() if events else []
        if earlier and not was_observed:
            before = ScriptCheckpoints(earlier, self._run_dir, self._started_at)
            ignored = set(map(before._resolve, before._list_ignored(before._list_matches())))
            matches = [match for match in matches if self._resolve(match) not in ignored]
        self.ownership.begin(matches, has_unobserved_launch=not was_observed)

    def describe(self) -> dict[str, Any]:
        """Return what a restart would use now, for ``shoal status``."""
        newest, ignored = self._choose(self._list_matches())
        return {
            "pattern": self._options.pattern,
            "path": newest and newest.path,
            "time": newest and newest.modified_at,
            "ignored": ignored and ignored.path,
        }

    def find_newest(self) -> Checkpoint | None:
        return next(iter(self._list_usable(self._list_matches())), None)

    def is_missing(self) -> bool:
        """Return whether a restart would begin at step 0, because the pattern matches nothing."""
        return self._options.pattern is not None and self.find_newest() is None

    def choose_arguments(self) -> tuple[tuple[str, ...], str]:
        """Return what makes the next attempt resume, and a sentence on where it will continue.

        Raises:
            UsageError: There are matches, but none is known to be this run's.
        """
        matches = self._list_matches()
        self.resumed, ignored = self._choose(matches)
        are_foreign = self.ownership is not None and all(map(self.ownership.is_foreign, matches))
        if ignored and self.resumed is None and not are_foreign:
            raise UsageError(
                f"{ignored.path} matches --resume-from, but shoal has not seen this run write it or any "
                "other match. If it is this run's, continue with --resume --trust-resume-from. Otherwise "
                "the run has no checkpoint: start it again, with an output folder of its own."
            )
        if self._options.pattern is not None and self.resumed is None:
            arguments = ()
            how = f"at step 0, because no checkpoint of this run matches {self._options.pattern}"
        elif arguments := fill_arguments(self._options.arguments or "", self.resumed):
            how = f"with {shlex.join(mask_secrets(arguments))}"
        elif self.resumed is not None:
            how = f"with the same arguments. The newest checkpoint is {self.resumed.path}"
        else:
            how = "with the same arguments: at step 0, unless the script resumes by itself"
        text = f"Restarting all ranks {how}."
        if ignored:
            text += (
                f" It ignores {ignored.path}, which shoal has not seen this run write. If that is this "
                "run's, pass --trust-resume-from."
            )
        elif self.resumed and self.ownership and not self.ownership.is_claimed(self.resumed):
            text += " shoal has not seen that checkpoint written, and goes by its path and time."
        return arguments, text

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
        can_choose = has_placeholder(self._options.arguments or "")
        usable = self._list_usable(self._list_matches())
        if checkpoint in self._doubted or not can_choose or len(usable) < 2:
            return False
        self._skipped = checkpoint
        self._doubted.add(checkpoint)
        return True

    def _choose(self, matches: list[Checkpoint]) -> tuple[Checkpoint | None, Checkpoint | None]:
        """Return the run's newest, and the match that would replace it if it were this run's."""
        newest = next(iter(self._list_usable(matches)), None)
        others = self._list_ignored(matches)
        return newest, next((m for m in others if newest is None or m.is_newer_than(newest)), None)

    def _list_ignored(self, matches: list[Checkpoint]) -> list[Checkpoint]:
        own = set(matches if self.ownership is None else self.ownership.select(matches))
        return [match for match in matches if match not in own]

    def _resolve(self, match: Checkpoint) -> Path:
        return (self._directory / match.path).resolve()

    def _list_matches(self) -> list[Checkpoint]:
        if (pattern := self._options.pattern) is None:
            return []
        return list_checkpoints(pattern, self._run_dir, self._started_at, self._directory)

    def _list_usable(self, found: list[Checkpoint]) -> list[Checkpoint]:
        if self.ownership is not None:
            found = order_checkpoints(self.ownership.select(found))
        if "{step}" in (self._options.arguments or ""):
            # A file such as `best.pt` has no step to resume from.
            most = max((len(checkpoint.numbers) for checkpoint in found), default=0)
            found = [checkpoint for checkpoint in found if len(checkpoint.numbers) == most]
        return [checkpoint for checkpoint in found if checkpoint != self._skipped]


def find_resume_options(events: Sequence[Mapping[str, Any]]) -> ResumeOptions | None:
    """Return those of the last launch, if it has stored any."""
    start = next((event for event in reversed(events) if event.get("kind") == "start"), {})
    return ResumeOptions(**start["resume_options"]) if "resume_options" in start else None
