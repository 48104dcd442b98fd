"""Make Lightning and Hugging Face trainers fit to run as trials.

Their checkpoints, loggers and early stopping belong to the real run, so they are removed.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

from shoal.launcher.goal import name_metric
from shoal.launcher.worker_main import after_import

validate: Callable[[], Mapping[str, float]] | None = None
"""Validates the model of the trainer that runs in this process, if it can."""


def adapt_trainers() -> None:
    """Adapt each framework's trainer once the script imports it."""
    for package in ("lightning.pytorch", "pytorch_lightning"):
        after_import(
            f"{package}.trainer.trainer", functools.partial(_wrap, "fit", _adapt_lightning)
        )
    after_import("transformers.trainer", functools.partial(_wrap, "train", _adapt_transformers))


def _wrap(name: str, adapt: Callable[[Any], None], module: Any) -> None:
    method = getattr(module.Trainer, name)

    @functools.wraps(method)
    def adapted(trainer: Any, *arguments: Any, **options: Any) -> Any:
        adapt(trainer)
        return method(trainer, *arguments, **options)

    setattr(module.Trainer, name, adapted)


def _derives_from(value: object, *names: str) -> bool:
    return any(kind.__name__ in names for kind in type(value).__mro__)


def _name_metrics(values: Mapping[str, Any]) -> dict[str, float]:
    numbers = {k: v for k, v in values.items() if getattr(v, "shape", ()) in ((), (1,))}
    return {name_metric(key): float(value) for key, value in numbers.items()}


def _adapt_lightning(trainer: Any) -> None:
    global validate
    unwanted = ("Checkpoint", "EarlyStopping", "LearningRateMonitor", "DeviceStatsMonitor")
    trainer.callbacks = [c for c in trainer.callbacks if not _derives_from(c, *unwanted)]
    trainer.loggers = []

    def run_validation() -> dict[str, float]:
        if trainer.enable_validation:
            trainer.validating = True
            trainer.fit_loop.epoch_loop.val_loop.run()
            trainer.training = True
        return _name_metrics(trainer.callback_metrics)

    validate = run_validation


def _adapt_transformers(trainer: Any) -> None:
    global validate
    trainer.args.save_strategy = type(trainer.args.save_strategy)("no")
    trainer.args.load_best_model_at_end = False
    for callback in list(trainer.callback_handler.callbacks):
        is_tracker = type(callback).__module__.startswith("transformers.integrations")
        if is_tracker or _derives_from(callback, "EarlyStoppingCallback"):
            trainer.remove_callback(callback)

    def run_validation() -> dict[str, float]:
        scores = trainer.evaluate()
        trainer.model.train()
        return _name_metrics(scores)

    validate = None if trainer.eval_dataset is None else run_validation
