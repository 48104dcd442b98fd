"""Let commands that read a run directory or a study take a bucket's URL."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

from shoal._support.bucket import Bucket, BucketError
from shoal._support.bucket_keys import is_record
from shoal._support.fs import write_json
from shoal._support.urls import parse_url
from shoal._support.worker_env import worker_env
from shoal.errors import UsageError
from shoal.launcher import rundir
from shoal.launcher.storage.bucket import mirror
from shoal.launcher.storage.bucket.admission import request_token
from shoal.launcher.storage.bucket.lease import read_lease
from shoal.launcher.storage.bucket.results import find_results
from shoal.launcher.storage.directory import publish_address
from shoal.launcher.storage.lease import NO_LEASE, LeaseRecord


def name_directory(url: str, version: str = "") -> str:
    """Return a name that no other URL has, since a launcher may empty the directory."""
    readable = url.replace("://", "-").replace("/", "-")[:100]
    return f"{readable}-{hashlib.sha256((url + version).encode()).hexdigest()[:8]}"


@contextlib.contextmanager
def open_run(run: Path, *, checkpoints: bool = False, cache: Path | None = None) -> Iterator[Path]:
    """Yield the directory of a run that is given by its path, its name under ``runs/`` or its URL.

    A URL's journals and settings are downloaded to ``runs/.copies/``, in place of the last copy.

    Args:
        checkpoints: Download the newest checkpoint too.
        cache: Another directory for the copy, in which an earlier call may have left unchanged files.
            Within the block, it has the run's token if this machine may control the run.
    """
    url = parse_url(run)
    if url is None:
        named = rundir.RUNS / run
        yield named if not os.path.isdir(run) and os.path.isdir(named) else run
        return
    directory = cache or rundir.RUNS / ".copies" / name_directory(url)
    if cache is None:
        shutil.rmtree(directory, ignore_errors=True)  # the URL may hold another run by now
    _download_run(url, directory, checkpoints=checkpoints)
    if cache is not None:
        with contextlib.suppress(UsageError):  # The files show most of a run's state.
            publish_address(directory, find_supervisor(url))
    try:
        yield directory
    finally:
        rundir.remove_control(directory)


def find_supervisor(url: str) -> LeaseRecord:
    """Return the lease of a running fleet with its token, or raise ``UsageError``."""
    with _reading(url) as bucket:
        lease, _ = read_lease(bucket) or (NO_LEASE, None)
    if lease.exit_code is not None or not lease.address:
        raise UsageError(
            f"{url} is not running. Continue it with `shoal run --resume --run-dir {url} TRAIN.PY`."
        )
    try:
        return replace(lease, token=worker_env.token or request_token(url, lease.launch))
    except BucketError as error:
        raise UsageError(
            f"Cannot write to {url}: {error}. To control the run, use keys that may write there, "
            "or set its SHOAL_TOKEN."
        ) from None
    except TimeoutError as error:
        raise UsageError(
            f"The supervisor of {url} does not answer: {error}. See `shoal status {url}`."
        ) from None


def fetch_study(study: Path) -> Path:
    """Return a local copy of a study that is given by its URL, and any other path unchanged."""
    url = parse_url(study)
    if url is None:
        return study
    with _reading(url) as bucket:
        objects = bucket.list()
        if not objects:
            raise UsageError(f"{url} is empty. Copy the study's directory there.")
        # Each version has its own copy, so none changes while another launcher reads it.
        directory = rundir.RUNS / ".copies" / name_directory(url, repr(sorted(objects.items())))
        # Some tools store a directory as an empty object.
        parents = {str(parent) for key in objects for parent in Path(key).parents}
        with ThreadPoolExecutor(8) as pool:
            keys = objects.keys() - parents
            list(pool.map(lambda key: bucket.download_to(key, directory / key), keys))
    return directory


@contextlib.contextmanager
def _reading(url: str) -> Iterator[Bucket]:
    try:
        yield Bucket(url)
    except BucketError as error:
        raise UsageError(f"Cannot read {url}: {error}.") from None


def _download_run(url: str, directory: Path, *, checkpoints: bool) -> None:
    with _reading(url) as bucket:
        objects = bucket.list()
        lease, renewed = read_lease(bucket) or (None, None)
        read_at = time.time()
        if lease is None and "events.jsonl" not in objects:
            raise UsageError(f"{url} contains no run. Pass the URL that was its --run-dir.")
        mirror.download_files(bucket, objects, directory, is_read_by_commands)
        if checkpoints:
            mirror.download_checkpoints(bucket, objects, directory, partial(print, file=sys.stderr))
        state = {"error": "", "checkpoint": mirror.find_durable_checkpoint(bucket, objects)}
        events = rundir.read_events(directory) if "events.jsonl" in objects else []
        state["results"] = find_results(url, objects, events)
    if lease and renewed:
        is_held = lease.exit_code is None and read_at - renewed.time < lease.seconds + 1
        state |= {"error": lease.upload_error, "is_held": is_held}
    write_json(directory / rundir.UPLOADS_FILE, state)
    if lease and lease.address and not lease.has_ended:
        publish_address(directory, lease)


def is_read_by_commands(name: str) -> bool:
    return is_record(name) or name == "summary.json"
