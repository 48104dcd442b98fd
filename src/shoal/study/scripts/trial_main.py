"""A trial of a script, and the trials' fork server. :mod:`shoal.study.scripts.process` has the protocol."""

from __future__ import annotations

import contextlib
import functools
import json
import math
import os
import sys
import traceback
from collections.abc import Iterator
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal._support.masking import hide_in_output
from shoal._support.patches import Patch
from shoal._support.processes import die_with_parent, release_descriptors
from shoal._support.worker_env import OVERRIDES_VARIABLE
from shoal.check.file_changes import FileChangeRecorder
from shoal.errors import DivergedError, ShoalError, UsageError
from shoal.launcher.forking.imports import LeadingImports
from shoal.launcher.forking.server import serve
from shoal.launcher.worker.adapt_guard import require_adapter
from shoal.launcher.worker.generators import seed_generators
from shoal.launcher.worker.worker_main import (
    after_import,
    hide_ranks_from_accelerate,
    patch_training_arguments,
    run_as_main,
)
from shoal.study.scripts.originals import (
    ORIGINALS_VARIABLE,
    SHARED_ORIGINALS_VARIABLE,
    TRAINED_FILES,
)
from shoal.study.scripts.process import TrialReport, TrialRequest
from shoal.study.scripts.trainers import watch_trainers

if TYPE_CHECKING:
    from shoal.study.scripts.trainers.trial import TrainerTrial
    from shoal.study.scripts.trial_fleet import TrialFleet

_LOADERS = (("torch", "load"), ("safetensors.torch", "load_file"))
_LOADS = Patch(
    "`torch.load` and `safetensors.torch.load_file`",
    active="In a study's trials",
    purpose="Refuses a file that another trial has written.",
)


class _TrialImports:
    """The imports at the top of the script, and then the first trial's other libraries once they are listed."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._lines_read = 0

    def __iter__(self) -> Iterator[str]:
        readers = (self._read_script, self._read_libraries)
        if self._lines_read == len(readers):
            return
        complete_lines = self._file.read_text().split("\n")[:-1]
        for line in complete_lines[self._lines_read :]:
            read = readers[self._lines_read]
            self._lines_read += 1
            yield from read(line)

    def _read_script(self, line: str) -> Iterator[str]:
        directory, path, is_module = json.loads(line)
        # The script's own modules may have the names of libraries.
        if is_module:
            sys.path[0] = directory
            yield from LeadingImports().read_module(f"{path}.__main__")
        else:
            script = os.path.abspath(os.path.join(directory, path))
            sys.path[0] = os.path.dirname(script)
            yield from LeadingImports().read_script(script)

    def _read_libraries(self, line: str) -> Iterator[str]:
        environment, libraries = json.loads(line)
        # A script may set variables that a library reads on import.
        os.environ.update(environment)
        for name in libraries:
            if name not in sys.modules:
                # Some exist only as a side effect of others. The trial imports what is missing.
                yield f"try: __import__({name!r})\nexcept (Exception, SystemExit): pass"


class _SharedFileRecorder(FileChangeRecorder):
    """Records for another machine, on which only the originals' file system has the same files."""

    def _keep(self, path: Path, *, is_write: bool = False) -> None:
        directory = next(parent for parent in (*path.parents, Path("/")) if os.path.isdir(parent))
        if directory.stat().st_dev == self._originals.stat().st_dev:
            super()._keep(path, is_write=is_write)


def _find_training() -> TrialFleet | TrainerTrial | None:
    """Return the script's fleet or trainer once it has trained. Importing their modules would import torch."""
    for path, name in (("trial_fleet", "TrialFleet"), ("trainers.trial", "TrainerTrial")):
        module = sys.modules.get(f"shoal.study.scripts.{path}")
        training = getattr(module, name).instance if module else None
        if training is not None and training.step_count:
            return training
    return None


def _record_files(request: TrialRequest) -> None:
    shared = os.environ.get(SHARED_ORIGINALS_VARIABLE)
    if not (directory := shared or os.environ.get(ORIGINALS_VARIABLE)):
        return
    originals = Path(directory)
    trained = originals / TRAINED_FILES

    def note_write(path: Path) -> None:
        if _find_training() is not None:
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
                and _find_training() is None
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
    if request.branch is None:
        for module, name in _LOADERS:
            after_import(module, functools.partial(refuse_trained_files, name))


def _run_trial(request: TrialRequest, channel: Connection) -> None:
    command = request.command
    os.chdir(command.directory)
    overrides = replace(request.overrides, adapt=command.adapt)
    os.environ[OVERRIDES_VARIABLE] = json.dumps(overrides.to_dict())
    sys.argv = list(command.worker_command)
    hide_in_output(sys.argv)
    script = sys.argv[0]
    sys.path[0] = os.getcwd() if command.is_module else os.path.dirname(os.path.abspath(script))
    sys.dont_write_bytecode = True
    watch_trainers(request, channel)
    environment = dict(os.environ)

    def install(module: object) -> None:
        from shoal.study.scripts.trial_fleet import TrialFleet

        TrialFleet.install(module, request, channel, environment)

    after_import("shoal.fleet.init", install)
    after_import("accelerate.state", hide_ranks_from_accelerate)
    after_import("transformers.training_args", patch_training_arguments)
    _record_files(request)
    seed_generators(request.start_seed)
    try:
        with require_adapter():
            run_as_main(script)
    except DivergedError:
        channel.send(TrialReport(loss=math.nan))
        return
    except (ShoalError, SystemExit) as error:
        # Its advice may end in a command, which has to stay whole.
        if command.adapt and isinstance(error, UsageError) and _find_training() is None:
            channel.send(TrialReport(loss=math.nan, refusal=str(error)))
            return
        print(error, file=sys.stderr)
    except BaseException:
        traceback.print_exc()
    # Many scripts exit at a loss that is not finite, and many losses and metrics raise before one.
    if (training := _find_training()) is not None and training.has_diverged():
        channel.send(TrialReport(loss=math.nan))


def main() -> None:
    die_with_parent()
    # An unseeded generator would keep NumPy from being preloaded. Each trial seeds it again.
    after_import("numpy.random", lambda module: module.seed(0))
    serve(_TrialImports(Path(sys.argv[1])))
    try:
        channel = Connection(os.dup(0))
        release_descriptors([0])
        os.set_inheritable(0, True)
        _run_trial(channel.recv(), channel)
    finally:
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(0)


if __name__ == "__main__":
    main()
