"""Trials of a Hugging Face or Lightning trainer, which runs its own loop in one process.

This module imports no framework. It waits for the script's own import, so a fork server still runs that.
"""

from __future__ import annotations

import functools
import importlib
import os
from collections.abc import Mapping
from multiprocessing.connection import Connection
from typing import Any

from shoal._support.import_watch import after_import
from shoal.frameworks.packages import LIGHTNING_PACKAGES
from shoal.study.scripts.process import TrialRequest
from shoal.study.scripts.trainers.flags import watch_parsers

# For each of a framework's modules, the function that patches it.
_INSTALLERS = {
    "transformers": {
        "transformers.training_args": "transformers_setup.watch_arguments",
        "transformers.trainer": "transformers.install",
    },
    "lightning": dict.fromkeys(LIGHTNING_PACKAGES, "lightning.install"),
}
# An unedited script may expect torchrun's variables. With port 0, trials never compete for one.
_ONE_RANK = {
    "RANK": "0",
    "WORLD_SIZE": "1",
    "LOCAL_WORLD_SIZE": "1",
    "MASTER_ADDR": "127.0.0.1",
    "MASTER_PORT": "0",
}


def watch_trainers(request: TrialRequest, channel: Connection) -> None:
    """Make a trial of the first training under ``--adapt``, or once the script imports an integration."""
    if request.command.adapt:
        os.environ.update(_ONE_RANK)
    environment: Mapping[str, str] = dict(os.environ)

    def install(installer: str, module: Any) -> None:
        # By name, because these import torch.
        trial = importlib.import_module(f"{__name__}.trial").open_trial(
            request, channel, environment
        )
        file, _, function = installer.partition(".")
        getattr(importlib.import_module(f"{__name__}.{file}"), function)(module, trial)

    def watch(framework: str, _integration: object = None) -> None:
        if framework == "transformers":
            watch_parsers()
        for name, installer in _INSTALLERS[framework].items():
            after_import(name, functools.partial(install, installer))

    for framework in _INSTALLERS:
        if framework == request.command.adapt:
            watch(framework)
        else:
            after_import(f"shoal.integrations.{framework}", functools.partial(watch, framework))
