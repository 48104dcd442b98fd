"""``--adapt``: apply an adapter to the trainers of a script that does not ask for one.

This module imports no framework. It waits for the script's own imports, so a fork server still runs them.
"""

from __future__ import annotations

import importlib
from types import ModuleType

from shoal._support.import_watch import after_import
from shoal._support.worker_env import worker_env
from shoal.frameworks.packages import LIGHTNING_PACKAGES

_framework: str | None = None


def watch_imports() -> None:
    """Under ``--adapt``, have the adapter watch for trainers once the script imports their framework."""
    global _framework
    if _framework is not None:
        return
    _framework = worker_env.adapted_framework
    if _framework == "transformers":
        # By name, because the launcher imports this module, and the adapters import torch.
        patches = importlib.import_module(f"{__name__}.transformers")
        after_import("accelerate.state", patches.watch_accelerate)
        after_import("transformers.training_args", patches.watch_arguments)
        after_import("transformers.trainer", patches.watch_trainers)
    elif _framework == "lightning":
        for package in LIGHTNING_PACKAGES:
            after_import(package, _watch_lightning)


def _watch_lightning(package: ModuleType) -> None:
    importlib.import_module(f"{__name__}.lightning").watch_trainers(package)
