"""Name, validate and lock a run directory, and manage the run's address file and token."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import secrets
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from shoal._support.config import read_utf8
from shoal._support.foreign_files import holds_run, list_taken, refuse_taken
from shoal._support.fs import atomic_write
from shoal._support.history import read_series
from shoal._support.journal import read_batches
from shoal._support.locks import try_lock
from shoal._support.thinning import count_merged
from shoal._support.urls import parse_url
from shoal._support.worker_env import TOKEN_VARIABLE, worker_env
from shoal.distributed.control.failover import LOCK_FILE
from shoal.errors import ShoalError, UsageError
from shoal.migrate.events import upgrade_events

RUNS = Path("runs")
CONTROL_FILE = "control.json"
UPLOADS_FILE = "uploads.json"
MANIFEST = "manifest.json"
MODEL_FILE = "model.safetensors"

MIN_TOKEN_LENGTH = 16

# What a run replaces, appends to or reads as its own.
_RUN_FILES = (
    *("events.jsonl", "run.json", "summary.json", "report.html", "advice.json", "claims.jsonl"),
    *(MODEL_FILE, CONTROL_FILE, UPLOADS_FILE, "checkpoints/**/step-[0-9]*"),
    *("metrics/*.jsonl", "logged/*.jsonl"),
)
# What shoal's workers can have written before a run's first step, apart from the files named after them.
_SET_UP_FILES = (
    *("advice.json", f"checkpoints/**/step-{'[0-9]' * 12}"),
    *("checkpoints/.step-*", ".created", ".saves", ".primary", ".prepare_data.lock"),
)
_WORKER_NAME = re.compile(r"[wx][0-9]+")
_LEASE_FILES = (CONTROL_FILE, LOCK_FILE, ".lease-*")
# A file system has its own clock. Times that are further off have changed when the run was copied.
_CLOCK_SLACK_SECONDS = 2.0
_MAX_CLOCK_SKEW_SECONDS = 60.0


def default_dir(train_script: Path, runs: Path = RUNS) -> Path:
    """Return ``runs/NAME-N`` with the first unused N."""
    paths = (runs / f"{train_script.stem}-{number}" for number in itertools.count(1))
    # Unlike Path.exists, this never raises.
    return next(path for path in paths if not os.path.exists(path))


def latest_dir(train_script: Path, runs: Path = RUNS) -> Path:
    """Return ``runs/NAME-N`` with the largest N, or raise ``UsageError`` if there is none."""
    prefix = f"{train_script.stem}-"
    found = [
        # Prefer a run that has trained. A machine that joined one leaves a directory with only logs.
        (_has_begun_training(path), int(path.name[len(prefix) :]), path)
        for path in runs.glob(f"{prefix}*")
        if path.name[len(prefix) :].isdigit()
    ]
    if not found:
        raise UsageError(
            f"Cannot resume: found no run of {train_script.name} in {runs}/. Pass its --run-dir."
        )
    return max(found)[2]


def _has_begun_training(run_dir: Path) -> bool:
    if (run_dir / "run.json").exists():
        return True
    # Only a script that calls shoal describes itself in that file.
    with contextlib.suppress(OSError, ShoalError):
        return any(map(shows_training, read_events(run_dir)))
    return False


def shows_training(event: Mapping[str, object]) -> bool:
    """Return whether a run may have trained, given one of its events. Only a trainer's steps are certain."""
    resumes_itself = event.get("mode") == "restart" and not event.get("restarts_trainer")
    return resumes_itself or event.get("kind") in ("describe", "trained_size")


def contains_run(run_dir: Path) -> bool:
    with contextlib.suppress(OSError):
        return (run_dir / "events.jsonl").stat().st_size > 0
    return False


def has_trained(run_dir: Path) -> bool:
    """Return whether a worker has written a step's metrics or a checkpoint to this directory."""
    with contextlib.suppress(OSError):
        return any(run_dir.glob("metrics/*.jsonl")) or any(run_dir.glob("checkpoints/**/step-*"))
    return False


def read_events(run_dir: Path) -> list[dict[str, Any]]:
    """Return the run's events, in today's format."""
    path = run_dir / "events.jsonl"
    return upgrade_events(read_series(path)) if path.exists() else []


def is_complete(checkpoint: Path) -> bool:
    """Return whether a checkpoint's directory has each file of its manifest, with its size."""
    try:
        entries = json.loads((checkpoint / MANIFEST).read_bytes())["files"].items()
        return all((checkpoint / name).stat().st_size == entry["bytes"] for name, entry in entries)
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return False


def list_complete_checkpoints(run_dir: Path) -> list[Path]:
    with contextlib.suppress(OSError):  # One was pruned just now.
        return list(filter(is_complete, run_dir.glob("checkpoints/**/step-*")))
    return []


@contextlib.contextmanager
def explain_os_error(problem: str, advice: str) -> Iterator[None]:
    """Turn an ``OSError`` into a ``UsageError`` that has its reason between ``problem`` and ``advice``."""
    try:
        yield
    except OSError as error:
        raise UsageError(f"{problem}: {error.strerror or error}. {advice}") from None


def check_writable(directory: Path, option: str = "--run-dir") -> None:
    """Raise a ``UsageError`` naming ``option`` unless ``directory`` can be created and written.

    It works in a temporary directory, because other machines may be creating ``directory`` meanwhile.
    """
    if parse_url(directory):
        raise UsageError(
            f"{option} takes a directory. Only the --run-dir of `shoal run` can be a URL."
        )
    target = Path(os.path.realpath(directory)) if os.pardir in directory.parts else directory
    existing = next(filter(os.path.lexists, (target, *target.parents)), target)
    advice = f"Free some space or choose another {option}."
    with (
        explain_os_error(f"{option} {directory} cannot be written", advice),
        tempfile.TemporaryDirectory(
            prefix=".probe.", dir=existing, ignore_cleanup_errors=True
        ) as root,
    ):
        probe = Path(root, target.relative_to(existing), "probe")
        probe.parent.mkdir(parents=True, exist_ok=True)
        with probe.open("wb") as file:
            file.write(bytes(4096))
            file.flush()
            os.fsync(file.fileno())


def check_renames(run_dir: Path) -> None:
    """Raise a ``UsageError`` unless directories can be renamed, which publishes a checkpoint."""
    before = run_dir / f".probe.{secrets.token_hex(8)}"
    after = before.with_name(f"{before.name}.renamed")
    try:
        before.mkdir()
        os.replace(before, after)
    except OSError as error:
        raise UsageError(
            f"--run-dir {run_dir} cannot rename directories ({error.strerror}), so no checkpoint "
            "could be written. If it is a mounted bucket, pass the bucket's URL instead."
        ) from None
    finally:
        for path in (before, after):
            with contextlib.suppress(OSError):
                path.rmdir()


def missing_directories(directory: Path) -> list[Path]:
    """Return the directory and those of its parents that do not exist, innermost first."""
    return [path for path in (directory, *directory.parents) if not path.exists()]


def remove_created(created: Sequence[Path]) -> None:
    """Remove the lease from the first of :func:`missing_directories`, and then those that are empty."""
    if not created:
        return
    run_dir = created[0]
    remove_paths(_list_matches(run_dir, _LEASE_FILES))
    subdirectories = [run_dir / name for name in ("logs", "metrics", "logged", "checkpoints")]
    for directory in (*subdirectories, *created):
        with contextlib.suppress(OSError):
            directory.rmdir()


def list_run_files(run_dir: Path) -> list[Path]:
    """Return the files that a run would replace or take for its own."""
    logs = list_taken(run_dir, ("logs/*.log", "logs/*.json"))
    return [*list_taken(run_dir, _RUN_FILES), *filter(_is_named_after_worker, logs)]


def list_worker_files(run_dir: Path) -> set[Path]:
    """Return what shoal's workers leave of a run that has not trained, apart from their logs."""
    files = _list_matches(run_dir, ("metrics/*.jsonl", "logged/*.jsonl", "logs/*.json"))
    return {*_list_matches(run_dir, _SET_UP_FILES), *filter(_is_named_after_worker, files)}


def _is_named_after_worker(path: Path) -> bool:
    return bool(_WORKER_NAME.fullmatch(path.stem))


def _list_matches(run_dir: Path, patterns: Sequence[str]) -> list[Path]:
    return [path for pattern in patterns for path in run_dir.glob(pattern)]


def remove_paths(paths: Iterable[Path]) -> None:
    for path in paths:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)


def describe_foreign_model(run_dir: Path) -> str:
    """Return an error if the run's ``model.safetensors`` dates from before its start or after its last stop.

    A script may write that file itself, so its content does not tell whose it is.
    """
    try:
        written_at = (run_dir / MODEL_FILE).stat().st_mtime
        journal_at = (run_dir / "events.jsonl").stat().st_mtime
        events: list[Any] = [row for row in read_events(run_dir) if "time" in row]
    except OSError:
        return ""
    if not events or abs(skew := journal_at - events[-1]["time"]) > _MAX_CLOCK_SKEW_SECONDS:
        return ""
    is_earlier = written_at < events[0]["time"] + min(skew, 0) - _CLOCK_SLACK_SECONDS
    is_later = events[-1]["kind"] == "end" and written_at > journal_at + _CLOCK_SLACK_SECONDS
    if not (is_earlier or is_later):
        return ""
    return (
        f"This run has not written {run_dir / MODEL_FILE}, where its final model belongs. Move that "
        "file elsewhere, and continue with --resume."
    )


class RunInUse(UsageError):
    """Another supervisor holds the run directory."""

    def __init__(self, run_dir: Path | str) -> None:
        super().__init__(
            f"{run_dir} is in use by another supervisor. Wait for it, resize its fleet with `shoal "
            f"resize {run_dir} N`, or choose another --run-dir."
        )


class RunLock:
    """An exclusive lock on a run directory. Raises ``UsageError`` if another supervisor holds it.

    ``force`` is for the holder of the lease, since a frozen or unreachable supervisor keeps its lock.
    """

    def __init__(self, run_dir: Path, *, force: bool = False) -> None:
        run_dir.mkdir(parents=True, exist_ok=True)
        if force:
            atomic_write(run_dir / LOCK_FILE, "", mode=0o600)
        self._fd = os.open(run_dir / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            is_taken = not try_lock(self._fd)
        except OSError as error:
            # Some NFS and Lustre mounts have no locks. A running supervisor leaves control.json.
            if not force and (run_dir / CONTROL_FILE).exists():
                os.close(self._fd)
                raise UsageError(
                    f"Cannot lock {run_dir} ({error.strerror}), and another supervisor may be "
                    f"using it. If none is running, delete {run_dir / CONTROL_FILE}."
                ) from None
            return
        if is_taken:
            os.close(self._fd)
            raise RunInUse(run_dir)

    def release(self) -> None:
        os.close(self._fd)


def check_fresh(run_dir: Path, resume: bool) -> int:
    """Check that the directory holds a run exactly if resuming. Return the next worker index."""
    with explain_os_error(f"{run_dir}/events.jsonl cannot be read", "Choose another --run-dir."):
        rows = read_events(run_dir)
    check_resume(run_dir, bool(rows), resume, "continue")
    kinds = ("worker_started", "worker_joined")
    names = [str(row["worker"]) for row in rows if row.get("kind") in kinds]
    return 1 + max((int(n[1:]) for n in names if n[1:].isdigit()), default=-1)


def check_resume(location: Path | str, exists: bool, resume: bool, verb: str) -> None:
    """Raise ``UsageError`` unless a run ``exists`` exactly if resuming. ``verb`` says what --resume does."""
    if exists and not resume:
        raise UsageError(
            f"{location} already contains a run. Pass --resume to {verb} it, or choose another --run-dir."
        )
    if resume and not exists:
        raise UsageError(f"{location} contains no run to resume. Omit --resume to start one.")


def log_file(run_dir: Path, name: str) -> Path:
    return run_dir / "logs" / f"{name}.log"


def count_metrics(run_dir: Path, name: str) -> int:
    with contextlib.suppress(OSError, UsageError):
        batches = read_batches(run_dir / "metrics" / f"{name}.jsonl")
        return sum(count_merged(row) for rows in batches for row in rows)
    return 0


def read_control(run_dir: Path) -> dict[str, object]:
    """Return the content of ``control.json``, or nothing if it is missing or damaged."""
    try:
        return dict(json.loads((run_dir / CONTROL_FILE).read_text()))
    except (OSError, ValueError, TypeError):
        return {}


def _names_its_run(checkpoint: Path) -> bool:
    with contextlib.suppress(OSError, ValueError, TypeError):
        return "trainer" in json.loads((checkpoint / MANIFEST).read_bytes())
    return False


def check_joined(run_dir: Path, *, restarts_trainer: bool = False) -> None:
    """Reject a joining machine's directory if its workers could load unrelated checkpoints.

    A restarted trainer ignores those that name another run.
    """
    checkpoints = (run_dir / "checkpoints").glob("**/step-*")
    if not all(restarts_trainer and _names_its_run(path) for path in checkpoints):
        raise UsageError(
            f"--run-dir {run_dir} contains checkpoints of another run or launch. With --join, use "
            "an empty directory or omit --run-dir."
        )
    if not holds_run(run_dir):
        refuse_taken(run_dir, list_taken(run_dir, ("events.jsonl", MODEL_FILE)), "run", "--run-dir")


def remove_control(run_dir: Path) -> None:
    with contextlib.suppress(OSError):  # a stale file is harmless
        (run_dir / CONTROL_FILE).unlink()


def find_control(run: str) -> tuple[str, str]:
    """Return the address and token of a running fleet, given its directory or name in ``runs/``."""
    candidates = [Path(run), RUNS / run]
    run_dir = next((path for path in candidates if os.path.isdir(path)), None)
    if run_dir is None:
        raise UsageError(f"{run}: no such run directory. Pass a path such as runs/train-1.")
    try:
        control = json.loads((run_dir / CONTROL_FILE).read_text())
        return f"{control['host']}:{control['port']}", str(control["token"])
    except FileNotFoundError:
        raise UsageError(
            f"{run_dir} is not running. Continue it with `shoal run --resume "
            f"--run-dir {run_dir} TRAIN.PY`."
        ) from None
    except (OSError, ValueError, KeyError) as error:
        raise UsageError(f"{run_dir / CONTROL_FILE}: cannot be read: {error}") from None


def new_token() -> str:
    """Return ``SHOAL_TOKEN``, which can be distributed in advance, or a random token."""
    token = os.environ.get(TOKEN_VARIABLE, "")
    # Inside a worker, SHOAL_TOKEN belongs to the enclosing run.
    if not token or worker_env.is_launched:
        return secrets.token_urlsafe(24)
    if len(token) < MIN_TOKEN_LENGTH:
        raise UsageError(
            f"SHOAL_TOKEN has {len(token)} characters but needs at least {MIN_TOKEN_LENGTH}, "
            "because it grants access to the run. Use the output of `openssl rand -hex 16`, or "
            "unset it to get a random token."
        )
    return _check_header_safe(token, TOKEN_VARIABLE)


def read_token(path: Path | None) -> str:
    """Read the token from a file (bare or ``control.json``), or else from ``SHOAL_TOKEN``."""
    if path is None:
        token = os.environ.get(TOKEN_VARIABLE, "")
        if not token:
            raise UsageError(
                "--join needs the run's token. Set SHOAL_TOKEN, or copy the run's control.json and "
                "pass it as --token-file."
            )
        return _check_header_safe(token, TOKEN_VARIABLE)
    try:
        text = read_utf8(path, "the run's control.json").strip()
    except UsageError as error:
        raise UsageError(f"--token-file {error}") from None
    if text.startswith("{"):
        try:
            text = str(json.loads(text)["token"])
        except (ValueError, KeyError):
            raise UsageError(
                f"--token-file {path} contains no token. Pass the run's control.json."
            ) from None
    if not text:
        raise UsageError(f"--token-file {path} is empty. Pass the run's control.json.")
    return _check_header_safe(text, f"--token-file {path}")


def _check_header_safe(token: str, source: str) -> str:
    if not (token.isascii() and token.isprintable()) or " " in token:
        raise UsageError(
            f"{source} contains whitespace or non-ASCII characters. Check that the token was "
            "copied correctly."
        )
    return token


def find_current_fleet(run_dir: Path) -> int:
    """Return which of the fleets that the script creates in turn the run had reached."""
    rows = [row for row in read_events(run_dir) if row.get("kind") == "next_fleet"]
    return max((int(str(row["number"])) for row in rows), default=0)
