"""``--adapt lightning``: Lightning's ``Trainer`` runs its own loop, and all ranks restart at a change.

This module imports no framework. It waits for the script's own import, so a fork server still runs that.
Lightning has two import names, whose classes are unrelated. So the other modules are told the script's.
"""

from __future__ import annotations

import functools
import importlib
from typing import Any

from shoal._support.import_watch import after_import
from shoal._support.patches import Patch
from shoal._support.worker_env import worker_env
from shoal.integrations.shared.packages import LIGHTNING_PACKAGES
from shoal.trainers.lightning import devices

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
        after_import(name, _wrap_trainer)


def _wrap_trainer(package: Any) -> None:
    create, fit = package.Trainer.__init__, package.Trainer.fit

    @functools.wraps(create)  # LightningCLI reads the signature and the docstring.
    def create_on_workers(trainer: Any, *args: Any, **options: Any) -> None:
        # A script that has called shoal itself makes the run elastic.
        if not worker_env.restarts_trainer:
            return create(trainer, *args, **options)
        create(trainer, *args, **devices.choose_options(options))
        devices.note_creation(trainer, options)

    @functools.wraps(fit)
    def fit_with_restarts(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if not worker_env.restarts_trainer:
            return fit(trainer, *args, **kwargs)
        # By name, because the launcher imports this module, and that one imports torch.
        training = importlib.import_module(f"{__name__}.training")
        with devices.training_on_workers(trainer), training.restarting(trainer, package):
            return fit(trainer, *args, **kwargs)

    _TRAINER.set(package.Trainer, "__init__", create_on_workers)
    _TRAINER.set(package.Trainer, "fit", fit_with_restarts)
