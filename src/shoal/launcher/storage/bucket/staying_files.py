"""Name the new files that stay on this machine when its launcher ends."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

from shoal._support.bucket import Bucket, BucketError
from shoal._support.bucket_keys import EXTERNAL_FILES, is_hidden, is_scratch, is_weights
from shoal._support.file_versions import is_directory, shorten
from shoal._support.upload_notes import LAUNCH_FILE, UploadNotes, leads_to_result, name_key

_LEAF_LINKS = 2  # A directory has this many links if it has no subdirectory.
_SHOALS_HIDDEN = re.compile(
    r"(\.(launch|first-launch|machine|notes|writers|not-uploaded(\.txt)?|unsent"
    r"|created|saves|setup|primary|probe\.[^/]*)"
    r"|checkpoints/(.*/)?\.(skipped|step-[^/]*|[^/]*\.part))(/.*)?",
    re.DOTALL,
)


def list_staying(bucket: Bucket, run_dir: Path, since_ns: int) -> list[Path]:
    """Return what the workers have left out, and what is new where they work. Weights come first."""
    run_dir, start_dir = run_dir.resolve(), Path.cwd()
    notes = UploadNotes(run_dir)
    notes.refresh()

    def is_uploaded(path: Path) -> bool:
        link = run_dir / name_key(path, run_dir, start_dir)
        return link.is_symlink() and link.readlink() == path and leads_to_result(link, run_dir)

    places = {start_dir, *notes.paths["place"]}
    new = {path for place in places for path in _list_new(place, since_ns)}
    unseen = {path for path in new if not (path.is_relative_to(run_dir) or is_uploaded(path))}
    with contextlib.suppress(BucketError):  # A machine that shares the disk uploads its own files.
        keys = bucket.list() if unseen else {}
        unseen = {path for path in unseen if name_key(path, run_dir, start_dir) not in keys}
    seen = {path for path in notes.take_staying() if not is_uploaded(path)}
    found = seen | unseen | set(_list_in_run_directory(run_dir))
    paths = (shorten(path) for path in found if found.isdisjoint(path.parents))
    return sorted(paths, key=lambda path: (not is_weights(path.name), len(path.parts), path))


def list_only_copies(run_dir: Path) -> list[Path]:
    """Return the script's files and directories in a launcher's directory that are never uploaded."""
    found = {path for path in _list_in_run_directory(run_dir) if path.is_relative_to(run_dir)}
    return sorted(
        path for path in found if found.isdisjoint(path.parents) and not path.is_symlink()
    )


def _list_new(directory: Path, since_ns: int) -> Iterator[Path]:
    """Yield the entries made since then. It enters no hidden directory, and no other file system."""
    with contextlib.suppress(OSError):
        status = directory.stat()
        has_news = status.st_mtime_ns >= since_ns
        if not has_news and status.st_nlink == _LEAF_LINKS:  # as most of a data set's
            return
        for entry in list(os.scandir(directory)):
            is_folder = entry.is_dir(follow_symlinks=False)
            is_launchers = is_folder and os.path.exists(f"{entry.path}/{LAUNCH_FILE}")
            if is_launchers or is_scratch(entry.name + "/" * is_folder):
                continue
            with contextlib.suppress(OSError):
                if is_folder and not is_hidden(f"{entry.name}/"):
                    if entry.stat().st_dev == status.st_dev:
                        yield from _list_new(Path(entry), since_ns)
                elif has_news and entry.stat(follow_symlinks=False).st_ctime_ns >= since_ns:
                    yield Path(entry)


def _list_in_run_directory(run_dir: Path) -> Iterator[Path]:
    """Yield what stands for a file that stays, and the script's hidden entries."""
    for top, folders, files in os.walk(run_dir):
        for path in (Path(top, name) for name in (*folders, *files)):
            name = path.relative_to(run_dir).as_posix() + "/" * path.is_dir()
            if _SHOALS_HIDDEN.fullmatch(name) or is_scratch(name):
                continue
            if is_hidden(name):
                yield path
            elif path.exists() and not is_directory(path) and not leads_to_result(path, run_dir):
                yield path.readlink() if name.startswith(f"{EXTERNAL_FILES}/") else path
