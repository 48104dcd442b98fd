"""``ShoalStrategy``: ranks, collectives and files. ``loops.py`` has the steps."""

from __future__ import annotations

import copy
import csv
import math
import os
import warnings
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from filelock import FileLock
from lightning_utilities.core.rank_zero import rank_zero_only
from torch import Tensor
from torch.optim import LBFGS, Optimizer
from torch.optim.lr_scheduler import LRScheduler

from shoal.errors import UsageError
from shoal.fleet.fleet import Fleet
from shoal.integrations.base import TrainerRun, is_first_worker, is_launched, overriding, refuse
from shoal.integrations.lightning.loops import ElasticEpochLoop, ElasticFitLoop, read_loader
from shoal.integrations.lightning.metrics import synchronizing
from shoal.integrations.lightning.package import SingleDeviceStrategy, Trainer, callbacks, loggers
from shoal.integrations.lightning.state import TrainerState, start_from_counters
from shoal.integrations.lightning.validation import ElasticValidationLoop
from shoal.integrations.manual_updates import needs_closure
from shoal.integrations.workers import Workers

_UNSUPPORTED_CALLBACKS = {
    callbacks.BatchSizeFinder: "Tune in a script of its own, without shoal.",
    callbacks.LearningRateFinder: "Tune in a script of its own, without shoal.",
    callbacks.GradientAccumulationScheduler: "Set accumulate_grad_batches.",
    callbacks.ModelPruning: "Prune after training.",
    callbacks.StochasticWeightAveraging: "Use WeightAveraging.",
}
_REDUCTIONS: dict[str, Callable[[Tensor], Tensor]] = {
    "sum": lambda rows: rows.sum(0),
    "mean": lambda rows: rows.sum(0) / len(rows),
    "avg": lambda rows: rows.sum(0) / len(rows),
    "min": lambda rows: rows.amin(0),
    "max": lambda rows: rows.amax(0),
    "product": lambda rows: rows.prod(0),
}


class ShoalStrategy(SingleDeviceStrategy):
    """Train on the workers of ``shoal run``, or alone. Each worker uses one device.

    The loader's batch size is per worker, as in DDP. Whichever worker is primary writes the logs and
    checkpoints. All arguments except ``split_validation`` go to :func:`shoal.init`. They are listed so
    that LightningCLI finds them.

    Args:
        split_validation: whether the workers divide the validation batches, as under DDP. By default
            they do, unless the module or a callback has a hook that may read what it kept from them.

    Attributes:
        fleet: this worker's fleet, from ``on_fit_start`` on.
    """

    strategy_name = "shoal"

    def __init__(
        self,
        *,
        split_validation: bool | None = None,
        batch_policy: Any = None,
        scaling: Any = None,
        sync: Any = None,
        trigger: str | None = None,
        wire: str | None = None,
        lost: str | None = None,
        shards: str | None = None,
        batch_norm: str | None = None,
        deterministic: bool | None = None,
        seed: int | None = None,
        run_dir: str | os.PathLike[str] | None = None,
        resume: bool | None = None,
        keep_lr: bool | None = None,
        checkpoint_seconds: float | None = None,
        log_with: str | list[str] | None = None,
        **options: Any,
    ) -> None:
        others = ("self", "split_validation", "options", "__class__", "others")
        listed = {k: v for k, v in locals().items() if k not in others and v is not None}
        super().__init__()
        self.fleet: Fleet | None = None
        self.parallel_devices: list[torch.device] = []  # Lightning fills it in.
        self._options = listed | options
        self._split_validation = split_validation
        self._workers: Workers | None = None
        self._until_teardown = ExitStack()
        self._scales_loss = False
        self._set_rank(0 if is_first_worker() else 1)

    def __deepcopy__(self, memo: dict[int, Any]) -> ShoalStrategy:
        """Share a running fleet with the copy of a callback that refers to the Trainer."""
        if self._workers is not None:
            return self
        memo[id(self)] = twin = copy.copy(self)
        vars(twin).update(copy.deepcopy(vars(self), memo))
        return twin

    def __repr__(self) -> str:
        # Lightning shows this when it rejects a strategy of its other package.
        package = SingleDeviceStrategy.__module__.partition(".strategies")[0]
        return (
            f"ShoalStrategy(for {package}; import only one of lightning.pytorch and "
            "pytorch_lightning, before shoal.integrations.lightning)"
        )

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

    @property
    def is_distributed(self) -> bool:
        """True in the hooks of ``fit()``, where it turns on ``sync_dist``.

        Outside of them it would make Lightning shard the loaders, which the fleet does itself.
        """
        module = self.lightning_module
        return self._workers is not None and module is not None and bool(module._current_fx_name)

    def _set_rank(self, rank: int) -> None:
        self.global_rank = vars(rank_zero_only)["rank"] = rank

    # Setup

    def setup_environment(self) -> None:
        super().setup_environment()
        assert self.lightning_module is not None
        trainer: Any = self.lightning_module.trainer
        if trainer.state.fn != "fit":
            return
        _check_options(trainer)
        # The existing loops hold the Trainer's settings and data sources.
        trainer.fit_loop.__class__ = ElasticFitLoop
        bar = trainer.progress_bar_callback
        self._progress_bar = bar if getattr(bar, "is_enabled", False) else None
        if is_launched():
            # Any worker may be the first on its machine, so they all prepare the data, in turn.
            lock = FileLock(Path(os.environ["SHOAL_RUN_DIR"]) / "prepare_data.lock")
            connector = trainer._data_connector
            self._override(connector, prepare_data=lock(connector.prepare_data))

    def _override(self, obj: object, **attributes: object) -> None:
        self._until_teardown.enter_context(overriding(obj, **attributes))

    def setup(self, trainer: Trainer) -> None:
        fit_loop: Any = trainer.fit_loop
        if trainer.state.fn == "fit":
            fit_loop.trainer_run = None
            fit_loop.setup_data()
        else:
            self._until_teardown.enter_context(synchronizing(trainer.lightning_module, None))
        if (
            trainer.state.fn != "fit"
            or trainer.train_dataloader is None
            or not fit_loop.max_batches
        ):
            return super().setup(trainer)
        loader, limit = read_loader(trainer)
        run = TrainerRun(
            loader, trainer.accumulate_grad_batches, self._options, limit_batches=limit
        )
        refuse(
            {
                "a batch_policy that accumulates, with manual optimization": (
                    not trainer.lightning_module.automatic_optimization and run.accumulation > 1,
                    "Omit batch_policy.",
                )
            }
        )
        run.framework_trainer = trainer
        if (steps := run.overrides.max_steps) is not None:
            fit_loop.epoch_loop.max_steps = steps
            is_sized = run.epoch_batches < math.inf
            fit_loop.max_epochs = math.ceil(steps / run.epoch_steps) if is_sized else -1
        if run.overrides.end_step is not None:  # An advised run follows trials, which have none.
            for callback in trainer.early_stopping_callbacks:
                vars(trainer)["callbacks"].remove(callback)
        fit_loop.trainer_run = run
        fit_loop.epoch_loop.__class__ = ElasticEpochLoop
        fit_loop.epoch_loop.val_loop.__class__ = ElasticValidationLoop
        fit_loop.epoch_loop.val_loop.attach(run, self._split_validation)
        self._loop: ElasticEpochLoop = fit_loop.epoch_loop
        self._loop.attach(run)
        super().setup(trainer)
        self._join(trainer, run)

    def _join(self, trainer: Any, run: TrainerRun) -> None:
        is_manual = (
            len(self.optimizers) > 1
            or needs_closure(self.optimizers[0])
            or not self.optimizers[0].param_groups  # configure_optimizers() returned None.
            or not (trainer.lightning_module.automatic_optimization or run.manual_update_conflict)
        )
        scaler = getattr(self.precision_plugin, "scaler", None)
        if scaler is not None and not is_manual:
            vars(self.precision_plugin)["scaler"] = None
            self._scales_loss = True
        # Lightning would restore the rest of ckpt_path later, over the state of a run in progress.
        connector = trainer._checkpoint_connector
        connector.restore_training_state()
        checkpoint, connector._loaded_checkpoint = connector._loaded_checkpoint, {}
        self._state = TrainerState(trainer)
        run.open(
            self._state,
            trainer.lightning_module,
            self.optimizers,
            [config.scheduler for config in self.lr_scheduler_configs],
            is_manual=is_manual,
            scaler=scaler,
            device=self.root_device,
            seed=int(os.environ.get("PL_GLOBAL_SEED", 0)),
            resume=True if checkpoint else None,
            precision="fp16" if self._scales_loss else "fp32",
        )
        self.fleet = run.fleet
        planned = run.planned_workers
        start_from_counters(run, trainer, checkpoint)
        run.join(resume_option="ckpt_path" if checkpoint else None)
        self._workers = run.workers
        plugin = self.precision_plugin
        self._override(plugin, backward=partial(self._backward, plugin.backward))
        if run.planned_workers != planned:
            self._loop.attach(run)
            run.replan(self._configure_schedulers_again)
        if checkpoint or not run.is_at_start:
            self._override(trainer, num_sanity_val_steps=0)
        for callback in trainer.callbacks:
            if hasattr(
                callback, "already_saved"
            ):  # LightningCLI's config, which the first worker wrote
                callback.already_saved = True
            if isinstance(callback, callbacks.ModelCheckpoint) and not self.is_global_zero:
                self._override(
                    callback, file_exists=partial(self._file_exists, callback.file_exists)
                )
        self.update_rank(is_training=False)
        run.workers.on_rank_change = self.update_rank

    def _configure_schedulers_again(self) -> list[Any]:
        module = self._loop.trainer.lightning_module
        held = {k: v for k, v in vars(module).items() if isinstance(v, Optimizer | LRScheduler)}
        optimizers, configs = self.optimizers, self.lr_scheduler_configs
        self.setup_optimizers(self._loop.trainer)
        schedulers = [config.scheduler for config in self.lr_scheduler_configs]
        self.optimizers, self.lr_scheduler_configs = optimizers, configs
        vars(module).update(held)
        return schedulers

    def update_rank(self, *, is_training: bool = True) -> None:
        """Follow the fleet's ranks. A new primary takes over the logs and the progress bar."""
        assert self._workers is not None
        was_primary = self.is_global_zero
        self._set_rank(self._workers.rank)
        if self.is_global_zero == was_primary:
            return
        trainer, bar = self._loop.trainer, self._progress_bar
        if bar is not None:
            (bar.disable if was_primary else bar.enable)()
            if is_training and self.is_global_zero:
                bar.on_train_start(trainer, trainer.lightning_module)
                bar.on_train_epoch_start(trainer, trainer.lightning_module)
                if trainer.validating:
                    bar.on_validation_start(trainer, trainer.lightning_module)
        for logger in trainer.loggers:
            if isinstance(logger, loggers.CSVLogger) and self.is_global_zero:
                _continue_csv(logger)

    def teardown(self) -> None:
        self._workers = None
        self._until_teardown.close()
        if self.fleet is not None:
            self.fleet.close()
        super().teardown()

    # Steps

    def pre_backward(self, closure_loss: Tensor) -> None:
        if self._workers is not None and (updates := self._loop.trainer_run.updates) is not None:
            updates.record_loss(closure_loss)

    def _backward(
        self,
        backward: Callable[..., None],
        loss: Tensor,
        module: Any,
        optimizer: Any,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        """Replace the precision plugin's ``backward``, so that the hooks after it see global gradients."""
        run = self._loop.trainer_run
        if run.updates is None:
            return self._loop.backward(loss, *args, **kwargs)
        backward(loss, module, optimizer, *args, **kwargs)
        if not self._loop.is_accumulating:
            run.updates.average_gradients(run.workers)

    def optimizer_step(
        self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **kwargs: Any
    ) -> Any:
        if self._workers is None:
            return super().optimizer_step(optimizer, closure, model, **kwargs)
        run = self._loop.trainer_run
        if run.updates is None:
            name = "arguments for optimizer.step()"
            refuse({name: (kwargs, "Set them in the parameter groups.")})
            loss = closure()
            self._loop.update(optimizer)
            return loss

        def evaluate() -> Any:  # The line search must take the same path on every worker.
            return run.workers.average(torch.as_tensor(closure()).detach())

        is_search = isinstance(optimizer, LBFGS)
        return super().optimizer_step(
            optimizer, evaluate if is_search else closure, model, **kwargs
        )

    # Collectives. Where a worker has seen all of the data, its own value is already the result.

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        if self._workers is None or not isinstance(tensor, Tensor):
            return tensor
        parts = self._workers.gather_shares(tensor.detach())
        if len(parts) == 1:
            return tensor
        name = str(getattr(reduce_op, "name", reduce_op or "sum")).lower()
        return _REDUCTIONS[name](torch.stack(parts)).to(tensor.device)

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        workers = self._workers
        if workers is None or self.fleet is None or self.fleet.workers == 1:
            return tensor
        if self._loop.val_loop.is_in_share or (workers.shares and not workers.can_gather):
            raise UsageError(
                "Cannot call all_gather() here, because the workers run different numbers of batches. "
                "Gather in the hook at the epoch's end or, for validation_step(), pass "
                "ShoalStrategy(split_validation=False)."
            )
        if not workers.shares:
            return tensor
        with torch.set_grad_enabled(sync_grads and torch.is_grad_enabled()):
            return _AllGather.apply(tensor, workers)

    # Files

    def lightning_module_state_dict(self) -> dict[str, Any]:
        if self._workers is None or self._workers.step_together:
            return super().lightning_module_state_dict()
        return self._workers.latest_output_model().state_dict()

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None
    ) -> None:
        save = partial(super().save_checkpoint, checkpoint, filepath, storage_options)
        if self._workers is None:
            return save()
        run = self._loop.trainer_run
        if run.fleet.workers > 1 or run.planned_workers > 1:
            checkpoint["shoal"] = {"workers": run.planned_workers, "batches": run.position.batches}
        self._state.files.add(str(filepath))
        self._workers.write(save)

    def remove_checkpoint(self, filepath: Any) -> None:
        remove = partial(super().remove_checkpoint, filepath)
        if self._workers is None:
            return remove()
        self._state.files.discard(str(filepath))
        self._workers.write(remove)

    def _file_exists(self, check: Callable[..., bool], filepath: Any, trainer: Any) -> bool:
        """Answer as the primary does, which may be writing the file now, so that names agree."""
        return check(filepath, trainer) or str(filepath) in self._state.files


class _AllGather(torch.autograd.Function):
    """Stack the workers' tensors. Those of different lengths come as one row, without padding."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, workers: Workers) -> Tensor:
        names, parts = zip(*workers.gather((workers.name, tensor.detach())), strict=True)
        ctx.workers = workers
        ctx.shape = tensor.shape
        ctx.start = sum(part.numel() for part in parts[: names.index(workers.name)])
        is_even = all(part.shape == tensor.shape for part in parts)
        return (torch.stack(parts) if is_even else torch.cat(parts)[None]).to(tensor.device)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        total = torch.stack(ctx.workers.gather(gradients[0].flatten())).sum(0)
        own = total[ctx.start : ctx.start + math.prod(ctx.shape)]
        return own.view(ctx.shape).to(gradients[0].device), None


def _check_options(trainer: Any) -> None:
    refuse(
        {
            "sync_batchnorm": (
                trainer._accelerator_connector._layer_sync,
                'Use ShoalStrategy(batch_norm="sync").',
            ),
            "several devices in one process": (
                trainer.strategy.parallel_devices[1:] and not is_launched(),
                "Pass devices=1, or start the script with `shoal run --workers N`.",
            ),
            "a duration as val_check_interval": (
                not hasattr(trainer, "val_check_interval"),
                "Pass a number of batches.",
            ),
            **{
                kind.__name__: (any(isinstance(c, kind) for c in trainer.callbacks), advice)
                for kind, advice in _UNSUPPORTED_CALLBACKS.items()
            },
        }
    )


def _continue_csv(logger: loggers.CSVLogger) -> None:
    """Keep the last primary's rows, which opening the logger would delete."""
    path, rows = Path(logger.log_dir) / "metrics.csv", []
    with suppress(FileNotFoundError), path.open(newline="") as file:
        rows: list[Any] = list(csv.DictReader(file))
    logger._experiment = None
    with warnings.catch_warnings(action="ignore"):
        logger.experiment.metrics.extend(rows)
    logger.save()
