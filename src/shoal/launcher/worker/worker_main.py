"""Entry point of a worker: ``python worker_main.py train.py [arguments]``.

Runs the script as torchrun would, except that the global generators start from the run's seed, the
process dies with its parent, and shoal's expected errors become one line and an exit
code. It is run by path and imports no other library, so that the script can set their variables first.
The same command is the workers' fork server.
"""

from __future__ import annotations

import atexit
import builtins
import contextlib
import ctypes
import gc
import importlib
import io
import os
import sys
import traceback
from types import ModuleType, TracebackType
from typing import TYPE_CHECKING, Any

from shoal._support import loader_signals, private_names
from shoal._support.created_files import record_created_files
from shoal._support.heap import list_instances
from shoal._support.import_watch import after_import
from shoal._support.masking import hide_in_output, hide_secrets
from shoal._support.patches import Patch
from shoal._support.processes import die_with_parent, set_exit_code
from shoal._support.saved_files import SavedFiles, watch_saves
from shoal._support.setup_end import end_setup, on_setup_end
from shoal._support.stand_ins import on_stand_ins
from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import worker_env
from shoal.errors import DivergedError, PlannedRestart, ResumableStop, ShoalError, UsageError
from shoal.launcher.forking.imports import LeadingImports
from shoal.launcher.forking.late_imports import LateImports
from shoal.launcher.forking.preload import ARGUMENT_MACROS, correct_rank_holders
from shoal.launcher.forking.server import serve
from shoal.launcher.worker.exit_line import format_exit_line
from shoal.launcher.worker.generators import list_unseeded, seed_generators
from shoal.launcher.worker.script_link import ScriptLink
from shoal.launcher.worker.setup_files import protect_run_files
from shoal.launcher.worker.stacks import print_stack_on_signal
from shoal.launcher.worker.stand_in_files import guard_files

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer as Buffer

    from shoal.launcher.worker.first_view import FirstView

PARENT_VARIABLE = "SHOAL_PARENT_PID"
NO_PROCESS_GROUP = (
    "The script expects torch.distributed's process group. If it uses shoal, call "
    "shoal.init_process_group() before it uses torch.distributed or DistributedDataParallel."
)
USAGE = 2
RESUMABLE = 75
# Lets the supervisor tell divergence from a crash. The run itself exits with 1.
DIVERGED = 65
# A worker imports these when it builds its optimizer and its fleet, and for its first checkpoint.
TRAINING_MODULES = (
    "torch._dynamo",
    "shoal.fleet.init",
    "shoal.distributed.elastic.world",
    "torch.distributed.checkpoint",
)
# A restarted trainer has no fleet.
_TRAINER_MODULES = ("torch._dynamo", "shoal.trainers.recovery")
_PACKAGE = os.path.abspath(os.path.join(__file__, "..", "..", ".."))

_ACCELERATE_STATE = Patch(
    "`accelerate.PartialState.__init__`",
    active="Under `shoal run`, once the script has called shoal or imported its Accelerate adapter",
    purpose="Accelerate would take `LOCAL_RANK` for a sign of torchrun, and open its own process group.",
)
_LOADER_SIGNALS = Patch(
    "The signal handlers of every forked `DataLoader` process, and of the fork server of `multiprocessing`",
    active="Under `shoal run`",
    purpose="They ignore a scheduler's `SIGTERM`, `SIGUSR1` and `SIGUSR2`, so that their worker can "
    "finish its step and leave.",
)
_OUTPUT = Patch(
    "`sys.stdout` and `sys.stderr`",
    active="Under `shoal run`",
    purpose="A full disk drops output instead of stopping training.",
)
_LEAK_REPORTS = Patch(
    "The C library's `stderr`, but not its descriptor",
    active="Under `shoal run`, after the script's exit handlers",
    purpose="The last garbage collections skip the fork server's imports, which saves seconds. "
    "nanobind would report those objects as leaks.",
)


_link = ScriptLink()


def hide_ranks_from_accelerate(module: Any) -> None:
    """In a script that uses shoal, keep Accelerate from opening a process group as under torchrun.

    The variables themselves have to stay, because scripts read them.
    """
    initialize = module.PartialState.__init__

    def initialize_alone(state: Any, *args: Any, **kwargs: Any) -> None:
        if _link.may_be_unported or worker_env.restarts_trainer:
            return initialize(state, *args, **kwargs)
        hidden = {n: os.environ.pop(n) for n in ("LOCAL_RANK", "WORLD_SIZE") if n in os.environ}
        kwargs.pop("backend", None)  # A leftover ddp_backend names a group that does not exist.
        try:
            initialize(state, *args, **kwargs)
        finally:
            os.environ.update(hidden)
        if state.device.type == "cuda" and state.device.index is None:
            torch = sys.modules["torch"]
            state.device = torch.device("cuda", int(hidden.get("LOCAL_RANK", 0)))
            torch.cuda.set_device(state.device)

    _ACCELERATE_STATE.set(module.PartialState, "__init__", initialize_alone)


def patch_training_arguments(module: Any) -> None:
    from shoal.frameworks.hugging_face.device import use_own_gpu

    use_own_gpu(module)


def patch_model_loading(module: Any) -> None:
    from shoal.frameworks.hugging_face.device import load_on_own_gpu

    load_on_own_gpu(module)


def patch_tensorboardx(module: Any) -> None:
    from shoal.launcher.worker.tensorboardx_files import patch_event_writer

    patch_event_writer(module)


def watch_for_trainers() -> None:
    """Under ``--adapt``, wrap the framework's ``Trainer`` once the script imports it."""
    if framework := worker_env.adapted_framework:
        importlib.import_module(f"shoal.trainers.{framework}").install()


def create_adapt_guard() -> contextlib.AbstractContextManager[None]:
    """Under ``--adapt``, the result refuses a script that would train without the adapter."""
    if not worker_env.is_adapted:
        return contextlib.nullcontext()
    from shoal.launcher.worker.adapt_guard import require_adapter

    return require_adapter()


def protect_loader_processes(_package: object) -> None:
    """Cover the loaders that the script iterates itself too, as for a validation."""
    private_names.LOADER_SIGNALS.check()
    module = sys.modules.get("torch.utils.data._utils.signal_handling")
    if (set_handlers := getattr(module, "_set_worker_signal_handlers", None)) is None:
        return

    def protect_and_set_handlers() -> None:
        loader_signals.block_sigterm()  # until torch's handler for it is replaced
        set_handlers()
        loader_signals.obey_only_parents_sigterm()
        loader_signals.unblock_sigterm()

    loader_signals.patch_terminate()
    _LOADER_SIGNALS.set(module, "_set_worker_signal_handlers", protect_and_set_handlers)
    import multiprocessing  # Its import records ``__main__``, which must be the script by then.

    multiprocessing.set_forkserver_preload(["shoal.launcher.worker.loader_server", "__main__"])
    loader_signals.protect_resource_tracker()


def expected_exit_code(error: BaseException) -> int | None:
    """Return the exit code of an expected error, or None if the error needs a traceback."""
    if isinstance(error, DivergedError):
        return DIVERGED
    # Any other error, including shoal's own, indicates a bug and keeps its traceback.
    return (
        error.exit_code if isinstance(error, UsageError | ResumableStop | PlannedRestart) else None
    )


def find_expected_error(error: BaseException) -> BaseException:
    """Return shoal's error, if an adapted tool has turned it into another or an exit code, as Hydra does."""
    cause: BaseException | None = error
    if isinstance(error, SystemExit):
        cause = None if error.code in (None, 0) else error.__context__
    while worker_env.is_adapted and cause is not None:
        if expected_exit_code(cause) is not None:
            return cause
        cause = cause.__cause__
    return error


def lacks_process_group(error: BaseException) -> bool:
    """Recognize the errors of a script that expects torchrun's variables or process group."""
    if isinstance(error, KeyError):
        return error.args in (("RANK",), ("WORLD_SIZE",))
    signs = ("using env:// rendezvous", "Default process group has not been initialized")
    return isinstance(error, ValueError) and any(sign in str(error) for sign in signs)


def was_unneeded() -> bool:
    """Ask the supervisor whether this worker became unnecessary before it trained."""
    from shoal.distributed.control.client import ControlClient

    name = worker_env.name
    try:
        client = ControlClient(worker_env.control_address, worker_env.token)
        state = client.call("watch", {"name": name, "seen": -1})
        client.close()
    except (OSError, ShoalError):
        return False
    return state.get("turned_back") is True


def strip_launcher_frames(trace: TracebackType | None) -> TracebackType | None:
    while trace is not None and trace.tb_frame.f_code.co_filename == __file__:
        trace = trace.tb_next
    return trace


class BestEffortOutput(io.FileIO):
    """An output stream that drops text when the disk is full instead of stopping training."""

    def write(self, data: Buffer) -> int:
        rest = memoryview(data).cast("B")
        _link.writes += 1
        with contextlib.suppress(OSError):
            while rest:
                rest = rest[super().write(rest) or 0 :]
        return memoryview(data).nbytes


def ignore_output_errors() -> None:
    for name in ("stdout", "stderr"):
        old = getattr(sys, name)
        raw = BestEffortOutput(old.fileno(), "w", closefd=False)
        _OUTPUT.set(sys, name, io.TextIOWrapper(raw, old.encoding, old.errors, write_through=True))


def run_as_main(script: str) -> None:
    """Run a script as ``__main__``, so the interpreter finalizes its globals at exit."""
    module = ModuleType("__main__")
    path = os.path.abspath(script)
    # The self-reference keeps the module alive until the interpreter finalizes it.
    vars(module).update(__file__=path, __builtins__=builtins, _shoal_main=module)
    sys.modules["__main__"] = module
    with io.open_code(path) as file:
        code = compile(file.read(), script, "exec", dont_inherit=True)
    exec(code, vars(module))


def flush_open_files() -> None:
    """No collection closes a file that one of the fork server's objects holds, such as a logger."""
    for file in list_instances((io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)):
        # The disk may be full, or the file closed or read-only.
        with contextlib.suppress(OSError, ValueError):
            file.flush()


def hide_leak_reports() -> None:
    """nanobind takes frozen objects for leaks, and has no switch for that outside C++."""
    has_nanobind = any(kind.__name__ == "nb_func" for kind in object.__subclasses__())
    if has_nanobind and gc.get_freeze_count() and sys.platform == "linux":
        libc = ctypes.CDLL(None)
        libc.fopen.restype = ctypes.c_void_p
        if discarding := libc.fopen(os.devnull.encode(), b"w"):
            _LEAK_REPORTS.set(ctypes.c_void_p.in_dll(libc, "stderr"), "value", discarding)


def find_import_root(script: str) -> str:
    """Return the first entry of ``sys.path``. The neighbors of shoal's runners must shadow no module."""
    directory = os.path.dirname(os.path.abspath(script))
    return os.getcwd() if directory.startswith(_PACKAGE + os.sep) else directory


def preload_and_fork(command: list[str], late: LateImports) -> None:
    """In a fork server, import what the script will, and return once in each worker."""
    # The runners of `shoal check` take a command, and that of `-m` a module.
    command = command[os.path.dirname(command[0]) == os.path.join(_PACKAGE, "check") :]
    imports = LeadingImports()
    sys.path[0] = find_import_root(command[0])
    if command[0] == os.path.join(_PACKAGE, "launcher", "worker", "module_main.py"):
        sys.argv = ["-m", *command[2:]]
        statements = imports.read_module(f"{command[1]}.__main__")
    else:
        sys.argv = command
        statements = imports.read_script(command[0])
    ahead = _TRAINER_MODULES if worker_env.is_adapted else TRAINING_MODULES
    serve(statements, [f"import {name}" for name in ahead], imports, late)


def report_late_imports(late: LateImports) -> None:
    """Have one worker tell the fork server what else it has imported when training begins.

    That is not rank 0 if there is another. A module that stores its rank then differs from the server's.
    """
    size = int(os.environ.get("LOCAL_WORLD_SIZE", "0"))
    if os.environ.get("LOCAL_RANK") != str(min(1, size - 1)):
        late.close()
        return
    report = late.record(list_unseeded)

    def report_unless_restart_mode() -> None:
        if not _link.resumes_itself:  # There, set-up counts as over before the first step.
            report()

    _link.on_first_step.append(report)
    on_setup_end.append(report_unless_restart_mode)


def prepare() -> None:
    """Do what must precede the script's imports."""
    atexit.register(hide_leak_reports)  # The first handler runs last.
    ignore_output_errors()
    print_stack_on_signal()
    after_import("torch.distributed.distributed_c10d", _link.watch_process_group)
    after_import("torch.utils.data", protect_loader_processes)
    after_import("accelerate.state", hide_ranks_from_accelerate)
    after_import("transformers.training_args", patch_training_arguments)
    after_import("transformers.modeling_utils", patch_model_loading)
    after_import("tensorboardX.event_file_writer", patch_tensorboardx)
    watch_for_trainers()
    # These imports are most of a worker's start-up, and a sixth of them is garbage collection.
    for name in ("torch", *TRAINING_MODULES):
        after_import(name, lambda _module: None)
    if (seed := worker_env.start_seed) is not None:
        seed_generators(seed)


def show_first_view(command: list[str]) -> FirstView | None:
    """Under ``--adapt``, record the script's files, and hide the run's from a set-up that is repeated."""
    if not (worker_env.is_adapted and worker_env.run_dir):
        return None
    from shoal.launcher.worker.first_view import FirstView

    created = record_created_files(worker_env.run_dir.resolve(), worker_env.name, command)
    view = FirstView(created)
    if worker_env.run_files:
        view.begin()
        on_setup_end.append(view.end)
    return view


def upload_saves() -> SavedFiles | None:
    """In a bucket, have the launcher upload what the script saves."""
    if not worker_env.bucket_url:
        return None
    saved = watch_saves(worker_env.bucket_url, worker_env.require_run_dir(), worker_env.name)

    def end_unless_restart_mode() -> None:
        if not _link.resumes_itself:  # There, the script may still download its data.
            saved.end_setup()

    _link.on_first_step.append(saved.end_setup)
    on_setup_end.insert(0, end_unless_restart_mode)  # It runs last, when the run's files are back.
    return saved


def watch_trainer_logs() -> None:
    """Have a restarted trainer see the logs that the script's set-up opens."""
    if worker_env.restarts_trainer:
        from shoal.trainers.logs import watch_logs

        watch_logs()


def expand_macros(argument: str) -> str:
    for macro, variable in ARGUMENT_MACROS.items():
        argument = argument.replace(macro, os.environ.get(variable, macro))
    return argument


def end_output(code: int, message: str = "") -> int:
    """Write a failure's last message and the line that marks its end. Return ``code``."""
    sys.stderr.write(message + format_exit_line(code))
    return code


def main(script: str, arguments: list[str]) -> int:
    """Run the script and return the exit code. ``SystemExit`` propagates."""
    hide_in_output(arguments)
    prepare()
    protect_run_files()  # A fork server runs the script's imports, which may write files too.
    late = LateImports()
    preload_and_fork([script, *arguments], late)
    hide_in_output(arguments)  # A fork has its own variables.
    die_with_parent(int(os.environ.pop(PARENT_VARIABLE)))
    sys.path[0] = find_import_root(script)
    protect_run_files()
    view = saved = None
    on_stand_ins[:] = [guard_files]
    has_raised = False
    try:
        command = [script, *arguments]
        if worker_env.is_launched:
            arguments = _link.start(worker_env.start_seed, arguments)
        # A script that imports an adapter has only now got the variable of --adapt.
        watch_for_trainers()
        view = show_first_view(command)
        saved = upload_saves()
        if worker_env.is_launched:
            watch_trainer_logs()
            correct_rank_holders()
        # In place, because the fork server's imports may refer to this list.
        sys.argv[:] = [script, *map(expand_macros, arguments)]
        report_late_imports(late)
        with create_adapt_guard():
            run_as_main(script)
    except BaseException as raised:
        error = find_expected_error(raised)
        if not isinstance(error, SystemExit) or error.code not in (None, 0):
            # The fleet's exit handler reads this to tell a failure from a ``break``.
            sys.last_value = error
            has_raised = True
            _link.keep_exit_code()
            if view is not None and expected_exit_code(error) is None:
                sys.stderr.write(view.note_failure())
        if not isinstance(error, Exception):
            raise
        status = expected_exit_code(error)
        sys.stdout.flush()
        # DDP scripts often replace print to silence all ranks but 0, and traceback calls print too.
        if status is None:
            trace = strip_launcher_frames(error.__traceback__)
            text = "".join(traceback.format_exception(type(error), error, trace))
            sys.stderr.write(text)
            _link.report_error(hide_secrets(text))
            if _link.is_restart_mode or not lacks_process_group(error):
                return end_output(1)
            return end_output(USAGE, f"shoal: {NO_PROCESS_GROUP}\n")
        if status == RESUMABLE and was_unneeded():
            sys.stderr.write("shoal: This worker is no longer needed and exits without training.\n")
            return 0
        if worker_env.restarts_trainer:  # The supervisor cannot read another machine's logs.
            _link.report_error(hide_secrets(f"shoal: {error}"))
        return end_output(status, f"shoal: {error}\n")
    finally:
        if has_raised:
            trainer_link.on_script_error()
        _link.close()
        late.close()
        if saved is not None:
            saved.note_script_end()
        end_setup()  # if the script has not trained
        flush_open_files()
        if saved is not None:
            has_failed = hasattr(sys, "last_value")
            is_complete = saved.close(is_restart_mode=_link.resumes_itself, has_failed=has_failed)
            if not (is_complete or has_failed):
                set_exit_code(RESUMABLE)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
