"""Build the arguments with which a restarted script continues from its own checkpoint."""

from __future__ import annotations

import contextlib
import glob
import heapq
import os
import re
import shlex
from pathlib import Path
from typing import NamedTuple

from shoal.errors import UsageError

RUN_DIR_MACRO = "${SHOAL_RUN_DIR}"
_PLACEHOLDER = re.compile(r"\{(checkpoint|directory|step)\}")
# A file system has its own clock.
CLOCK_SLACK_SECONDS = 2.0


class Checkpoint(NamedTuple):
    """A match of ``--resume-from``."""

    numbers: tuple[int, ...]
    modified_at: float
    path: str

    @property
    def series(self) -> str:
        """The path without its numbers. Only the numbers within one series can be compared."""
        return re.sub(r"\d+", "0", self.path)

    def is_newer_than(self, other: Checkpoint) -> bool:
        if self.series == other.series:
            return self > other
        return self.modified_at >= other.modified_at


class ResumeOptions(NamedTuple):
    """How a script resumes. The ``start`` event stores it, for ``shoal status``.

    Attributes:
        directory: The launcher's working directory.
        is_trusted: ``--trust-resume-from``.
    """

    arguments: str | None
    pattern: str | None
    directory: str
    is_trusted: bool


def check_declaration(arguments: str | None, pattern: str | None) -> None:
    """Raise ``UsageError`` unless ``--resume-args`` and ``--resume-from`` fit together."""
    if arguments is None:
        if pattern is not None:
            raise UsageError(
                "--resume-from needs --resume-args, such as '--resume {checkpoint}'. Pass '' if the "
                "script finds its checkpoint itself."
            )
        return
    try:
        shlex.split(arguments)
    except ValueError as error:
        raise UsageError(f"--resume-args {arguments} cannot be split: {error}.") from None
    if pattern is None and (placeholder := _PLACEHOLDER.search(arguments)):
        raise UsageError(
            f"--resume-args has {placeholder[0]}, which needs --resume-from, such as 'out/step_*.pt'."
        )


def has_placeholder(arguments: str) -> bool:
    return _PLACEHOLDER.search(arguments) is not None


def list_checkpoints(
    pattern: str, run_dir: Path, since: float, directory: Path = Path()
) -> list[Checkpoint]:
    """Return the matches that have changed since a Unix time, newest first. Older ones are another run's."""
    pattern = pattern.replace(RUN_DIR_MACRO, glob.escape(str(run_dir.resolve())))
    found = []
    for path in glob.glob(os.path.expanduser(pattern), root_dir=directory, recursive=True):
        with contextlib.suppress(OSError):  # The script may delete old checkpoints.
            # A file that is downloaded or moved into place keeps its time of modification.
            modified_at = os.stat(directory / path).st_mtime
            if max(modified_at, os.lstat(directory / path).st_ctime) >= since - CLOCK_SLACK_SECONDS:
                numbers = tuple(map(int, re.findall(r"\d+", path)))
                found.append(Checkpoint(numbers, modified_at, path))
    return order_checkpoints(found)


def order_checkpoints(found: list[Checkpoint]) -> list[Checkpoint]:
    """Put the newest first: by number within a series, and by time between them."""
    by_series: dict[str, list[Checkpoint]] = {}
    for checkpoint in sorted(found, reverse=True):
        by_series.setdefault(checkpoint.series, []).append(checkpoint)
    return list(heapq.merge(*by_series.values(), key=lambda each: each.modified_at, reverse=True))


def fill_arguments(arguments: str, checkpoint: Checkpoint | None) -> tuple[str, ...]:
    """Split ``--resume-args``, and put a checkpoint in its placeholders.

    Example:
        >>> fill_arguments("--load {directory} --at={step}", Checkpoint((20,), 0.0, "a b/020/done"))
        ('--load', 'a b/020', '--at=20')
    """
    words = shlex.split(arguments)
    if checkpoint is None:
        return tuple(words)
    if "{step}" in arguments and not checkpoint.numbers:
        raise UsageError(f"--resume-args has {{step}}, but {checkpoint.path} has no number.")
    values = {
        "checkpoint": checkpoint.path,
        "directory": os.path.dirname(checkpoint.path) or ".",
        "step": str(checkpoint.numbers[-1]) if checkpoint.numbers else "",
    }
    return tuple(_PLACEHOLDER.sub(lambda found: values[found[1]], word) for word in words)
