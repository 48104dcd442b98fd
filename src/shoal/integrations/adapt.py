"""``--adapt``: apply an adapter to the trainers of a script that does not ask for one.

This module imports no framework. It waits for the script's own imports, so a fork server still runs them.
"""

from __future__ import annotations

import importlib
import json
import os
import shlex
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from types import ModuleType

from shoal._support.import_watch import after_import
from shoal.integrations import transformers_adapt

# The run's ``RunOverrides.adapt``. A fork server gets no overrides, since they may differ between its forks.
ADAPT_VARIABLE = "SHOAL_ADAPT"
COMMAND_VARIABLE = "SHOAL_USER_COMMAND"
LIGHTNING_PACKAGES = ("lightning.pytorch", "pytorch_lightning")

_framework: str | None = None


@dataclass(frozen=True)
class RunCommand:
    """The user's ``shoal run`` command, from which an error builds the one that it suggests.

    Attributes:
        options: shoal's options that restart mode also takes.
        program: The script or ``-m MODULE``, and its arguments.
    """

    options: Sequence[str]
    program: Sequence[str]

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_environment(cls) -> RunCommand:
        """Return the command that the launcher gave this worker."""
        if text := os.environ.get(COMMAND_VARIABLE):
            return cls(**json.loads(text))
        return cls((), sys.argv)

    def format(self, *added_options: str) -> str:
        return shlex.join(["shoal", "run", *self.options, *added_options, *self.program])

    def format_for_restarts(self, resume_args: str, resume_from: str) -> str:
        return self.format("--resume-args", resume_args, "--resume-from", resume_from)


def is_adapting() -> bool:
    """Return whether this process runs under ``--adapt``."""
    return ADAPT_VARIABLE in os.environ


def format_restart_advice(resume_args: str, resume_from: str) -> str:
    """Return a sentence, and on its own line the user's command in restart mode. Put it last in a message.

    Args:
        resume_args, resume_from: The values of ``--resume-args`` and ``--resume-from``, unquoted.
    """
    command = RunCommand.from_environment().format_for_restarts(resume_args, resume_from)
    return (
        f"Use restart mode, which restarts all workers from the script's checkpoint:\n  {command}"
    )


def watch_imports() -> None:
    """Under ``--adapt``, have the adapter watch for trainers once the script imports their framework."""
    global _framework
    if _framework is not None:
        return
    _framework = os.environ.get(ADAPT_VARIABLE)
    if _framework == "transformers":
        after_import("accelerate.state", transformers_adapt.watch_accelerate)
        after_import("transformers.training_args", transformers_adapt.watch_arguments)
        after_import("transformers.trainer", transformers_adapt.watch_trainers)
    elif _framework == "lightning":
        for package in LIGHTNING_PACKAGES:
            after_import(package, _watch_lightning)


def _watch_lightning(package: ModuleType) -> None:
    importlib.import_module("shoal.integrations.lightning_adapt").watch_trainers(package)
