"""Let commands that read a run directory or a study take a bucket's URL."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from shoal._support.fs import atomic_path, write_json
from shoal._support.urls import parse_url
from shoal.errors import UsageError
from shoal.launcher import rundir
from shoal.launcher.bucket import mirror
from shoal.launcher.bucket.lease import read_lease
from shoal.launcher.bucket.store import Bucket, BucketError


def name_directory(url: str, version: str = "") -> str:
    """Return a name that no other URL has, since a launcher may empty the directory."""
    readable = url.replace("://", "-").replace("/", "-")[:100]
    return f"{readable}-{hashlib.sha256((url + version).encode()).hexdigest()[:8]}"


@contextlib.contextmanager
def open_run(
    run: Path, *, files: bool = True, checkpoints: bool = False, keep: bool = True
) -> Iterator[Path]:
    """Yield the directory of a run that is given by its path, its name under ``runs/`` or its URL.

    A URL is downloaded. Within the block, that copy has the supervisor's address.

    Args:
        files: Download the journals and settings.
        checkpoints: Download the newest checkpoint.
        keep: Leave the copy in ``runs/.copies/``, in place of the last one. Otherwise it is temporary.
    """
    url = parse_url(run)
    if url is None:
        named = rundir.RUNS / run
        yield named if not os.path.isdir(run) and os.path.isdir(named) else run
        return
    with contextlib.ExitStack() as stack:
        if keep:
            directory = rundir.RUNS / ".copies" / name_directory(url)
            shutil.rmtree(directory, ignore_errors=True)  # the URL may hold another run by now
        else:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.callback(rundir.remove_control, directory)
        _download_run(url, directory, files=files, checkpoints=checkpoints)
        yield directory


def fetch_study(study: Path) -> Path:
    """Return a local copy of a study that is given by its URL, and any other path unchanged."""
    url = parse_url(study)
    if url is None:
        return study
    bucket = Bucket(url)

    def download(key: str) -> None:
        if not (directory / key).exists():
            with atomic_path(directory / key) as temporary, temporary.open("wb") as file:
                file.writelines(bucket.download(key))

    try:
        objects = bucket.list()
        if not objects:
            raise UsageError(f"{url} is empty. Copy the study's directory there.")
        # Each version has its own copy, so none changes while another launcher reads it.
        directory = rundir.RUNS / ".copies" / name_directory(url, repr(sorted(objects.items())))
        # Some tools store a directory as an empty object.
        parents = {str(parent) for key in objects for parent in Path(key).parents}
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(download, objects.keys() - parents))
    except BucketError as error:
        raise UsageError(f"Cannot read {url}: {error}.") from None
    return directory


def _download_run(url: str, directory: Path, *, files: bool, checkpoints: bool) -> None:
    bucket = Bucket(url)
    try:
        objects = bucket.list()
        lease = read_lease(bucket)
        if lease is None and "events.jsonl" not in objects:
            raise UsageError(f"{url} contains no run. Pass the URL that was its --run-dir.")
        if files:
            # The script's own files can be large.
            records = {key: item for key, item in objects.items() if ".json" in key}
            mirror.download_files(bucket, records, directory)
        if checkpoints:
            mirror.download_checkpoints(bucket, objects, directory, partial(print, file=sys.stderr))
    except BucketError as error:
        raise UsageError(f"Cannot read {url}: {error}.") from None
    manifests = [keys[-1] for keys in mirror.list_manifests(objects).values()]
    newest = max(manifests, key=lambda key: objects[key].time, default=None)
    checkpoint = newest and {"step": mirror.parse_step(newest), "time": objects[newest].time}
    error = lease[0].upload_error if lease else ""
    write_json(directory / rundir.UPLOADS_FILE, {"error": error, "checkpoint": checkpoint})
    if lease and lease[0].address and (lease[0].exit_code is None or lease[0].is_handed_over):
        host, _, port = lease[0].address.rpartition(":")
        rundir.write_control(directory, host, int(port), lease[0].token, [])
