"""Files that a worker saves while its run is in a bucket, inside or outside the run directory.

The launcher uploads the run directory, and follows links to files. So a file elsewhere is uploaded
once it has a link under ``external-files/``, and is deleted in the bucket when it is deleted here.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from shoal._support.bucket import EXTERNAL_FILES, OBSOLETE_KEYS, Bucket
from shoal._support.worker_env import worker_env


def find_bucket() -> Bucket | None:
    """Return the run's bucket, if it has one."""
    return Bucket(url) if (url := worker_env.bucket_url) else None


def name_key(path: Path) -> str:
    """Return a path's key in the bucket. Machines with different working directories agree on it."""
    path = path.parent.resolve() / path.name
    if path.is_relative_to(run_dir := worker_env.require_run_dir()):
        return path.relative_to(run_dir).as_posix()
    base = Path.cwd() if path.is_relative_to(Path.cwd()) else path.anchor
    key = (EXTERNAL_FILES / path.relative_to(base)).as_posix()
    return key.replace("/.", "/_.")  # Hidden files are not uploaded.


def keep(path: Path) -> None:
    """Have the launcher upload a file, or the files that a directory has now."""
    if not worker_env.bucket_url:
        return
    for file in filter(Path.is_file, [path, *path.rglob("*")]):
        link = worker_env.require_run_dir() / name_key(file)
        link.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):  # It has a link, or is in the run directory.
            link.symlink_to(file.absolute())


def delete_later(keys: Iterable[str]) -> None:
    """Have the launcher delete objects, under its lease and after it has uploaded the present files."""
    with (worker_env.require_run_dir() / OBSOLETE_KEYS).open("a") as file:
        file.write("".join(f"{key}\n" for key in keys))


@contextlib.contextmanager
def keeping_changes(directory: Path) -> Iterator[None]:
    """Keep the files that the block writes, and not the others that ``directory`` may have."""

    def list_versions() -> set[tuple[Path, int]]:
        found = set()
        if worker_env.bucket_url:
            for file in directory.rglob("*"):
                with contextlib.suppress(OSError):
                    found.add((file, file.stat().st_mtime_ns))
        return found

    before = list_versions()
    yield
    for file, _ in list_versions() - before:
        if not file.is_dir():
            keep(file)
