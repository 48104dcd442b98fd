"""Elastic training for Lightning: ``Trainer(strategy=ShoalStrategy())``.

Lightning still runs every batch, hook and validation. Its two training loops are subclassed, because
the fleet decides which batches a worker gets and when an epoch ends.
"""

# ruff: noqa: E402
from __future__ import annotations

from shoal.integrations.base import TrainerRun, is_first_worker, is_launched, refuse, require_extra

require_extra("lightning", "lightning")

import csv
import inspect
import math
import os
import warnings
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import torch
from filelock import FileLock
from lightning.pytorch import Trainer, callbacks
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from lightning.pytorch.loops.fit_loop import _FitLoop
from lightning.pytorch.loops.training_epoch_loop import _TrainingEpochLoop
from lightning.pytorch.strategies import SingleDeviceStrategy
from lightning.pytorch.utilities.model_helpers import is_overridden
from lightning_utilities.core.rank_zero import rank_zero_only
from torch import Tensor

from shoal.errors import UsageError
from shoal.fleet.fleet import Fleet
from shoal.fleet.training_step import TrainingStep

__all__ = ["ShoalStrategy"]

_UNSUPPORTED_CALLBACKS = {
    callbacks.BatchSizeFinder: "Tune with another Trainer first.",
    callbacks.LearningRateFinder: "Tune with another Trainer first.",
    callbacks.GradientAccumulationScheduler: "Set accumulate_grad_batches.",
    callbacks.ModelPruning: "Prune after training.",
    callbacks.StochasticWeightAveraging: "Use WeightAveraging.",
}


class ShoalStrategy(SingleDeviceStrategy):
    """Train on the workers of ``shoal run``, or alone. Each worker uses one device.

    The loader's batch size is per worker, as in DDP. Every worker validates on the whole validation
    set. Whichever worker is primary writes the logs and checkpoints.

    Args:
        options: passed to :func:`shoal.init`, such as ``batch_policy``, ``scaling`` or ``sync``.

    Attributes:
        fleet: this worker's fleet, from ``on_fit_start`` on.
    """

    strategy_name = "shoal"

    def __init__(self, **options: Any) -> None:
        super().__init__()
        self.fleet: Fleet | None = None
        self.parallel_devices: list[torch.device] = []  # Lightning fills it in.
        self._options = options
        self._set_rank(0 if is_first_worker() else 1)

    @property
    def root_device(self) -> torch.device:
        devices = self.parallel_devices or [torch.device("cpu")]
        if devices[0].type != "cuda" or not is_launched():
            return devices[0]
        index = int(os.environ["LOCAL_RANK"])
        return devices[index] if index < len(devices) else torch.device("cuda", index)

    @property
    def is_global_zero(self) -> bool:
        return self.global_rank == 0

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        # Outside training every worker has the whole data set, so the local tensor is complete.
        module = self.lightning_module
        if module is not None and module.trainer.training and self.fleet and self.fleet.workers > 1:
            raise UsageError(
                "ShoalStrategy does not support all_gather() during training, because workers can have "
                "different numbers of batches. Use trainer.strategy.fleet.gather() in on_train_epoch_end."
            )
        return tensor

    def _set_rank(self, rank: int) -> None:
        self.global_rank = vars(rank_zero_only)["rank"] = rank

    def setup_environment(self) -> None:
        super().setup_environment()
        assert self.lightning_module is not None
        trainer: Any = self.lightning_module.trainer
        if trainer.state.fn != "fit":
            return
        _check_options(trainer)
        # The existing loops hold the Trainer's settings and data sources.
        trainer.fit_loop.__class__ = _ElasticFitLoop
        trainer.fit_loop.epoch_loop.__class__ = _ElasticEpochLoop
        self._loop: _ElasticEpochLoop = trainer.fit_loop.epoch_loop
        bar = trainer.progress_bar_callback
        self._progress_bar = bar if getattr(bar, "is_enabled", False) else None
        if is_launched():
            # Any worker may be the first on its machine, so they all prepare the data, in turn.
            lock = FileLock(Path(os.environ["SHOAL_RUN_DIR"]) / "prepare_data.lock")
            trainer._data_connector.prepare_data = lock(trainer._data_connector.prepare_data)

    def setup(self, trainer: Trainer) -> None:
        if trainer.state.fn != "fit":
            return super().setup(trainer)
        trainer.fit_loop.setup_data()
        limit = trainer.limit_train_batches
        run = self._loop.trainer_run = TrainerRun(
            trainer.train_dataloader,
            trainer.accumulate_grad_batches,
            self._options,
            limit_batches=limit if isinstance(limit, int) else None,
        )
        # configure_optimizers() may read estimated_stepping_batches, which depends on this.
        trainer.accumulate_grad_batches = run.accumulation
        super().setup(trainer)
        run.join(
            _LightningState(trainer),
            trainer.lightning_module,
            self.optimizers[0],
            [config.scheduler for config in self.lr_scheduler_configs],
            resume_option="ckpt_path" if trainer.ckpt_path else None,
            device=self.root_device,
            seed=int(os.environ.get("PL_GLOBAL_SEED", 0)),
        )
        self.fleet = run.fleet
        trainer._checkpoint_connector.resume_end()  # Drops the rest of ckpt_path.
        if run.position.epoch >= 0:
            trainer.num_sanity_val_steps = 0
        self.update_rank(is_training=False)

    def update_rank(self, *, is_training: bool = True) -> None:
        """Follow the fleet's ranks. A new primary takes over the logs and the progress bar."""
        assert self.fleet is not None
        was_primary = self.is_global_zero
        self._set_rank(0 if self.fleet.is_primary else max(1, self.fleet.rank))
        if self.is_global_zero == was_primary:
            return
        trainer, bar = self._loop.trainer, self._progress_bar
        if bar is not None:
            (bar.disable if was_primary else bar.enable)()
            if is_training and self.is_global_zero:
                bar.on_train_start(trainer, trainer.lightning_module)
                bar.on_train_epoch_start(trainer, trainer.lightning_module)
        for logger in trainer.loggers:
            if isinstance(logger, CSVLogger) and self.is_global_zero:
                _continue_csv(logger)

    def backward(self, closure_loss: Tensor, optimizer: Any, *args: Any, **kwargs: Any) -> Tensor:
        module = self._loop.trainer.lightning_module
        loss = self.precision_plugin.pre_backward(closure_loss, module)
        self._loop.backward(loss)
        return self.precision_plugin.post_backward(loss, module)

    def optimizer_step(
        self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **kwargs: Any
    ) -> Any:
        loss = closure()
        if loss is None:
            self._loop.step.skip()
        self.precision_plugin._after_closure(self._loop.trainer.lightning_module, optimizer)
        self._loop.commit()
        return loss

    def teardown(self) -> None:
        if self.fleet is not None:
            self.fleet.close()
        super().teardown()


def _check_options(trainer: Any) -> None:
    module, limit = trainer.lightning_module, trainer.limit_train_batches
    connector = trainer._accelerator_connector
    refuse(
        {
            "a second fit() with one Trainer": (
                trainer.strategy.fleet,
                "Resume the run with more epochs.",
            ),
            "automatic_optimization=False": (
                not module.automatic_optimization,
                "Write the loop with shoal.init().",
            ),
            "overriding backward()": (
                is_overridden("backward", module),
                "Use on_after_backward().",
            ),
            "training_step(dataloader_iter)": (
                "dataloader_iter" in inspect.signature(module.training_step).parameters,
                "Take a batch.",
            ),
            'precision="16-mixed"': (trainer.precision == "16-mixed", 'Use "bf16-mixed".'),
            "sync_batchnorm": (connector._layer_sync, 'Use ShoalStrategy(batch_norm="sync").'),
            "several devices in one process": (
                trainer.strategy.parallel_devices[1:] and not is_launched(),
                "Pass devices=1, or start the script with `shoal run --workers N`.",
            ),
            "overfit_batches": (trainer.overfit_batches, "Train on a Subset."),
            "a fraction as limit_train_batches": (0 < limit < 1, "Pass a number of batches."),
            "reload_dataloaders_every_n_epochs": (
                trainer.reload_dataloaders_every_n_epochs,
                "Remove it.",
            ),
            "a duration as val_check_interval": (
                trainer._val_check_time_interval,
                "Pass a number of batches.",
            ),
            **{
                kind.__name__: (any(isinstance(c, kind) for c in trainer.callbacks), advice)
                for kind, advice in _UNSUPPORTED_CALLBACKS.items()
            },
        }
    )


def _continue_csv(logger: CSVLogger) -> None:
    """Keep the last primary's rows, which opening the logger would delete."""
    path, rows = Path(logger.log_dir) / "metrics.csv", []
    with suppress(FileNotFoundError), path.open(newline="") as file:
        rows: list[Any] = list(csv.DictReader(file))
    logger._experiment = None
    with warnings.catch_warnings(action="ignore"):
        logger.experiment.metrics.extend(rows)
    logger.save()


class _LightningState:
    """The part of a Trainer that joiners, idle workers and checkpoints receive."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._loggers = [x for x in trainer.loggers if isinstance(x, CSVLogger | TensorBoardLogger)]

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
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        trainer, loop = self._trainer, self._trainer.fit_loop
        loop.load_state_dict(state_dict["loop"])
        for part in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
            part.on_iteration_done()  # Turns off Lightning's own fast-forwarding.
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


class _StepAborted(Exception):
    """Unwinds Lightning's batch before it counts a step that was not committed."""


def _set_count(tracker: Any, count: int) -> None:
    vars(tracker).update(dict.fromkeys(vars(tracker), count))


class _ElasticFitLoop(_FitLoop):
    """Takes its epochs from the fleet."""

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "_data_fetcher" and value is not None:
            value.prefetch_batches = 0  # The fetcher is not used, and must not consume a stream.
        super().__setattr__(name, value)

    def run(self) -> None:
        loop = self.epoch_loop
        assert isinstance(loop, _ElasticEpochLoop) and self._data_fetcher is not None
        run = loop.trainer_run
        self._data_fetcher.teardown()  # Ends the loader processes that Lightning has started.
        self._data_fetcher = None
        if is_launched():
            self.trainer._signal_connector.teardown()  # SIGTERM is a request to leave the fleet.
        if 0 in (self.max_epochs, self.max_steps):
            return
        self.reset()
        with run.running_hooks(replay=run.position.epoch >= 0):
            self.on_run_start()
        limits = [None if limit == -1 else limit for limit in (self.max_epochs, self.max_steps)]
        with closing(run.epochs(*limits)) as epochs:
            for is_under_way in epochs:
                _set_count(self.epoch_progress.total, run.position.epoch)
                _set_count(self.epoch_progress.current, run.position.epoch)
                if is_under_way:
                    self.epoch_progress.increment_ready()
                    self.epoch_progress.increment_started()
                else:
                    loop.reset()
                loop.follow_fleet()
                with run.running_hooks(replay=is_under_way):
                    self.on_advance_start()
                with self.trainer.profiler.profile("run_training_epoch"):  # pyright: ignore
                    loop.run(None)
                if run.position.steps:
                    with run.fleet.long_operation():
                        self.on_advance_end()
                loop.stop_if_asked()
        loop.follow_fleet()
        with run.fleet.long_operation():
            self.on_run_end()


class _ElasticEpochLoop(_TrainingEpochLoop):
    """Feeds the fleet's micro-batches to Lightning's ``advance``.

    Every full step advances ``batch_idx`` by ``accumulate_grad_batches``, on all workers alike, even
    if this worker ran fewer batches.
    """

    trainer_run: TrainerRun
    step: TrainingStep
    _is_accumulating = _is_validation_due = False
    _scheduler_steps = 0

    def run(self, data_fetcher: Any) -> None:
        run, fleet = self.trainer_run, self.trainer_run.fleet
        while step := fleet.begin_step(run.source):
            self.step = step
            self.follow_fleet()
            self._run_step()
            self.stop_if_asked()
        self._merge_metrics()
        self.follow_fleet()
        if fleet.epoch > run.position.epoch and not self.batch_progress.is_last_batch:
            # The last step of a stream is known only afterwards.
            self.batch_progress.is_last_batch = True
            self.update_lr_schedulers("epoch", update_plateau_schedulers=False)
            if (
                isinstance(self.trainer.val_check_interval, float)
                and self._should_check_val_epoch()
            ):
                self.trainer.validating = True
                with fleet.long_operation():
                    self.val_loop.run()
                self.trainer.training = True

    def follow_fleet(self) -> None:
        """Update the rank, the step count and the epoch's length."""
        run, trainer = self.trainer_run, self.trainer
        assert isinstance(trainer.strategy, ShoalStrategy)
        trainer.strategy.update_rank()
        _set_count(
            self.automatic_optimization.optim_progress.optimizer.step.total, run.fleet.step_count
        )
        self._window = run.accumulation
        if 0 < run.batches_left < math.inf:
            left = math.ceil(run.batches_left * run.accumulation / run.step_batches)
            trainer.fit_loop.max_batches = run.position.steps * run.accumulation + left
            self._window = min(left, run.accumulation)

    def stop_if_asked(self) -> None:
        if self.trainer.should_stop and self.trainer.fit_loop._can_stop_early:
            self.trainer_run.fleet.stop()

    def _run_step(self) -> None:
        run, step, progress = self.trainer_run, self.step, self.batch_progress
        self._first, self._first_total = (
            run.position.steps * run.accumulation,
            progress.total.completed,
        )
        self._step_batches, had_ended = run.step_batches, progress.is_last_batch
        self._ends_epoch = 0 < run.batches_left <= self._step_batches
        self._set_batch_progress(0)
        fetcher: Any = None
        try:
            for index, batch in enumerate(step.micro_batches):
                self._is_accumulating = index < len(step) - 1
                fetcher = _OneBatchFetcher(
                    batch, done=self._ends_epoch and not self._is_accumulating
                )
                self.advance(fetcher)
                if step.backward_calls == index:  # The loss or the batch was None.
                    step.skip()
                    if not self._is_accumulating:
                        raise StopIteration
        except StopIteration:
            raise UsageError(
                "shoal does not support a batch of None, or -1 from on_train_batch_start(). Return None "
                "from training_step() to skip a batch, or set trainer.should_stop to stop."
            ) from None
        except _StepAborted:
            self.trainer.lightning_module._current_fx_name = None
            self._set_batch_progress(0)
            progress.is_last_batch = had_ended
            return
        self._set_batch_progress(self._window)
        progress.is_last_batch |= had_ended
        if self._should_check_val_fx(fetcher):
            with run.fleet.long_operation():
                self.on_advance_end(fetcher)
        else:
            self.on_advance_end(fetcher)

    def _set_batch_progress(self, batches: int) -> None:
        _set_count(self.batch_progress.current, self._first + batches)
        _set_count(self.batch_progress.total, self._first_total + batches)

    def backward(self, loss: Tensor) -> None:
        # Lightning has divided by accumulate_grad_batches, and weights a short batch like a full one.
        loss = loss if self._window == 1 else loss * self._window
        self.step.backward(
            loss.squeeze() if loss.dim() else loss, weight=self.trainer_run.batch_size
        )

    def commit(self) -> None:
        run, trainer = self.trainer_run, self.trainer
        if not self.step.commit():
            raise _StepAborted
        before = run.position.batches
        reference_steps = run.advance(self._step_batches)
        self._scheduler_steps = reference_steps if self.max_steps == -1 else 1
        self.batch_progress.current.ready = self._first + self._window
        interval, after = trainer.val_check_batch or math.inf, run.position.batches
        if isinstance(trainer.val_check_interval, int):
            before = self._first if trainer.check_val_every_n_epoch else self._first_total
            after = before + self._window
            if self._ends_epoch and trainer.check_val_every_n_epoch:
                interval = min(interval, after)  # More workers can make an epoch shorter than this.
        self._is_validation_due = before // interval < after // interval

    def update_lr_schedulers(self, interval: str, update_plateau_schedulers: bool) -> None:
        follows_data = interval == "step" and not (
            update_plateau_schedulers or self._is_accumulating
        )
        for _ in range(self._scheduler_steps if follows_data else 1):
            super().update_lr_schedulers(interval, update_plateau_schedulers)

    def _should_accumulate(self) -> bool:
        return self._is_accumulating

    def _num_ready_batches_reached(self) -> bool:
        return self.batch_progress.is_last_batch

    def _should_check_val_fx(self, data_fetcher: Any) -> bool:
        is_stopping = self.trainer.should_stop and self.trainer.fit_loop._can_stop_early
        return (self._is_validation_due or is_stopping) and self._should_check_val_epoch()

    def _merge_metrics(self) -> None:
        """Give all workers the same training metrics, since schedulers and callbacks act on them."""
        fleet, module = self.trainer_run.fleet, self.trainer.lightning_module
        metrics = self.trainer._logger_connector._callback_metrics
        items = {key: item for key, item in self._results.valid_items() if item.meta.on_epoch}
        own = {
            key: {
                "names": [item.meta.name, item.meta.forked_name(False)],
                "value": item.value if item.is_tensor else item.meta.metric_attribute,
                "count": getattr(item, "cumulated_batch_size", None),
                "op": item.meta.reduce_fx.__name__,
            }
            for key, item in items.items()
        }
        latest, shares = zip(*fleet.gather((metrics, own)), strict=True)
        if len(shares) == 1:
            return
        metrics.update(latest[0])
        for key in sorted({key for share in shares for key in share}):
            parts = [share[key] for share in shares if key in share]
            first, values = parts[0], [part["value"] for part in parts]
            if isinstance(first["value"], str):
                value = fleet.all_reduce(module.get_submodule(first["value"]))
            elif first["op"] == "mean":
                value = torch.stack(values).sum() / sum(part["count"] for part in parts)
            else:
                value = getattr(torch, first["op"])(torch.stack(values))
            metrics.update(dict.fromkeys(first["names"], value))
            if key in items:
                items[key]._computed = value


class _OneBatchFetcher:
    def __init__(self, batch: Any, *, done: bool) -> None:
        self._batch, self.done = batch, done

    def __next__(self) -> tuple[Any, int, int]:
        return self._batch, 0, 0
