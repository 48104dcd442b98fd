"""What a worker of ``shoal check`` runs: ``worker_script.py train.py [arguments]``.

It installs the recorders and then runs the script. It does not import torch, because the script may
first set variables that torch reads.
"""

from __future__ import annotations

import atexit
import ctypes
import functools
import ipaddress
import logging
import os
import sys
import sysconfig
import traceback
from typing import Any

from shoal._support.patches import Patch
from shoal._support.warning_log import SeenWarnings, caveats
from shoal._support.worker_env import worker_env
from shoal.check.file_changes import FileChangeRecorder
from shoal.check.trace import TraceWriter
from shoal.errors import PlannedRestart, ResumableStop, ShoalError, UsageError
from shoal.launcher.worker.generators import seed_generators
from shoal.launcher.worker.worker_main import (
    RESUMABLE,
    after_import,
    run_as_main,
    was_unneeded,
)

# These libraries work without a process group, by themselves or through a port.
_KNOWN_LIBRARIES = frozenset(
    {"torch", "shoal", "transformers", "accelerate", "peft", "datasets", "torchmetrics"}
    | {"lightning", "lightning_fabric", "pytorch_lightning", "lightning_utilities"}
)
_GUARDS = Patch(
    "`torch.distributed.is_initialized`",
    active="In the workers of `shoal check`",
    purpose="Reports code that is skipped because there is no process group.",
)
_SEEDS = Patch(
    "`torch.manual_seed`",
    active="In the first, short run of `shoal check`",
    purpose="Adds 1 to the script's seed, to see whether training follows it.",
)


def watch_guards(trace: TraceWriter, distributed: Any) -> None:
    """Record the places where ``torch.distributed.is_initialized()`` returns False."""
    is_initialized = distributed.is_initialized
    places: set[str] = set()

    @functools.wraps(is_initialized)
    def watched() -> bool:
        if is_initialized():
            return True
        caller = sys._getframe(1)
        place = f"{caller.f_code.co_filename}:{caller.f_lineno}"
        package = caller.f_globals.get("__name__", "").partition(".")[0]
        # Before training, such a guard usually precedes the call that creates the group.
        if trace.has_started and package not in _KNOWN_LIBRARIES and place not in places:
            places.add(place)
            trace.write("guard", place=place)
        return False

    _GUARDS.set(distributed, "is_initialized", watched)


def shift_seeds(torch: Any) -> None:
    """Give the script another seed than the one that it asks for."""
    manual_seed = torch.manual_seed
    for owner in (torch, torch.random):
        _SEEDS.set(owner, "manual_seed", lambda seed: manual_seed((int(seed) + 1) % 2**64))


def exit_before_uploads(trace: TraceWriter, event: str, arguments: tuple[Any, ...]) -> None:
    """End the process if it may be about to publish its barely trained model, which has no undo."""
    if event == "socket.connect":
        is_risky = isinstance(arguments[1], tuple) and not _is_loopback(arguments[1][0])
    else:
        is_risky = event in ("subprocess.Popen", "os.system", "os.exec", "os.posix_spawn")
    if is_risky and (trace.is_training_over() or trace.has_skipped_to_end()):
        action = "open a connection" if event == "socket.connect" else "start a program"
        trace.end_process(f"The script was ended after training, when it tried to {action}.")


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def skip_native_destructors() -> None:
    """Exit as soon as Python has finalized. Those of torch take longer than a scenario's steps."""
    libc = ctypes.CDLL(None)
    if hasattr(libc, "on_exit"):  # glibc passes the exit code, and calls the newest handler first
        libc.on_exit(libc._exit, None)


def describe_error(error: Exception) -> dict[str, str]:
    """Return an exception's ``text``, with the script's line, and the file that it was ``raised_in``."""
    frames = traceback.extract_tb(error.__traceback__)
    shoal = os.path.dirname(os.path.dirname(__file__))
    libraries = (shoal, *map(sysconfig.get_path, ("stdlib", "purelib", "platlib")))
    prefixes = ("<", *(directory + os.sep for directory in libraries))
    own = [frame for frame in frames if not frame.filename.startswith(prefixes)]
    frame = (own or frames)[-1]
    text = str(error)
    if not isinstance(error, ShoalError):
        text = f"{type(error).__name__}: {error} ({frame.filename}:{frame.lineno})"
    return {"text": text, "raised_in": frames[-1].filename}


def record_caveats(trace: TraceWriter) -> None:
    seen = SeenWarnings()

    def write(record: logging.LogRecord) -> bool:
        if seen.add(text := record.getMessage()):
            trace.write("caveat", text=text)
        return False

    caveats.setLevel(logging.INFO)
    caveats.addFilter(write)
    # A real run does not search so deep, so it does not print these warnings either.
    logging.getLogger("shoal.check.variables.deep_search").addFilter(write)


def _trace_fleets(trace: TraceWriter, _: object) -> None:
    from shoal.check.tracer import FleetTracer

    FleetTracer(trace).install()


def main() -> None:
    trace = TraceWriter()
    record_caveats(trace)
    scratch = trace.directory.parent
    recorder = FileChangeRecorder(
        scratch / "originals", scratch, lambda path: trace.write("file", path=str(path))
    )
    recorder.install(on_event=functools.partial(exit_before_uploads, trace))
    if trace.instructions.is_survey:
        # Another start seed for the launch would need another fork server.
        assert worker_env.start_seed is not None, "the launcher sets it"
        seed_generators(worker_env.start_seed + 1)
        after_import("torch", shift_seeds)
    after_import("torch.distributed", functools.partial(watch_guards, trace))
    after_import("shoal.fleet.fleet", functools.partial(_trace_fleets, trace))
    atexit.register(trace.write, "exit")
    atexit.register(skip_native_destructors)
    del sys.argv[0]
    sys.path[0] = os.path.dirname(os.path.abspath(sys.argv[0]))
    try:
        run_as_main(sys.argv[0])
    except SystemExit as stop:
        if stop.code not in (None, 0, RESUMABLE):
            trace.write("error", text="", after_training=trace.is_training_over())
        raise
    except PlannedRestart:
        raise
    except Exception as error:
        # The run ended before it could join.
        if isinstance(error, ResumableStop) and was_unneeded():
            raise
        trace.write(
            "error",
            **describe_error(error),
            after_training=trace.is_training_over(),
            is_refusal=isinstance(error, UsageError),
        )
        raise


if __name__ == "__main__":
    main()
