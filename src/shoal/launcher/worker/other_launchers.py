"""Recognize a command that would train in new processes, and suggest starting its program directly.

Under ``--adapt`` those processes would have no adapter, and every worker would start a set of them.
"""

from __future__ import annotations

import argparse
import importlib
import os
import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from shoal.frameworks.command import RunCommand

TORCHRUN = "torchrun"
ACCELERATE = "accelerate launch"
INTERPRETER = "another Python interpreter"

# Without NPROC_PER_NODE, `swift sft` starts one of these in a plain interpreter. Nothing else in such a
# command tells it from one that prepares data.
_TRAINING_MODULES = ("swift.cli.pt", "swift.cli.rlhf", "swift.cli.sft")
_PYTHON = re.compile(r"python[\d.]*t?")
# The modules that these executables run.
_ENTRY_POINTS = {
    "torchrun": "torch.distributed.run",
    "accelerate": "accelerate.commands.accelerate_cli",
    "accelerate-launch": "accelerate.commands.launch",
    "deepspeed": "deepspeed.launcher.runner",
    "ds": "deepspeed.launcher.runner",
}


class OtherLaunch(NamedTuple):
    """What a script was about to start.

    Attributes:
        program: The script or ``-m MODULE`` that would train, and its arguments. Empty if that is a function,
            or no Python program.
    """

    launcher: str
    program: Sequence[str]

    def explain(self, framework: str) -> str:
        """Return the refusal, with the commands that work instead."""
        problem = f"The script starts {self.launcher}, which would train without the adapter."
        if not self.program:
            return f"{problem} Give shoal run the Python script or the module that trains."
        command = replace(RunCommand.from_environment(), program=_prefer_module(self.program))
        settings = ""
        if self.launcher == ACCELERATE:
            settings = ", and give it any launch settings, such as mixed precision, as arguments"
        return (
            f"{problem} Start its program directly{settings}:\n"
            f"  {command.format_with_adapter(framework)}\n"
            "Or use restart mode, which DeepSpeed and FSDP need:\n"
            f"  {command.format_for_restarts(*_choose_resume_options(framework, command.program))}"
        )


def find_launch(words: Sequence[str]) -> OtherLaunch | None:
    """Return what a command would launch, or None if it is no launcher's."""
    program = read_python_program(words)
    if program is None and words and os.path.basename(words[0]) in _ENTRY_POINTS:
        program = words
    if not program:
        return None
    program = _prefer_module(program)
    if program[0] == "-m":
        module, arguments = program[1], list(program[2:])
    else:
        module, arguments = _ENTRY_POINTS.get(os.path.basename(program[0])), list(program[1:])
    if module == "accelerate.commands.accelerate_cli" and arguments[:1] == ["launch"]:
        module, arguments = "accelerate.commands.launch", arguments[1:]
    if module in _TRAINING_MODULES:
        return OtherLaunch(INTERPRETER, program)
    if module not in _LAUNCHERS or arguments[:1] in ([], ["-h"], ["--help"]):
        return None
    launcher, parse = _LAUNCHERS[module]
    try:
        return OtherLaunch(launcher, read_parsed_program(parse(module, arguments)))
    except (ImportError, SystemExit):  # It is in another environment, whose options may differ.
        return OtherLaunch(launcher, ())


def read_python_program(words: Sequence[str]) -> Sequence[str] | None:
    """Return what follows an interpreter's own options, or None if the command starts no interpreter.

    Example:
        >>> read_python_program(["python3", "-u", "-W", "ignore", "-m", "tool", "-u"])
        ['-m', 'tool', '-u']
    """
    if not words or not (words[0] == sys.executable or _PYTHON.fullmatch(Path(words[0]).name)):
        return None
    index = 1
    while index < len(words) and words[index].startswith("-") and words[index] != "-m":
        if words[index] == "-c":
            return ()
        index += 2 if words[index] in ("-W", "-X") else 1
    program = words[index:]
    return () if list(program) == ["-m"] else program


def read_parsed_program(options: argparse.Namespace) -> Sequence[str]:
    """Return the program among the parsed options of torchrun, Accelerate or DeepSpeed."""
    values = vars(options)
    if values.get("no_python"):
        return ()
    script = values.get("training_script") or values["user_script"]
    arguments = values.get("training_script_args") or values.get("user_args") or ()
    return [*(["-m"] if values.get("module") else []), script, *arguments]


def _parse_arguments(module: str, arguments: list[str]) -> argparse.Namespace:
    return importlib.import_module(module).parse_args(arguments)


def _parse_accelerate(module: str, arguments: list[str]) -> argparse.Namespace:
    return importlib.import_module(module).launch_command_parser().parse_args(arguments)


# Only a launcher's own parser knows which of its options take a value.
_LAUNCHERS: dict[str, tuple[str, Callable[[str, list[str]], argparse.Namespace]]] = {
    "torch.distributed.run": (TORCHRUN, _parse_arguments),
    "torch.distributed.launch": (TORCHRUN, _parse_arguments),
    "accelerate.commands.launch": (ACCELERATE, _parse_accelerate),
    "deepspeed.launcher.runner": ("deepspeed", _parse_arguments),
}


def _prefer_module(program: Sequence[str]) -> Sequence[str]:
    """Name a file in an imported package by its module, so the command is the same on every machine."""
    path = Path(program[0])
    if path.suffix != ".py" or not path.is_absolute():
        return program
    for package in path.parents:
        if str(package) in getattr(sys.modules.get(package.name), "__path__", ()):
            module = ".".join(path.relative_to(package.parent).with_suffix("").parts)
            return ["-m", module, *program[1:]]
    return program


def _choose_resume_options(framework: str, program: Sequence[str]) -> tuple[str, str]:
    """Return ``--resume-args`` and ``--resume-from`` for the framework's usual arguments."""
    if framework == "lightning":
        return "--ckpt_path {checkpoint}", "**/*.ckpt"
    words = [part for word in program for part in word.split("=", 1)]
    directories = [value for name, value in pairwise(words) if name.lstrip("-") == "output_dir"]
    pattern = os.path.join(*directories[-1:], "**", "checkpoint-*", "trainer_state.json")
    # After a configuration file, LLaMA-Factory takes only KEY=VALUE.
    has_file = len(program) > 2 and program[2].endswith((".yaml", ".yml", ".json"))
    if has_file and program[1] == "llamafactory.launcher":
        return "resume_from_checkpoint={directory}", pattern
    return "--resume_from_checkpoint {directory}", pattern
