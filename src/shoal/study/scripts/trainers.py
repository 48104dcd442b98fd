"""Prepare a framework's trainer for a trial, which validates on request and publishes nothing."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

# W&B is turned off by its environment variable, and the others write files that are restored.
_LOCAL_LOGGERS = {"CSVLogger", "TensorBoardLogger", "WandbLogger"}


def prepare_trainer(trainer: Any, *, stops_early: bool) -> Callable[[], None] | None:
    """Turn off checkpoints, trackers and, if asked, early stopping. Return a function that validates.

    The adapter passes a validation's results to ``fleet.log``.
    """
    prepare = _prepare_lightning if hasattr(trainer, "fit_loop") else _prepare_hugging_face
    return prepare(trainer, stops_early)


def _prepare_lightning(trainer: Any, stops_early: bool) -> Callable[[], None] | None:
    from shoal.integrations.lightning.package import Trainer

    unwanted = trainer.checkpoint_callbacks + (
        [] if stops_early else trainer.early_stopping_callbacks
    )
    trainer.callbacks = [c for c in trainer.callbacks if c not in unwanted]
    if trainer.progress_bar_callback is not None:
        trainer.progress_bar_callback.disable()
    package = Trainer.__module__.partition(".trainer")[0]
    dummy = sys.modules[f"{package}.loggers.logger"].DummyLogger
    trainer.loggers = [
        logger if type(logger).__name__ in _LOCAL_LOGGERS else dummy() for logger in trainer.loggers
    ]

    def validate() -> None:
        trainer.validating = True
        trainer.fit_loop.epoch_loop.val_loop.run()
        trainer.training = True

    return validate if trainer.enable_validation else None


def _prepare_hugging_face(trainer: Any, stops_early: bool) -> Callable[[], None] | None:
    arguments = trainer.args
    arguments.save_strategy = type(arguments.save_strategy)("no")
    unwanted = ["ProgressCallback", *([] if stops_early else ["EarlyStoppingCallback"])]
    for callback in list(trainer.callback_handler.callbacks):
        is_tracker = type(callback).__module__.startswith("transformers.integrations")
        if is_tracker or type(callback).__name__ in unwanted:
            trainer.remove_callback(callback)

    def validate() -> None:
        trainer._evaluate(None, trainer._ignored_keys, skip_scheduler=True)

    return None if trainer.eval_dataset is None else validate
