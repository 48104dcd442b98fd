"""Record which paths an adapted script creates in its output directories, and at which point of the script.

Each worker appends to its own journal in the run's ``.created`` directory, before the change. So a path
that is in no journal is not known to be the run's. A native library's or a child process's files are seen
only as far as :mod:`shoal._support.file_events` sees them.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from shoal._support import file_events
from shoal._support.file_events import Action, Change
from shoal._support.masking import mask_secrets

STORE = ".created"
_MAX_CONFIGURATION_BYTES = 1 << 16
# A set-up may unpack a whole data set.
_MAX_EARLY_PATHS = 100_000


class ScriptPoint(NamedTuple):
    """How far a script has come: the trainings that it has begun, and its collectives outside them."""

    trainings: int = 0
    collectives: int = 0


def digest_arguments(arguments: Sequence[str]) -> str:
    """Identify a command. A small file that an argument names, such as a configuration, is a part of it."""
    arguments = mask_secrets(list(arguments))  # With a renewed token, it is the same command.
    digest = hashlib.sha256(repr(arguments).encode())
    for argument in arguments:
        path = Path(argument.rpartition("=")[2])
        with contextlib.suppress(OSError, ValueError):
            if path.is_file() and path.stat().st_size <= _MAX_CONFIGURATION_BYTES:
                digest.update(path.read_bytes())
    return digest.hexdigest()


class CreatedFiles:
    """The journals of the workers that run ``command`` on this disk, as the worker ``name`` sees them.

    Attributes:
        start_dir: the working directory in which the script started.
        point: this worker's.
        outputs: the output directories of all workers, as of the last :meth:`refresh`.
    """

    def __init__(self, run_dir: Path, name: str, command: Sequence[str]) -> None:
        self.run_dir = run_dir
        self.directory = run_dir / STORE / digest_arguments(command)[:16]
        self.point = ScriptPoint()
        self.outputs: set[Path] = set()
        self._journal = self.directory / f"{name}.jsonl"
        self.start_dir = Path.cwd()
        self._points: dict[Path, ScriptPoint] = {}
        self._read_bytes: dict[str, int] = {}
        # Those outside the known output directories. The next training may name theirs.
        self._early: dict[Path, ScriptPoint] = {}

    def before_change(self, change: Change) -> None:
        path = change.path
        if change.action is Action.REMOVE or path in self._early:
            return
        with file_events.unobserved():
            if os.path.lexists(path):
                return
            paths = [path]
            if change.action is Action.RENAME and change.source is not None:
                paths += [
                    path / each.relative_to(change.source) for each in change.source.rglob("*")
                ]
            if self.is_output(path) and self.point.trainings:
                self._append({"created": str(each), "at": self.point} for each in paths)
            elif len(self._early) < _MAX_EARLY_PATHS:
                self._early |= dict.fromkeys(paths, self.point)

    def note_collective(self) -> None:
        self.point = self.point._replace(collectives=self.point.collectives + 1)

    def begin_training(self, outputs: Iterable[Path]) -> None:
        """End a set-up, and name the output directories of the training that follows."""
        self.point = self.point._replace(trainings=self.point.trainings + 1)
        self.add_outputs(outputs)
        early, self._early = self._early, {}
        # A tool may pass only subdirectories of the one that it has made.
        above = {parent for output in self.outputs for parent in output.parents} & early.keys()
        self._append(
            {"created": str(path), "at": point}
            for path, point in early.items()
            if self.is_output(path) or not above.isdisjoint((path, *path.parents))
        )

    def add_outputs(self, directories: Iterable[Path]) -> None:
        """Neither the working directory nor the run's counts, since much else is there."""
        shared = {*self.start_dir.parents, self.start_dir, self.run_dir}
        new = {Path(os.path.realpath(each)) for each in directories} - shared - self.outputs
        self.outputs |= new
        self._append({"output": str(each)} for each in new)

    def is_output(self, path: Path) -> bool:
        if path.is_relative_to(self.run_dir) and _is_shoals(path.relative_to(self.run_dir)):
            return False
        return path in self.outputs or not self.outputs.isdisjoint(path.parents)

    def refresh(self) -> None:
        """Read what the workers have recorded since the last call."""
        with file_events.unobserved():
            for journal in self.directory.glob("*.jsonl"):
                start = self._read_bytes.get(journal.name, 0)
                with contextlib.suppress(OSError), journal.open("rb") as file:
                    file.seek(start)
                    content = file.read()
                    self._read_bytes[journal.name] = start + content.rfind(b"\n") + 1
                    for line in content.split(b"\n")[:-1]:
                        self._read_row(line)

    def _read_row(self, line: bytes) -> None:
        with contextlib.suppress(ValueError):  # A full disk has cut it short.
            row = json.loads(line)
            if "output" in row:
                self.outputs.add(Path(row["output"]))
            else:
                path, point = Path(row["created"]), ScriptPoint(*row["at"])
                self._points[path] = min(point, self._points.get(path, point))

    def find_creation(self, path: Path) -> ScriptPoint | None:
        """Return the earliest point at which a worker has created exactly this path."""
        return self._points.get(path)

    def _append(self, rows: Iterable[dict[str, object]]) -> None:
        if text := "".join(f"{json.dumps(row)}\n" for row in rows):
            with file_events.unobserved(), contextlib.suppress(OSError):
                self.directory.mkdir(parents=True, exist_ok=True)
                with self._journal.open("a") as file:
                    file.write(text)


def _is_shoals(name: Path) -> bool:
    """An output directory may hold the run's, or be its ``checkpoints``."""
    if name.parts[:1] == ("checkpoints",):
        return len(name.parts) == 1 or name.parts[1].startswith((".", "step-", "fleet-", "group-"))
    own = ("logs", "logged", "metrics", "other_versions")
    return not name.parts or name.parts[0].startswith(".") or name.parts[0] in own


_current: CreatedFiles | None = None


def record_created_files(run_dir: Path, name: str, command: Sequence[str]) -> CreatedFiles:
    """Observe this process until it exits."""
    global _current
    _current = CreatedFiles(run_dir, name, command)
    file_events.add_observer(_current.before_change)
    return _current


def find_created_files() -> CreatedFiles | None:
    """Return this worker's record. It has one only under ``--adapt``."""
    return _current
