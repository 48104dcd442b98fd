"""``--adapt lightning``: Lightning's ``Trainer`` runs its own loop, and all ranks restart at a change.

This module imports no framework. It waits for the script's own import, so a fork server still runs that.
Lightning has two import names, whose classes are unrelated. So the other modules are told the script's.
"""

from __future__ import annotations

import functools
import importlib
from contextlib import ExitStack
from typing import Any

from shoal._support.import_watch import after_import
from shoal._support.patches import Patch
from shoal._support.worker_env import worker_env
from shoal.frameworks.packages import LIGHTNING_PACKAGES
from shoal.trainers.lightning import devices
from shoal.trainers.script_options import get_script_options, set_script_options

_TRAINER = Patch(
    "`__init__` and `fit` of Lightning's `Trainer`",
    active="Under `--adapt lightning`",
    purpose="The workers decide its devices. It resumes from the run's checkpoint, and writes one when "
    "the ranks change.",
)


@functools.cache
def install() -> None:
    """Wrap ``Trainer`` once the script has imported it."""
    for name in LIGHTNING_PACKAGES:
        after_import(name, functools.partial(_wrap_trainer, restarts=True))


def install_devices() -> None:
    """Only let the workers decide the devices, so that torchrun can run the same script."""
    for name in LIGHTNING_PACKAGES:
        after_import(name, functools.partial(_wrap_trainer, restarts=False))


def _wrap_trainer(package: Any, *, restarts: bool) -> None:
    create, fit = package.Trainer.__init__, package.Trainer.fit

    @functools.wraps(create)  # LightningCLI reads the signature and the docstring.
    def create_on_workers(trainer: Any, *args: Any, **options: Any) -> None:
        set_script_options(trainer, get_script_options(options.get("strategy")))
        if restarts and worker_env.replica_size > 1:
            sharding = importlib.import_module(f"{__name__}.sharding")
            options["strategy"] = sharding.choose_strategy(package, options.get("strategy", "auto"))
        create(trainer, *args, **devices.choose_options(options))
        devices.note_creation(trainer, options)

    @functools.wraps(fit)
    def fit_on_workers(trainer: Any, model: Any, *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as stack:
            if not restarts:
                stack.enter_context(devices.training_on_workers(trainer, model, may_grow=False))
            else:
                # By name, because the launcher imports this module, and that one imports torch.
                training = importlib.import_module(f"{__name__}.training")
                stack.enter_context(training.restarting(trainer, model, package))
            return fit(trainer, model, *args, **kwargs)

    _TRAINER.set(package.Trainer, "__init__", create_on_workers)
    _TRAINER.set(package.Trainer, "fit", fit_on_workers)
