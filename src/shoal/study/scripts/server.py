"""The process that forks a script's trials. :mod:`shoal.study.scripts.process` has the protocol."""

from __future__ import annotations

import contextlib
import functools
import gc
import importlib
import json
import math
import os
import signal
import sys
import traceback
import warnings
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal._support.processes import die_with_parent
from shoal.check.file_changes import FileChangeRecorder
from shoal.compat.patches import Patch
from shoal.control.overrides import OVERRIDES_VARIABLE
from shoal.errors import DivergedError, ShoalError, UsageError
from shoal.launcher.worker_main import (
    after_import,
    hide_ranks_from_accelerate,
    run_as_main,
    seed_generators,
)
from shoal.study.scripts.originals import (
    ORIGINALS_VARIABLE,
    SHARED_ORIGINALS_VARIABLE,
    TRAINED_FILES,
)
from shoal.study.scripts.process import TrialReport, TrialRequest

if TYPE_CHECKING:
    from shoal.study.scripts.trial_fleet import TrialFleet

_LOADERS = (("torch", "load"), ("safetensors.torch", "load_file"))
_LOADS = Patch(
    "`torch.load` and `safetensors.torch.load_file`",
    active="In a study's trials",
    purpose="Refuses a file that another trial has written.",
)


def serve(connection: Connection) -> None:
    """Fork a trial for each request, until the owner closes the connection."""
    signal.signal(signal.SIGCHLD, _reap_trials)
    server = os.getpid()
    while True:
        message = connection.recv()
        if not isinstance(message, TrialRequest):
            _preload(*message)
            continue
        channel = recv_handle(connection)
        log = recv_handle(connection)
        if os.fork() == 0:
            try:
                connection.close()
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                die_with_parent(server)
                os.dup2(log, 1)
                os.dup2(log, 2)
                _run_trial(message, Connection(channel))
            finally:
                with contextlib.suppress(OSError, ValueError):
                    sys.stdout.flush()
                    sys.stderr.flush()
                os._exit(0)
        os.close(channel)
        os.close(log)


def _reap_trials(*_: object) -> None:
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _preload(environment: dict[str, str], libraries: list[str]) -> None:
    # A script may set variables that a library reads on import.
    os.environ.update(environment)
    with warnings.catch_warnings(action="ignore"):
        for name in libraries:
            # Some modules exist only as a side effect of others. The trial imports what is missing.
            with contextlib.suppress(Exception, SystemExit):
                importlib.import_module(name)
    gc.freeze()  # A collection in a trial would copy the shared pages.


class _SharedFileRecorder(FileChangeRecorder):
    """Records for another machine, on which only the originals' file system has the same files."""

    def _keep(self, path: Path, *, is_write: bool = False) -> None:
        directory = next(parent for parent in (*path.parents, Path("/")) if os.path.isdir(parent))
        if directory.stat().st_dev == self._originals.stat().st_dev:
            super()._keep(path, is_write=is_write)


def _find_training_fleet() -> TrialFleet | None:
    """Return the script's fleet once it has trained. Importing its module would import torch."""
    module = sys.modules.get("shoal.study.scripts.trial_fleet")
    fleet = module.TrialFleet.instance if module else None
    return fleet if fleet is not None and fleet.step_count else None


def _record_files(request: TrialRequest) -> None:
    shared = os.environ.get(SHARED_ORIGINALS_VARIABLE)
    if not (directory := shared or os.environ.get(ORIGINALS_VARIABLE)):
        return
    originals = Path(directory)
    trained = originals / TRAINED_FILES

    def note_write(path: Path) -> None:
        if _find_training_fleet() is not None:
            with trained.open("ab") as file:
                file.write(os.fsencode(path) + b"\0")

    def refuse_trained_files(name: str, module: Any) -> None:
        load = getattr(module, name)

        @functools.wraps(load)
        def checked(*arguments: Any, **options: Any) -> Any:
            file = arguments[0] if arguments else options.get("f", options.get("filename"))
            path = file if isinstance(file, str | os.PathLike) else getattr(file, "name", None)
            if (
                isinstance(path, str | os.PathLike)
                and _find_training_fleet() is None
                and trained.exists()
                and os.fsencode(os.path.realpath(path)) in trained.read_bytes().split(b"\0")
            ):
                # An exception might be taken for a missing checkpoint, or be replaced by another.
                print(
                    f"It loads {path}, which another trial has written. Trials must start afresh, so "
                    "pass the script an argument that turns off its own resuming or saving.",
                    file=sys.stderr,
                    flush=True,
                )
                os._exit(UsageError.exit_code)
            return load(*arguments, **options)

        _LOADS.set(module, name, checked)

    (_SharedFileRecorder if shared else FileChangeRecorder)(
        originals, originals, note_write
    ).install()
    # Files are restored only when the command ends. A branch replaces whatever the script has loaded.
    for module, name in _LOADERS if request.branch is None else ():
        after_import(module, functools.partial(refuse_trained_files, name))


def _run_trial(request: TrialRequest, channel: Connection) -> None:
    os.chdir(request.directory)
    os.environ[OVERRIDES_VARIABLE] = json.dumps(request.overrides.to_dict())
    sys.argv = list(request.command)
    sys.path[0] = os.path.dirname(os.path.abspath(request.command[0]))
    sys.dont_write_bytecode = True
    environment = dict(os.environ)

    def install(module: object) -> None:
        from shoal.study.scripts.trial_fleet import TrialFleet

        TrialFleet.install(module, request, channel, environment)

    after_import("shoal.fleet.init", install)
    after_import("accelerate.state", hide_ranks_from_accelerate)
    _record_files(request)
    seed_generators(request.start_seed)
    try:
        run_as_main(request.command[0])
    except DivergedError:
        channel.send(TrialReport(loss=math.nan))
        return
    except (ShoalError, SystemExit) as error:
        print(error, file=sys.stderr)
    except BaseException:
        traceback.print_exc()
    # Many scripts exit at a loss that is not finite, and many losses and metrics raise before one.
    if (fleet := _find_training_fleet()) is not None and fleet.has_diverged():
        channel.send(TrialReport(loss=math.nan))


if __name__ == "__main__":
    with contextlib.suppress(EOFError, ConnectionError):
        serve(Connection(int(sys.argv[1])))
