"""The layout of a study directory.

    study.json                     written when the study starts or is extended
    searches/SEARCH/done.N.json    written by the owner of claim N when it finishes
    engines/CURVE-bB.json          written by the first runner to choose an engine
    engines/CURVE-bB.PLACE.json    the same, for another kind of machine

Every file appears atomically, by rename or hard link, and has a single writer.
"""

from __future__ import annotations

import contextlib
import json
import os
import uuid
from collections.abc import Mapping, Sequence
from pathlib import Path

from shoal._support.foreign_files import list_taken, refuse_taken
from shoal._support.fs import atomic_write
from shoal.errors import UsageError
from shoal.study.trials.records import SearchKey

FORMAT = 1

_STUDY_FILES = (
    *("rows/*.jsonl", "searches/*", "claims/*", "engines/*.json", "tables/*"),
    *("advice.json", "advice.toml", "figures/searches*.csv", "figures/advice.json"),
)


class StudyDirectory:
    """The paths and metadata files of a study. The directory need not exist yet."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @property
    def claims(self) -> Path:
        """The directory of claim files."""
        return self.path / "claims"

    @property
    def engines(self) -> Path:
        """The directory of recorded engine choices."""
        return self.path / "engines"

    def rows(self, runner: str) -> Path:
        """Return the path of a runner's journal."""
        return self.path / "rows" / f"{runner}.jsonl"

    def search(self, key: SearchKey) -> Path:
        """Return the directory of a search's checkpoint, progress and result."""
        return self.path / "searches" / str(key)

    def spec(self) -> dict[str, object]:
        """Read ``study.json``, or raise ``UsageError`` if it is missing or invalid."""
        try:
            content = json.loads((self.path / "study.json").read_text())
        except (FileNotFoundError, NotADirectoryError):
            raise UsageError(
                f"{self.path} has no study.json. Pass a directory written by `shoal study run`."
            ) from None
        except ValueError as error:
            raise UsageError(f"{self.path}/study.json cannot be read: {error}") from None
        if not isinstance(content, dict) or content.get("format") != FORMAT:
            raise UsageError(
                f"{self.path}/study.json is not in format {FORMAT}. Use the version of shoal that "
                "wrote it."
            )
        if not isinstance(content.get("spec"), dict) or "hash" not in content:
            raise UsageError(
                f"{self.path}/study.json has no spec or hash. Restore it from a backup."
            )
        return content

    def check_unused(self, other_names: Sequence[str] = ()) -> None:
        """Raise ``UsageError`` if the directory has files with a study's names, but no ``study.json``."""
        # In this order, because another process may be beginning the study.
        taken = list_taken(self.path, (*_STUDY_FILES, *other_names))
        if not (self.path / "study.json").exists():
            refuse_taken(self.path, taken, "study", "--out")

    def begin(self, content: Mapping[str, object]) -> bool:
        """Create ``study.json`` unless it exists, and return whether this call created it.

        Raises:
            UsageError: The directory is not writable, or has other files with a study's names.
        """
        self.check_unused()
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            return _create_exclusive(self.path / "study.json", {"format": FORMAT, **content})
        except OSError as error:
            raise UsageError(
                f"{self.path} cannot be written ({error.strerror}). Choose another directory."
            ) from error

    def replace_spec(self, content: Mapping[str, object]) -> None:
        """Replace ``study.json`` when the study is extended."""
        _replace(self.path / "study.json", {"format": FORMAT, **content})

    def end_of(self, key: SearchKey) -> dict[str, object] | None:
        """Return a search's result, or None if it is unfinished."""
        end = _newest(self.search(key), "done")
        # A result without goals is corrupt, so the search runs again.
        return end if end is not None and "goals" in end else None

    def write_end(self, key: SearchKey, segment: int, content: Mapping[str, object]) -> None:
        """Store the result of a finished search."""
        _replace(self.search(key) / f"done.{segment}.json", content)

    def progress_of(self, key: SearchKey) -> dict[str, object] | None:
        """Return a search's latest progress record, if any."""
        return _newest(self.search(key), "progress")

    def write_progress(self, key: SearchKey, segment: int, content: Mapping[str, object]) -> None:
        """Store a search's progress. It is only informational, so write errors are ignored."""
        with contextlib.suppress(OSError):
            _replace(self.search(key) / f"progress.{segment}.json", content)

    def engine_of(self, curve: str, global_batch: int, place: str = "") -> dict[str, object] | None:
        """Return the recorded engine choice, if any. ``place`` selects a kind of machine."""
        return _read(self._engine_choice_path(curve, global_batch, place))

    def write_engine(
        self, curve: str, global_batch: int, content: Mapping[str, object], place: str = ""
    ) -> dict[str, object]:
        """Record an engine choice unless one exists, and return the recorded choice."""
        self.engines.mkdir(parents=True, exist_ok=True)
        _create_exclusive(self._engine_choice_path(curve, global_batch, place), content)
        noted = self.engine_of(curve, global_batch, place)
        assert noted is not None
        return noted

    def _engine_choice_path(self, curve: str, global_batch: int, place: str) -> Path:
        return self.engines / f"{curve}-b{global_batch}{place and '.'}{place}.json"


def list_numbered(directory: Path, prefix: str, suffix: str) -> list[tuple[int, Path]]:
    """List the files named ``prefix``, a number and ``suffix``, the highest number first.

    Processes that may overlap write files with different numbers, and the highest one counts.
    """
    paths = directory.glob(f"{prefix}*{suffix}")
    found = ((path.name[len(prefix) : -len(suffix)], path) for path in paths)
    return sorted(((int(text), path) for text, path in found if text.isdecimal()), reverse=True)


def _newest(directory: Path, stem: str) -> dict[str, object] | None:
    contents = (_read(path) for _, path in list_numbered(directory, f"{stem}.", ".json"))
    return next((content for content in contents if content is not None), None)


def _read(path: Path) -> dict[str, object] | None:
    try:
        content = json.loads(path.read_text())
    except (FileNotFoundError, ValueError):
        return None
    return content if isinstance(content, dict) else None


def _replace(path: Path, content: Mapping[str, object]) -> None:
    atomic_write(path, json.dumps(content, indent=1))


def _create_exclusive(path: Path, content: Mapping[str, object]) -> bool:
    """Create ``path`` atomically with its content; return False if it already exists."""
    if path.exists():
        return False
    fresh = path.with_name(f".{uuid.uuid4().hex}")
    _replace(fresh, content)
    try:
        os.link(fresh, path)
    except FileExistsError:
        return False
    finally:
        fresh.unlink()
    return True
