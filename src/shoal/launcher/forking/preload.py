"""Run imports in a fork server, and check that its forks will see what a new interpreter would."""

from __future__ import annotations

import contextlib
import functools
import gc
import itertools
import logging
import os
import random
import signal
import sys
import tempfile
import traceback
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, NamedTuple, NoReturn

from shoal._support.patches import Patch
from shoal._support.worker_env import COMMON_VARIABLES, RUN_DIR_VARIABLE, worker_env
from shoal.launcher.forking.imports import is_library_file
from shoal.launcher.forking.late_imports import LateImport

_log = logging.getLogger(__name__)
# jemalloc, which pyarrow uses, stops using its thread in a fork.
_FORK_SAFE_THREADS = {"jemalloc_bg_thd"}
# These copy the first of their variables that is set into ``rank_zero_only.rank``, where a fork can
# correct it. An import by any other module that reads one is left to the forks.
_RANK_HOLDERS = {
    "lightning.fabric.utilities.rank_zero": ("RANK", "LOCAL_RANK"),
    "lightning_fabric.utilities.rank_zero": ("RANK", "LOCAL_RANK"),
    "torchmetrics.utilities.prints": ("LOCAL_RANK",),
}
_TORCHRUN_VARIABLES = {
    *("RANK", "LOCAL_RANK", "GROUP_RANK", "ROLE_RANK", "ROLE_NAME", "MASTER_ADDR", "MASTER_PORT"),
    *("WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE"),
    *("TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_MAX_RESTARTS", "TORCHELASTIC_RUN_ID"),
    *("TORCHELASTIC_USE_AGENT_STORE", "TORCHELASTIC_ERROR_FILE"),
}
ARGUMENT_MACROS = {"${local_rank}": "LOCAL_RANK", "${SHOAL_RUN_DIR}": RUN_DIR_VARIABLE}
"""What a worker replaces in the script's arguments, and the variable that it puts there."""
# In torch 2.9, its temporary directory serves only RPC's remote modules.
_UNUSED_DIRECTORY_OWNER = "torch.distributed.nn.jit.instantiator"
# These use their ``TemporaryDirectory`` only through that object, so a fork can give it another path.
_DIRECTORY_HOLDERS = {"wandb.sdk.data_types._private", "wandb.sdk.artifacts.artifact"}
_PROBE_SECONDS = 120
NEVER = -1

_WATCHES = Patch(
    "Reads of `os.environ` and `sys.argv`, the entropy sources of `random`, `tempfile.mkdtemp`, and "
    "`PYTORCH_NVML_BASED_CUDA_CHECK`",
    active="In a fork server, during its imports",
    purpose="Finds imports whose result differs between workers, and keeps CUDA's driver from starting.",
)
_FORK = Patch(
    '`os.putenv`, `os.unsetenv`, `sys.modules["__mp_main__"]`, `rank_zero_only.rank` of Lightning '
    "and torchmetrics, and the temporary directories of wandb",
    active="In a forked worker",
    purpose="Gives the worker what it would have if it had imported its libraries itself.",
)


def is_per_process(name: str) -> bool:
    """Return whether a variable may differ between the forks of one server."""
    if name.startswith("SHOAL_"):
        return name not in COMMON_VARIABLES
    return name in _TORCHRUN_VARIABLES or name == "NCCL_HOSTID"


def correct_rank_holders() -> None:
    """Give the libraries that the fork server has imported this process's rank."""
    for name in _RANK_HOLDERS.keys() & sys.modules.keys():
        values = filter(None, map(os.environ.get, _RANK_HOLDERS[name]))
        _FORK.set(sys.modules[name].rank_zero_only, "rank", int(next(values, "0")))


class _WatchedArguments(list[str]):
    """``sys.argv`` in a fork server whose forks get other arguments. Only the script's name is common."""

    on_read: Callable[[], None] = staticmethod(lambda: None)

    def __getitem__(self, index: Any) -> Any:
        if index != 0:
            self.on_read()
        return super().__getitem__(index)

    def __iter__(self) -> Iterator[str]:
        self.on_read()
        return super().__iter__()

    def __contains__(self, value: object) -> bool:
        self.on_read()
        return super().__contains__(value)

    def __len__(self) -> int:
        self.on_read()
        return super().__len__()


class UnsafeImport(Exception):
    """The process must not be forked. It could have been after ``safe_statements``, or ``NEVER``."""

    def __init__(self, message: str, safe_statements: int) -> None:
        super().__init__(message)
        self.safe_statements = safe_statements


class Preload:
    """The imports of a fork server.

    A statement is unsafe if it fails, reads a variable or argument that differs between forks, or leaves
    behind a thread, an open file, a temporary directory, a copy of the environment or an unseeded NumPy
    generator. So is one of ``ahead`` that reads a variable with ``assignments``, and a late import that
    depends on the code before it. The forks run it, and all that follow, themselves.
    """

    def __init__(
        self,
        statements: Iterable[str],
        ahead: Iterable[str],
        assignments: Mapping[str, int],
        limit: int = sys.maxsize,
    ) -> None:
        self.statements = statements
        self.ahead = ahead
        self.assignments = assignments
        self.limit = limit

        self._ahead = iter(ahead)
        self._count = 0
        # The variables that were read ahead of the program's own order.
        self._read_ahead: set[str] = set()
        self._read_late: set[str] = set()  # those of them that only late imports have read
        self._is_ahead = False
        # The variables that the script changes before the late import that is running.
        self._set_earlier: set[str] = set()
        self._unseeded: list[random.Random] = []
        self._entropy: set[int] = set()
        self._directories: list[str] = []
        self._held_directories: list[tempfile.TemporaryDirectory[str]] = []
        self._copying_at: _Caller | None = None
        self._copies: weakref.WeakSet[_CopiedValue] = weakref.WeakSet()
        self._hazard = ""

    def run(self) -> None:
        """Run the new statements up to the limit, or raise :class:`UnsafeImport`."""
        before = self._count
        with self._watch():
            for statement in itertools.islice(self._list_statements(), max(self.limit - before, 0)):
                self._run_checked(statement)
                self._count += 1
        if self._count > before and not _can_fork_use_gpu():
            raise UnsafeImport("Workers are not forked, because a fork cannot use the GPU.", NEVER)

    def run_late(self, imports: list[LateImport]) -> None:
        """Repeat a worker's imports up to the limit, or raise :class:`UnsafeImport`. Call it once."""
        before = self._count
        self._ahead = iter(())
        self._is_ahead = True
        read_before = set(self._read_ahead)
        for late in imports[: max(self.limit - before, 0)]:
            statement = f"import {late.module}"
            variables = {k: v for k, v in late.variables.items() if not is_per_process(k)}
            self._set_earlier = set(variables)
            if late.uses_generator:
                print(f"shoal: {_describe_refusal(statement, 'uses a global random generator')}")
                break
            # Native code reads variables unseen, so it gets the values that the worker had.
            with _set_variables(variables), self._watch():
                self._run_checked(statement)
            if module := late.find_different_module():
                self._refuse(statement, f"gives {module} other values outside the script")
            self._count += 1
        self._read_late = self._read_ahead - read_before
        if self._count > before and not _can_fork_use_gpu():
            text = "Each worker runs the script's later imports itself, because one starts CUDA."
            raise UnsafeImport(text, before)

    def _list_statements(self) -> Iterator[str]:
        yield from self.statements
        # Native code reads variables unseen, so torch itself is never imported ahead.
        if "torch" in sys.modules:
            for statement in self._ahead:
                self._is_ahead = True
                yield statement

    def adapt_to_fork(self) -> None:
        """Correct what the imports have copied. Call it in a fork that has its own environment."""
        for generator in self._unseeded:
            generator.seed()
        for directory in self._held_directories:
            directory.__init__()
        correct_rank_holders()
        if "__mp_main__" in sys.modules:
            # multiprocessing made this an alias of ``__main__``, which is not yet the script.
            alias = sys.modules["__mp_main__"] = ModuleType("__mp_main__")
            _FORK.add(alias, "__getattr__", lambda name: getattr(sys.modules["__main__"], name))
        if self._read_ahead:
            for name in ("putenv", "unsetenv"):
                _FORK.set(os, name, self._guard_change(getattr(os, name)))

    def _guard_change(self, change: Callable[..., None]) -> Callable[..., None]:
        """Warn if the program changes a variable that an import has read too early."""
        pid = os.getpid()
        imported_with = os.environ.copy()

        def guarded(key: Any, *value: Any) -> None:
            name = os.fsdecode(key)
            new_value = next(map(os.fsdecode, value), None)
            if (
                name in self._read_ahead
                and os.getpid() == pid
                and new_value not in (os.environ.get(name), imported_with.get(name))
                # Accelerate and mock.patch.dict clear the environment, and then restore it.
                and not _is_clearing_environment()
                and _find_caller(sys._getframe(1)).module.partition(".")[0]
                not in ("torch", "shoal")
                # The reporting worker has shown that libraries set these only after the imports.
                and not (name in self._read_late and _is_in_library(_find_caller(sys._getframe(1))))
            ):
                self._read_ahead.remove(name)
                _log.warning(
                    "%s is set after the fork server's imports have read it. If it has no effect, "
                    "set it at the top of the script, or pass --no-fork.",
                    name,
                )
            change(key, *value)

        return guarded

    def _run_checked(self, statement: str) -> None:
        files = _list_open_files()
        try:
            exec(statement, {"os": os})
        except BaseException:
            raise UnsafeImport("", self._count) from None  # The forks will show the error.
        if self._copies:
            self._hazard = "keeps a copy of the environment"
        if _has_numpy_generator(self._entropy):
            self._hazard = "keeps an unseeded NumPy generator"
        self._entropy.clear()
        for directory in self._held_directories:
            directory.cleanup()
        if any(map(os.path.isdir, self._directories)):
            self._hazard = "keeps a temporary directory"
        if opened := _list_open_files() - files:
            self._hazard = f"leaves {min(opened)} open"
        # OpenBLAS ends its threads when the process forks.
        if _has_threads() and _succeeds_in_fork(lambda: None) and _has_threads():
            self._hazard = "starts a thread"
        if self._hazard:
            self._refuse(statement, self._hazard)

    def _refuse(self, statement: str, hazard: str) -> NoReturn:
        raise UnsafeImport(_describe_refusal(statement, hazard), self._count)

    @contextlib.contextmanager
    def _watch(self) -> Iterator[None]:
        read = type(os.environ).__getitem__
        iterate = type(os.environ).__iter__
        seed = random.Random.seed
        mkdtemp = tempfile.mkdtemp

        def list_variables(environment: Any) -> Iterator[Any]:
            self._copying_at = _find_caller(sys._getframe(1))
            return iterate(environment)

        def read_variable(environment: Any, key: Any) -> Any:
            name = os.fsdecode(key)
            caller = _find_caller(sys._getframe(1))
            if caller == self._copying_at:
                value = read(environment, key)
                if key == "LOCAL_RANK":
                    value = _CopiedValue(value)
                    self._copies.add(value)
                return value
            if self._is_ahead:
                self._read_ahead.add(name)
            if name in self._set_earlier or (self._is_ahead and self.assignments.get(name)):
                self._hazard = f"reads {name}, which the script sets"
            if is_per_process(name) and caller.module not in _RANK_HOLDERS:
                self._hazard = f"reads {name} in {caller.module}"
            return read(environment, key)

        def seed_generator(generator: random.Random, a: Any = None, version: int = 2) -> None:
            if a is None:
                self._unseeded.append(generator)
            elif generator in self._unseeded:
                self._unseeded.remove(generator)
            seed(generator, a, version)

        def draw_entropy(size: int) -> bytes:
            data = os.urandom(size)
            self._entropy.add(int.from_bytes(data))
            return data

        @functools.wraps(mkdtemp)
        def create_directory(*arguments: Any, **options: Any) -> Any:
            path = mkdtemp(*arguments, **options)
            module = _find_caller(sys._getframe(1)).module
            holder = sys._getframe(1).f_locals.get("self")
            if module in _DIRECTORY_HOLDERS and type(holder) is tempfile.TemporaryDirectory:
                self._held_directories.append(holder)
            elif module != _UNUSED_DIRECTORY_OWNER:
                self._directories.append(path)
            return path

        # Otherwise torch.cuda.is_available() starts the driver, which a fork cannot use.
        if (name := "PYTORCH_NVML_BASED_CUDA_CHECK") not in os.environ:
            os.environ[name] = "1"
            _WATCHES.track(lambda: os.environ.pop(name, None))
        _WATCHES.set(type(os.environ), "__getitem__", read_variable)
        _WATCHES.set(type(os.environ), "__iter__", list_variables)
        _WATCHES.set(random.Random, "seed", seed_generator)
        _WATCHES.set(tempfile, "mkdtemp", create_directory)
        _WATCHES.set(random, "_urandom", draw_entropy)
        self._watch_arguments()
        try:
            yield
        finally:
            _WATCHES.undo()

    def _watch_arguments(self) -> None:
        def note_read() -> None:
            self._hazard = "reads the script's arguments"

        is_extended = worker_env.may_change_arguments
        has_macro = any(macro in argument for macro in ARGUMENT_MACROS for argument in sys.argv)
        if (is_extended or has_macro) and not isinstance(sys.argv, _WatchedArguments):
            # It stays, since an import may keep a reference.
            sys.argv = _WatchedArguments(sys.argv)
        if isinstance(arguments := sys.argv, _WatchedArguments):
            _WATCHES.set(arguments, "on_read", note_read)


def _describe_refusal(statement: str, hazard: str) -> str:
    return f"Each worker runs `{statement}` itself, because it {hazard}."


def _is_in_library(caller: _Caller) -> bool:
    file = getattr(sys.modules.get(caller.module), "__file__", None)
    return caller.module != "__main__" and is_library_file(caller.module, file or "")


@contextlib.contextmanager
def _set_variables(values: Mapping[str, str | None]) -> Iterator[None]:
    """Set these environment variables in the block. None deletes one."""

    def apply(values: Mapping[str, str | None]) -> None:
        for name, value in values.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value

    previous = {name: os.environ.get(name) for name in values}
    apply(values)
    try:
        yield
    finally:
        apply(previous)


class _Caller(NamedTuple):
    module: str
    position: tuple[int | None, ...]


class _CopiedValue(str):
    """A value in a copy of the environment. It lives as long as the copy does."""

    __hash__ = object.__hash__


def _find_caller(frame: FrameType) -> _Caller:
    """Return the nearest place on the stack that is not in the standard library."""
    name = frame.f_globals.get("__name__") or ""
    if name.partition(".")[0] in sys.stdlib_module_names and frame.f_back is not None:
        return _find_caller(frame.f_back)
    # Python can change the offset of a loop's instruction when it specializes it, but not its position.
    positions = itertools.islice(frame.f_code.co_positions(), frame.f_lasti // 2, None)
    return _Caller(name, next(positions))


def _is_clearing_environment() -> bool:
    clear = type(os.environ).clear.__code__
    return any(frame.f_code is clear for frame, _ in traceback.walk_stack(sys._getframe()))


def _has_numpy_generator(entropy: set[int]) -> bool:
    """Return whether a generator that was seeded with one of these numbers still exists."""
    if not entropy or (module := sys.modules.get("numpy.random")) is None:
        return False
    seeds = [seed for seed in gc.get_objects() if type(seed) is module.SeedSequence]
    return any(type(seed.entropy) is int and seed.entropy in entropy for seed in seeds)


def _list_open_files() -> set[str]:
    """Forks would share their offsets and connections. Devices have neither."""
    links = [link for link in Path("/proc/self/fd").iterdir() if link.is_symlink()]
    return {os.readlink(link) for link in links if not link.is_char_device()}


def _has_threads() -> bool:
    names = []
    for task in Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):  # It has just ended.
            names.append((task / "comm").read_text().strip())
    return sum(name not in _FORK_SAFE_THREADS for name in names) > 1


def _succeeds_in_fork(function: Callable[[], object]) -> bool:
    with warnings.catch_warnings(action="ignore"):  # Python warns about threads.
        pid = os.fork()
    if pid == 0:
        try:
            os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
            signal.alarm(_PROBE_SECONDS)
            function()
            os._exit(0)
        finally:
            os._exit(1)
    return os.waitpid(pid, 0)[1] == 0


def _can_fork_use_gpu() -> bool:
    """Try it, because a library can start the driver without torch's knowledge.

    No tensor is created, because its context would take memory from a worker that is training.
    """
    torch = sys.modules.get("torch")
    if torch is None or not torch.backends.cuda.is_built():
        return True
    return _succeeds_in_fork(lambda: torch.cuda.device_count() and torch.cuda.init())
