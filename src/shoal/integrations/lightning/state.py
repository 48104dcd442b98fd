"""A Lightning ``Trainer``'s state in a fleet, and the place in the data of its own checkpoints."""

from __future__ import annotations

import math
import warnings
from pathlib import Path
from typing import Any

from shoal.integrations.base import TrainerRun, refuse
from shoal.integrations.lightning.package import PossibleUserWarning, callbacks, loggers


class TrainerState:
    """The part of a Trainer that joiners, idle workers and checkpoints receive.

    Attributes:
        files: the files in the checkpoint directories, as the primary knows them.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        kinds = (loggers.CSVLogger, loggers.TensorBoardLogger)
        self._loggers = [logger for logger in trainer.loggers if isinstance(logger, kinds)]
        self.files = {
            str(path)
            for callback in trainer.callbacks
            if isinstance(callback, callbacks.ModelCheckpoint) and callback.dirpath
            for path in Path(callback.dirpath).glob(f"*{callback.FILE_EXTENSION}")
        }

    def state_dict(self) -> dict[str, Any]:
        trainer, states = self._trainer, {}
        for callback in trainer.callbacks:
            state = states[callback.state_key] = {"own": callback.state_dict()}
            if isinstance(callback, callbacks.ModelCheckpoint):
                state["saved_step"] = callback._last_global_step_saved
            elif isinstance(callback, callbacks.WeightAveraging) and callback._average_model:
                state["average"] = callback._average_model.state_dict()
        return {
            "loop": trainer.fit_loop.state_dict(),
            "callbacks": states,
            "datamodule": {} if trainer.datamodule is None else trainer.datamodule.state_dict(),
            "metrics": trainer._logger_connector._callback_metrics,
            "versions": [logger.version for logger in self._loggers],
            "files": sorted(self.files),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        trainer = self._trainer
        trainer.fit_loop.load_state_dict(state_dict["loop"])
        _cancel_restart(trainer.fit_loop)
        for callback in trainer.callbacks:
            state = state_dict["callbacks"].get(callback.state_key, {})
            if "saved_step" in state:
                callback.dirpath = state["own"]["dirpath"]
                callback._last_global_step_saved = state["saved_step"]
            if "average" in state:
                callback._average_model.load_state_dict(state["average"])
            if state.get("own"):
                callback.load_state_dict(state["own"])
        if state_dict["datamodule"]:
            trainer.datamodule.load_state_dict(state_dict["datamodule"])
        trainer._logger_connector._callback_metrics.update(state_dict["metrics"])
        for logger, version in zip(self._loggers, state_dict["versions"], strict=False):
            if logger._experiment is None:
                logger._version = version
        self.files = set(state_dict.get("files", self.files))


def _cancel_restart(loop: Any) -> None:
    """Turn off Lightning's own fast-forwarding."""
    for part in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
        part.on_iteration_done()


def start_from_counters(run: TrainerRun, trainer: Any, checkpoint: dict[str, Any]) -> None:
    """Start the run where ``ckpt_path`` or an earlier ``fit()`` has left the Trainer's counters."""
    loop, step = trainer.fit_loop, trainer.global_step
    if run.updates is not None and not trainer.lightning_module.automatic_optimization:
        step = loop.epoch_loop.batch_progress.total.processed  # global_step counts every optimizer.
    epochs, progress = loop.epoch_progress.current, loop.epoch_loop.batch_progress
    run.extra_steps = trainer.global_step - step
    _cancel_restart(loop)
    if not (step or epochs.processed):
        return
    # A checkpoint from on_train_batch_end() has trained its batch, but not yet counted it as complete.
    for tracker in (progress.total, progress.current):
        tracker.ready = tracker.started = tracker.completed = tracker.processed
    loop.epoch_loop._batches_that_stepped = step
    # Lightning counts an epoch that max_steps has cut short, but a stateful loader continues in it.
    saved = checkpoint.get("loops", {}).get("fit_loop", {}).get("state_dict", {})
    is_stateful = bool(saved.get("combined_loader"))
    is_inside = epochs.started > epochs.processed or (is_stateful and not progress.is_last_batch)
    own_batches = progress.current.processed if is_inside else 0
    if "shoal" not in checkpoint and not progress.is_last_batch:
        # A checkpoint from inside an accumulation has no gradients, so that step starts again.
        repeated = own_batches % run.accumulation
        own_batches -= repeated
        vars(progress.total).update({k: n - repeated for k, n in vars(progress.total).items()})
    steps = math.ceil(own_batches / run.accumulation)
    if "shoal" in checkpoint:
        run.planned_workers = checkpoint["shoal"]["workers"]
        batches = checkpoint["shoal"]["batches"]
    else:
        if checkpoint and epochs.processed and trainer.max_steps == -1:
            run.infer_planned_workers((step - steps) / epochs.processed)
        batches = steps * run.reference_batches
    if own_batches and progress.is_last_batch and run.epoch_batches < math.inf:
        batches = int(run.epoch_batches)
    loaders = loop.last_fetcher.combined_loader.flattened
    can_continue = [hasattr(loader, "load_state_dict") for loader in loaders]
    if own_batches and not progress.is_last_batch:
        name = "a resume inside an epoch with several loaders of which only some have a state"
        is_mixed = any(can_continue) and not all(can_continue)
        refuse({name: (is_mixed, "Pass a checkpoint from an epoch's end.")})
    if own_batches and not (progress.is_last_batch or all(can_continue)):
        warnings.warn(
            "You're resuming from a checkpoint that ended before the epoch ended. shoal skips the "
            f"{batches} batches that were trained, where Lightning would start the loader again.",
            PossibleUserWarning,
            stacklevel=1,
        )
    validated = loop.epoch_loop.val_loop.batch_progress
    is_validating = validated.current.ready > validated.current.processed
    validated.reset_on_restart()
    run.start_at(
        step, epochs.processed, batches if own_batches else 0, is_validation_pending=is_validating
    )
