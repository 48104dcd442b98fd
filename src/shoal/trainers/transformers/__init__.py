"""``--adapt transformers``: Hugging Face's ``Trainer`` runs its own loop, and all ranks restart at a change.

This module imports no framework. It waits for the script's own import, so a fork server still runs that.
"""

from __future__ import annotations

import functools
import importlib
from typing import Any

from shoal._support.import_watch import after_import
from shoal._support.patches import Patch
from shoal.trainers.transformers.sharding import watch_arguments

_TRAIN = Patch(
    "`transformers.Trainer.train`",
    active="Under `--adapt transformers`",
    purpose="Resumes from the run's checkpoint, and writes one when the ranks change.",
)


@functools.cache
def install() -> None:
    """Wrap ``Trainer.train`` once the script has imported it."""
    after_import("transformers.trainer", _wrap_train)
    watch_arguments()


def _wrap_train(module: Any) -> None:
    train = module.Trainer.train

    @functools.wraps(train)
    def train_with_restarts(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        # By name, because the launcher imports this module, and that one imports torch.
        training = importlib.import_module(f"{__name__}.training")
        return training.run_training(train, trainer, *args, **kwargs)

    _TRAIN.set(module.Trainer, "train", train_with_restarts)
