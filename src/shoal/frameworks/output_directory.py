"""Decide whether a worker writes to the output directories of the run's first worker.

Tools often name a directory after the time, so each later worker computes another name. A different
name can also be the user's choice, on another machine or for a resume. It counts as that only if the
worker's command differs too, or if a script that calls shoal itself is resumed.
"""

from __future__ import annotations

import itertools
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import nullcontext, suppress
from functools import cache
from pathlib import Path
from typing import Any

from shoal._support.created_files import CreatedFiles, digest_arguments, find_created_files
from shoal._support.file_events import is_temporary, unobserved
from shoal._support.saved_files import find_saved_files
from shoal._support.worker_env import worker_env
from shoal.frameworks.start import read_start_rank, taking_turns


def identify_command() -> str | None:
    """Return what equals between workers that share an output directory, or None without a launcher."""
    return _digest_command(os.getpid()) if worker_env.is_launched else None


@cache
def _digest_command(pid: int) -> str:
    if not worker_env.is_adapted:
        # Each launch has its own port, so a resume counts as another command.
        return os.environ.get("MASTER_PORT", "") + repr(sys.argv[1:])
    return digest_arguments(sys.argv[1:])


class OutputDirectories:
    """The directories that a trainer is about to write to. Create it before the trainer joins.

    Args:
        rank: This worker's, if it has no fleet. The supervisor is then asked neither for that nor for a
            turn, so the caller must let one worker at a time :meth:`follow`.
    """

    def __init__(self, directories: Iterable[Any], *, rank: int | None = None) -> None:
        self._rank = rank
        self._created = find_created_files()
        self._working_dir = Path.cwd()
        directories = _list_local(directories)
        if self._created is not None:
            self._created.begin_training(directories)
        if (saved := find_saved_files()) is not None:
            saved.has_trainer = True
        self.add(directories)

    def add(self, directories: Iterable[Any]) -> None:
        directories = _list_local(directories)
        for record in filter(None, (self._created, find_saved_files())):
            record.add_outputs(directories)

    def add_shared(self, directories: Iterable[Any]) -> None:
        """Upload what this script writes to directories that other runs use too."""
        if (saved := find_saved_files()) is not None:
            saved.add_outputs(_list_local(directories), is_shared=True)

    def describe_worker(self) -> dict[str, Any]:
        """Return the entries of a state by which another worker decides whether to follow it."""
        start_dir = None if self._created is None else str(self._created.start_dir)
        return {"command": identify_command(), "start_dir": start_dir, "cwd": os.getcwd()}

    def localize(self, path: Any, state: Mapping[str, Any]) -> Any:
        """Translate an absolute path of a worker that has started in another directory, as on its machine."""
        start_dir = state.get("start_dir")
        if self._created is None or start_dir in (None, str(self._created.start_dir)):
            return path
        if not (path and Path(path).is_relative_to(start_dir)):
            return path
        if os.path.exists(path) and not worker_env.bucket_url:
            return path  # The disk is shared.
        return str(self._created.start_dir / Path(path).relative_to(start_dir))

    def has_command_of(self, state: Mapping[str, Any]) -> bool:
        return state.get("command") is not None and state["command"] == identify_command()

    def follow(self, own: str, first: str, state: Mapping[str, Any]) -> bool:
        """Return whether the run's directory ``first`` replaces ``own``, which then leads there too.

        A tool keeps paths of its own, so under ``--adapt`` this worker's directory becomes a link. Without
        such a link, the worker follows only if its machine has ``first``.
        """
        if not self.has_command_of(state) or "://" in first:
            return False
        # Hydra can give each worker a working directory of its own.
        cwd = self.localize(state.get("cwd"), state) if self._created is not None else None
        first_working_dir = Path(cwd or self._working_dir)
        joined = self._working_dir / own, first_working_dir / first
        paths = [Path(os.path.normpath(each)) for each in joined]
        if self._created is not None and paths[0] != paths[1]:
            turn = taking_turns() if self._rank is None else nullcontext()
            with turn, unobserved():
                self._created.refresh()
                # `runs/ID/ID` differs in one run of components, but the script also saves to `runs/ID`.
                pairs = [*_pair_differences(self._working_dir, first_working_dir)]
                pairs += [pair for pair in _pair_differences(*paths) if pair not in pairs]
                for directory, target in pairs:
                    if is_temporary(directory):  # The script removes it, which fails for a link.
                        if directory == paths[0] or not paths[0].is_relative_to(directory):
                            continue
                        name = paths[0].relative_to(directory).parts[0]
                        directory, target = directory / name, target / name
                    with suppress(OSError):  # The trainer's own files go to `first` in any case.
                        self._link(directory, target, self._created)
        with unobserved():
            is_followed = paths[1].is_dir() or paths[0].resolve() == paths[1].resolve()
        if is_followed:
            self.add(paths[1:])
        return is_followed

    def _link(self, directory: Path, target: Path, created: CreatedFiles) -> None:
        """Replace ``directory`` with a link, unless it holds anything that no set-up is known to have made.

        Its entries move into ``target``, or to the run's ``other_versions`` if their names are taken.
        """
        own, first = directory.resolve(), target.resolve()
        if not (directory.is_symlink() or first.is_relative_to(own) or own.is_relative_to(first)):
            entries = itertools.chain([own], own.rglob("*")) if own.exists() else []
            rank = read_start_rank() if self._rank is None else self._rank
            is_unused = all(_is_from_setup(entry, created) for entry in entries)
            if _is_ranks_own(own, first, rank) or not is_unused:
                return
            first.mkdir(parents=True, exist_ok=True)
            if own.exists():
                _move_entries(own, first)
            own.parent.mkdir(parents=True, exist_ok=True)
            own.symlink_to(os.path.relpath(first, own.parent))
        if self._working_dir.is_relative_to(directory):  # as under Hydra
            os.chdir(self._working_dir)


def _list_local(directories: Iterable[Any]) -> list[Path]:
    return [Path(each) for each in directories if each and "://" not in str(each)]


def _pair_differences(own: Path, first: Path) -> Iterator[tuple[Path, Path]]:
    """Yield both paths up to the end of each run of components that differ, outermost first.

    So ``out/DAY/TIME/checkpoints`` gives ``out/DAY/TIME``, also if the days differ.
    """
    if len(own.parts) != len(first.parts):
        while own.name and own.name == first.name:
            own, first = own.parent, first.parent
        yield own, first
        return
    differs = [one != other for one, other in zip(own.parts, first.parts, strict=True)]
    for end in range(1, len(differs) + 1):
        if differs[end - 1] and not any(differs[end : end + 1]):
            yield Path(*own.parts[:end]), Path(*first.parts[:end])


def _is_from_setup(path: Path, created: CreatedFiles) -> bool:
    """A directory that a training of this run has written to is no set-up's."""
    point = created.find_creation(path)
    return point is not None and point.trainings < created.point.trainings


def _is_ranks_own(own: Path, first: Path, rank: int) -> bool:
    """Whether the names differ as ``rank1`` and ``rank0`` do. Each rank then keeps its own files."""
    return rank > 0 and re.sub(rf"(?<!\d){rank}(?!\d)", "0", own.name) == first.name


def _move_entries(directory: Path, target: Path) -> None:
    for entry in list(directory.iterdir()):
        if not os.path.lexists(target / entry.name):
            shutil.move(entry, target)
    # It is renamed and not removed, since it may be a worker's working directory.
    if any(directory.iterdir()) or Path.cwd().is_relative_to(directory):
        versions = worker_env.require_run_dir() / "other_versions"
        versions.mkdir(exist_ok=True)
        kept = tempfile.mkdtemp(prefix=f"{directory.name}-", dir=versions)
        os.rmdir(kept)
        shutil.move(directory, kept)
    else:
        directory.rmdir()
