"""Under ``--adapt``, stop a script that would train without the adapter."""

from __future__ import annotations

import argparse
import contextlib
import functools
import os
import shlex
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from itertools import dropwhile, groupby
from typing import Any, NoReturn

from shoal._support.import_watch import after_import
from shoal._support.patches import Patch
from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import worker_env
from shoal.errors import UsageError
from shoal.frameworks.command import RunCommand
from shoal.launcher.worker import other_launchers
from shoal.launcher.worker.other_launchers import OtherLaunch, find_launch
from shoal.launcher.worker.trainers import TRAINER_MODULES, find_running_trainer

_WRAPPERS = Patch(
    "`Trainer.__init__` of transformers and Lightning, torch's `launch_agent`, Accelerate's "
    "`launch_command`, and an audit hook on new processes",
    active="With `--adapt`",
    purpose="Refuses a script that starts another launcher or ends before it has created a trainer.",
)
_STEP_HOOK = Patch(
    "A hook before the step of every optimizer",
    active="With `--adapt`, until a trainer starts training",
    purpose="Refuses a step of the other framework's trainer.",
)
_START_EVENTS = frozenset({"subprocess.Popen", "os.system", "os.exec", "os.posix_spawn"})
_OTHER_LOOPS = (
    "For a plain loop or Accelerate, omit --adapt, and pass the --resume-args that make the script "
    "resume from its own checkpoint."
)
_SHELLS = ("sh", "bash", "dash", "zsh")
_SHELL_OPERATORS = frozenset("();<>|&")

_start_listeners: list[Callable[[str, tuple[Any, ...]], None]] = []


@contextlib.contextmanager
def require_adapter() -> Iterator[None]:
    """Run the script in this block. Without ``--adapt``, do nothing.

    Raises:
        UsageError: It starts another launcher, creates no trainer, or steps an optimizer in another
            framework's.
    """
    if (framework := worker_env.adapted_framework) is None:
        yield
        return
    guard = AdaptGuard(framework)
    guard.install()
    try:
        yield
    except (Exception, SystemExit) as error:
        guard.repeat_refusal()
        if isinstance(error, SystemExit) and not error.code and not _is_from_parser(error):
            guard.check_end()
        raise
    else:
        guard.repeat_refusal()
        guard.check_end()
    finally:
        guard.close()


class AdaptGuard:
    """Watches one worker until its trainer begins to train."""

    def __init__(self, framework: str) -> None:
        self._framework = framework
        self._pid: int | None = os.getpid()
        self._created: set[str] = set()  # the frameworks that have a trainer
        self._refusal: UsageError | None = None
        # A later worker may find that its work is done, and a script may evaluate on one rank.
        is_rank_zero = os.environ.get("RANK", "0") == "0"
        self._needs_trainer = is_rank_zero and not worker_env.run_files

    @property
    def _is_watching(self) -> bool:
        """A fork of the worker, such as a data loader's, does not speak for it."""
        return self._pid == os.getpid()

    @property
    def _awaits_trainer(self) -> bool:
        """Once it has a trainer, a script may launch other programs, as for an evaluation."""
        return self._is_watching and self._framework not in self._created

    def install(self) -> None:
        own = find_launch([sys.executable, *RunCommand.from_environment().program])
        # The worker's own program may be a launcher. A module that trains is what it should be.
        if own is not None and own.launcher != other_launchers.INTERPRETER:
            self._check_launch(own)
        trainer_link.on_training.append(self.close)
        _start_listeners.append(self._check_start)
        _add_audit_hook()
        self._after_import("torch.optim.optimizer", self._watch_steps)
        self._after_import("torch.distributed.launcher.api", self._watch_torchrun)
        self._after_import("accelerate.commands.launch", self._watch_accelerate)
        for name in TRAINER_MODULES:
            self._after_import(name, self._watch_creation)

    def close(self) -> None:
        """Stop watching. The wrappers stay, because a library may have put its own on top."""
        self._pid = None
        _start_listeners.clear()
        _STEP_HOOK.undo()

    def repeat_refusal(self) -> None:
        """Raise the refusal again, since the script may have caught it or replaced it with another error."""
        if self._refusal is not None:
            raise self._refusal from None

    def check_end(self) -> None:
        if not (self._awaits_trainer and self._needs_trainer):
            return
        problem = f"The script ended without creating a {self._framework} Trainer, so --adapt had no effect."
        for other in self._created:
            self._refuse(f"{problem} {_suggest_framework(other)}")
        self._refuse(
            f"{problem} If it trains in a subprocess, give shoal run the program that it starts. "
            f"{_OTHER_LOOPS}"
        )

    def _refuse(self, text: str) -> NoReturn:
        self._refusal = UsageError(text)
        raise self._refusal

    def _after_import(self, name: str, watch: Callable[[Any], None]) -> None:
        def watch_if_needed(module: Any) -> None:
            if self._is_watching:
                watch(module)

        after_import(name, watch_if_needed)

    def _watch_creation(self, module: Any) -> None:
        def note(*_args: Any, **_kwargs: Any) -> None:
            self._created.add(TRAINER_MODULES[module.__name__])

        _call_before(module.Trainer, "__init__", note)

    def _watch_steps(self, module: Any) -> None:
        _STEP_HOOK.track(module.register_optimizer_step_pre_hook(self._refuse_step).remove)

    def _refuse_step(self, *_: object) -> None:
        if not self._is_watching:
            return
        problem = (
            f"An optimizer steps outside a {self._framework} Trainer, so --adapt cannot "
            "synchronize it."
        )
        running = find_running_trainer()
        if running is not None and running.framework != self._framework:
            self._refuse(f"{problem} {_suggest_framework(running.framework)}")

    def _watch_torchrun(self, module: Any) -> None:
        def check(config: Any, entrypoint: Any, args: Sequence[Any], *_: Any, **__: Any) -> None:
            program = other_launchers.read_python_program([*map(str, (entrypoint, *args))])
            self._check_launch(OtherLaunch(other_launchers.TORCHRUN, program or ()))

        _call_before(module, "launch_agent", check)

    def _watch_accelerate(self, module: Any) -> None:
        def check(args: argparse.Namespace) -> None:
            program = other_launchers.read_parsed_program(args)
            self._check_launch(OtherLaunch(other_launchers.ACCELERATE, program))

        _call_before(module, "launch_command", check)

    def _check_start(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._awaits_trainer:
            return
        words = ["sh", "-c", arguments[0]] if event == "os.system" else arguments[1]
        words = [os.fsdecode(word) for word in words]
        for command in _list_commands(words):
            self._check_launch(find_launch(command))
        if event == "os.exec" and (program := other_launchers.read_python_program(words)):
            self._check_launch(OtherLaunch(other_launchers.INTERPRETER, program))

    def _check_launch(self, launch: OtherLaunch | None) -> None:
        if launch is not None and self._awaits_trainer:
            self._refuse(launch.explain(self._framework))


@functools.cache
def _add_audit_hook() -> None:
    """Such a hook cannot be removed, and sees many events during training."""

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event in _START_EVENTS:
            for listener in _start_listeners:
                listener(event, arguments)

    sys.addaudithook(hook)


def _call_before(owner: Any, name: str, check: Callable[..., None]) -> None:
    function = getattr(owner, name)

    @functools.wraps(function)
    def checked(*args: Any, **kwargs: Any) -> Any:
        check(*args, **kwargs)
        return function(*args, **kwargs)

    _WRAPPERS.set(owner, name, checked)


def _suggest_framework(framework: str) -> str:
    command = RunCommand.from_environment().format_with_adapter(framework)
    return f"The script uses a {framework} Trainer. Run:\n  {command}"


def _is_from_parser(error: SystemExit) -> bool:
    """A parser exits with 0 after it has printed its help, a version or a configuration."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return any(frame.f_globals.get("__name__") == "argparse" for frame in frames)


def _list_commands(words: list[str]) -> Iterator[list[str]]:
    """Yield a command, or each one in a shell's ``-c``, without the variables that it sets first."""
    commands = [words]
    if len(words) > 2 and os.path.basename(words[0]) in _SHELLS and words[1] == "-c":
        lexer = shlex.shlex(words[2].replace("\\\n", ""), posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        # What cannot be split is the shell's to report.
        with contextlib.suppress(ValueError):
            groups = groupby(list(lexer), lambda word: bool(word) and set(word) <= _SHELL_OPERATORS)
            commands = [list(group) for is_operator, group in groups if not is_operator]
    for command in commands:
        yield list(dropwhile(lambda word: "=" in word or word in ("env", "exec"), command))
