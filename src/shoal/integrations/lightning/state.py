"""A Lightning ``Trainer``'s state in a fleet, and the place in the data of its own checkpoints."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from lightning_utilities.core.rank_zero import rank_zero_only

from shoal._support.masking import list_secrets
from shoal.fleet.evaluation.metrics import MetricMerger
from shoal.fleet.state.packing import pack, unpack
from shoal.fleet.state.parts import Stateful
from shoal.frameworks.attributes import patching
from shoal.integrations.lightning.files import TrainerFiles
from shoal.integrations.lightning.metrics import find_metrics
from shoal.integrations.lightning.package import (
    PACKAGE,
    callbacks,
    is_overridden,
)
from shoal.integrations.lightning.refusals import refuse
from shoal.integrations.shared.rank_entries import SaveHooks
from shoal.integrations.shared.run import TrainerRun
from shoal.integrations.shared.sample_order import SampleOrder

_log = logging.getLogger(__name__)

# A counter of the script's may be equal to these by chance.
_PROGRESS_ENTRIES = ("epoch", "global_step")


class TrainerState:
    """Lightning's checkpoint, and what else has to be equal on all workers, such as the names of files.

    Attributes:
        files: the directories and names of the checkpoints and logs.
        loadings: how the run made its loaders. A joiner repeats that.
        is_joining: whether ``on_fit_start`` is still to come.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.files = TrainerFiles(trainer)
        self.loadings: tuple[Any, Any] = trainer.fit_loop.loading, None
        self.is_joining = True

    def state_dict(self) -> dict[str, Any]:
        trainer, validation = self._trainer, self._trainer.fit_loop.epoch_loop.val_loop
        metrics = find_metrics(trainer.lightning_module)
        if not self.is_joining:
            self.loadings = trainer.fit_loop.loading, validation.load_epoch
        return {
            "loop": trainer.fit_loop.state_dict(),
            "metrics": trainer._logger_connector._callback_metrics,
            "logged": trainer._logger_connector._logged_metrics,
            "summaries": {n: MetricMerger(metrics[n]).state() for n in validation.summary_names},
            "logs_batches": validation.logs_batches,
            "seen_batches": dict(validation._seen_batches_per_dataloader),
            "loadings": self.loadings,
            # A request that has ended the run must not end its resume too.
            "waits_to_stop": trainer.should_stop and not trainer.fit_loop.epoch_loop.is_stopping,
            **self.files.state_dict(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        trainer = self._trainer
        trainer.fit_loop.load_state_dict(state_dict["loop"])
        _cancel_restart(trainer.fit_loop)
        trainer._logger_connector._callback_metrics.update(state_dict["metrics"])
        trainer._logger_connector._logged_metrics.update(state_dict.get("logged", {}))
        for name, state in state_dict.get("summaries", {}).items():
            MetricMerger(trainer.lightning_module.get_submodule(name)).load([state])
            trainer.fit_loop.epoch_loop.val_loop.summary_names.add(name)
        validation = trainer.fit_loop.epoch_loop.val_loop
        validation.logs_batches |= state_dict.get("logs_batches", False)
        validation._seen_batches_per_dataloader.update(state_dict.get("seen_batches", {}))
        trainer.should_stop |= state_dict.get("waits_to_stop", False)
        self.loadings = state_dict.get("loadings", self.loadings)
        self.files.load_state_dict(state_dict)

    @contextmanager
    def as_primary(self) -> Iterator[None]:
        with patching(self._trainer.strategy, _rank=0), patching(rank_zero_only, rank=0):
            yield

    def _list_fleet_entries(self) -> dict[str, Any]:
        """Return the entries of a checkpoint that the fleet carries itself."""
        trainer = self._trainer
        stages = ("fit_loop", "validate_loop", "test_loop", "predict_loop")
        return {
            "optimizer_states": [optimizer.state_dict() for optimizer in trainer.optimizers],
            "lr_schedulers": [one.scheduler.state_dict() for one in trainer.lr_scheduler_configs],
            "loops": {stage: getattr(trainer, stage).state_dict() for stage in stages},
        }

    def _list_hyperparameters(self) -> dict[str, dict[str, Any]]:
        owners = (self._trainer.lightning_module, self._trainer.datamodule)
        return {o.CHECKPOINT_HYPER_PARAMS_KEY: dict(o.hparams) for o in owners if o and o.hparams}

    def save_checkpoint(self) -> Any:
        trainer, weights = self._trainer, self._trainer.lightning_module.state_dict
        # Without its scaler, the precision plugin leaves out the loss scale, which the fleet carries.
        with patching(trainer.strategy, lightning_module_state_dict=weights, _saved_scaler=None):
            checkpoint = trainer._checkpoint_connector.dump_checkpoint(False)
        for key in ("optimizer_states", "lr_schedulers", "loops"):
            checkpoint.pop(key, None)
        for key in self._list_hyperparameters():  # Others may be whole modules or data sets.
            items = checkpoint.get(key, {}).items()
            plain = {k: v for k, v in items if type(v) in (bool, int, float, str)}
            # A worker that loads this keeps its own value of what is left out.
            checkpoint[key] = {k: v for k, v in plain.items() if not list_secrets({k: v})}
        return pack(checkpoint, weights())

    def load_checkpoint(self, saved: Any) -> None:
        trainer, connector = self._trainer, self._trainer._checkpoint_connector
        checkpoint = unpack(saved, trainer.lightning_module.state_dict())
        if "released" in checkpoint:
            return self._load_released(checkpoint["released"])
        checkpoint |= self._list_fleet_entries()
        for key, values in self._list_hyperparameters().items():
            checkpoint[key] = values | checkpoint.get(key, {})
        with (
            ExitStack() as stack,
            patching(connector, _loaded_checkpoint=checkpoint),
            patching(trainer.strategy, load_model_state_dict=lambda *_, **__: None),
        ):
            # A callback may load into something that its on_fit_start creates. Every hook runs again
            # after on_train_start, where an error counts.
            if self.is_joining:
                for callback in trainer.callbacks:
                    hooks = ("on_load_checkpoint", "load_state_dict")
                    lenient = {name: _ignoring_missing(getattr(callback, name)) for name in hooks}
                    stack.enter_context(patching(callback, **lenient))
            connector.restore_model()
            connector.restore_datamodule()
            connector.restore_callbacks()
        trainer.precision_plugin.on_load_checkpoint(checkpoint)
        if state := checkpoint.get(type(trainer.precision_plugin).__qualname__):
            with patching(trainer.strategy, _saved_scaler=None):
                trainer.precision_plugin.load_state_dict(state)

    def _load_released(self, state_dict: dict[str, Any]) -> None:
        """Load a state of shoal 0.3 or earlier, for which no ``on_save_checkpoint`` has run."""
        trainer, module = self._trainer, self._trainer.lightning_module
        for callback in trainer.callbacks:
            state = state_dict["callbacks"].get(callback.state_key, {})
            if average := state.get("average"):  # It is a WeightAveraging.
                entries = {"state_dict": {}, "averaging_state": average}
                entries["current_model_state"] = module.state_dict()
                callbacks.WeightAveraging.on_load_checkpoint(callback, trainer, module, entries)
            if state.get("own"):
                callback.load_state_dict(state["own"])
        if state_dict["datamodule"]:
            trainer.datamodule.load_state_dict(state_dict["datamodule"])

    def list_stateful(self) -> dict[str, Stateful]:
        trainer = self._trainer
        # The primary's state of a plain ModelCheckpoint is shared already.
        plain = (callbacks.Callback.state_dict, callbacks.ModelCheckpoint.state_dict)
        stateful = {c.state_key: c for c in trainer.callbacks if type(c).state_dict not in plain}
        if (data := trainer.datamodule) and is_overridden("state_dict", data):
            stateful[type(data).__qualname__] = data
        return stateful

    def classify_hooks(self) -> SaveHooks:
        trainer, hook = self._trainer, "on_save_checkpoint"
        has_hooks = is_overridden(hook, trainer.lightning_module) or any(
            is_overridden(hook, callback, callbacks.Callback)
            and not getattr(callback, hook).__module__.startswith(f"{PACKAGE}.")
            for callback in trainer.callbacks
        )
        return SaveHooks.COMPARABLE if has_hooks else SaveHooks.NONE

    def select_hook_results(self, saved: Any) -> Any:
        data = type(self._trainer.datamodule).__qualname__
        others = {"callbacks", data, *self._list_hyperparameters()}
        return {key: value for key, value in saved.items() if key not in others}

    def carried_objects(self) -> list[object]:
        trainer, module = self._trainer, self._trainer.lightning_module
        # The first read of `hparams` adds an attribute, which would later look like a change by training.
        self._list_hyperparameters()
        carried = [
            callback
            for callback in trainer.callbacks
            if is_overridden("state_dict", callback, callbacks.Callback)
            or _has_framework_save_hook(callback)
        ]
        if trainer.datamodule and is_overridden("state_dict", trainer.datamodule):
            carried.append(trainer.datamodule)
        return [*carried, *find_metrics(module).values()]

    def read_hook_results(self, save: Callable[[], Any]) -> Any:
        if self.classify_hooks() is SaveHooks.NONE:
            return None
        checkpoint = unpack(save(), self._trainer.lightning_module.state_dict())
        results = self.select_hook_results(checkpoint)
        return {key: value for key, value in results.items() if key not in _PROGRESS_ENTRIES}


def _has_framework_save_hook(callback: Any) -> bool:
    """Whether a callback inherits ``on_save_checkpoint`` from one of Lightning's, such as WeightAveraging."""
    bases = (base for base in type(callback).__mro__ if base is not callbacks.Callback)
    own = (base for base in bases if base.__module__.startswith(f"{PACKAGE}."))
    return any("on_save_checkpoint" in vars(base) for base in own)


def _ignoring_missing(hook: Callable[..., None]) -> Callable[..., None]:
    def call(*args: Any) -> None:
        with suppress(AttributeError):
            hook(*args)

    return call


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
    # A held batch counts as DDP does, whichever run has written the checkpoint.
    written = {} if run.mode.is_held else checkpoint.get("shoal", {})
    if not written and not progress.is_last_batch:
        # A checkpoint from inside an accumulation has no gradients, so that step starts again.
        repeated = own_batches % run.mode.accumulation
        own_batches -= repeated
        vars(progress.total).update({k: n - repeated for k, n in vars(progress.total).items()})
    steps = math.ceil(own_batches / run.mode.accumulation)
    if written:
        run.counter.planned_workers = written["workers"]
        batches = written["batches"]
        # Up to 0.6, shoal shuffled the samples itself.
        run.use_order(None if written.get("seed") is None else SampleOrder(written["seed"]))
    else:
        if checkpoint and epochs.processed and trainer.max_steps == -1 and not run.mode.is_held:
            run.counter.infer_planned_workers((step - steps) / epochs.processed)
        batches = steps * run.counter.reference_batches
    if own_batches and progress.is_last_batch and run.counter.epoch_batches < math.inf:
        batches = int(run.counter.epoch_batches)
    loaders = loop.last_fetcher.combined_loader.flattened
    can_continue = [hasattr(loader, "load_state_dict") for loader in loaders]
    if own_batches and not progress.is_last_batch:
        name = "a resume inside an epoch with several loaders of which only some have a state"
        is_mixed = any(can_continue) and not all(can_continue)
        refuse({name: (is_mixed, "Pass a checkpoint from an epoch's end.")})
    if own_batches and not (progress.is_last_batch or all(can_continue)):
        _log.warning(
            "You're resuming from a checkpoint that ended before the epoch ended. shoal skips the "
            f"{batches} batches that were trained, where Lightning would start the loader again.",
        )
    validated = loop.epoch_loop.val_loop.batch_progress
    is_validating = validated.current.ready > validated.current.processed
    validated.reset_on_restart()
    run.start_at(
        step, epochs.processed, batches if own_batches else 0, is_validation_pending=is_validating
    )
