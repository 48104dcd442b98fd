"""The trial of a Lightning ``Trainer``: its own arguments, and a callback.

Lightning has two import names, whose classes are unrelated. So the functions are told the script's package.
"""

from __future__ import annotations

import functools
import math
import os
import sys
from collections.abc import Iterable
from typing import Any

import torch
from torch.utils.data import BatchSampler

from shoal.study.scripts.trainers.trial import (
    TRAINER_TRIAL,
    TrainerTrial,
    Training,
    create_group_of_one,
)
from shoal.trainers.script_options import get_script_options, set_script_options

# W&B is turned off by its environment variable, and the others write files that are restored.
_LOCAL_LOGGERS = ("CSVLogger", "TensorBoardLogger", "WandbLogger")
# A ModelCheckpoint monitors these to keep the latest files.
_COUNTERS = ("step", "epoch")


def install(package: Any, trial: TrainerTrial) -> None:
    """Patch ``lightning.pytorch`` or ``pytorch_lightning``."""
    create, fit = package.Trainer.__init__, package.Trainer.fit

    @functools.wraps(create)  # LightningCLI reads the signature and the docstring.
    def create_on_one_device(trainer: Any, *args: Any, **options: Any) -> None:
        create(trainer, *args, **options | _choose_one_device(package, options))
        strategy, devices = options.get("strategy", "auto"), options.get("devices", "auto")
        set_script_options(trainer, get_script_options(strategy))
        if strategy != "auto" or devices not in ("auto", 1):
            create_group_of_one(trainer.strategy.root_device)

    @functools.wraps(fit)
    def fit_as_trial(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if not trial.has_trainer:
            _prepare(package, trainer, trial)
        return fit(trainer, *args, **kwargs)

    TRAINER_TRIAL.set(package.Trainer, "__init__", create_on_one_device)
    TRAINER_TRIAL.set(package.Trainer, "fit", fit_as_trial)


def _choose_one_device(package: Any, options: dict[str, Any]) -> dict[str, Any]:
    is_on_gpu = options.get("accelerator") != "cpu" and torch.cuda.is_available()
    plugins = options.get("plugins") or []
    plugins = list(plugins) if isinstance(plugins, Iterable) else [plugins]
    return {
        "strategy": "auto",
        "devices": [int(os.environ["LOCAL_RANK"])] if is_on_gpu else 1,
        "num_nodes": 1,
        "plugins": [p for p in plugins if not isinstance(p, package.plugins.ClusterEnvironment)],
    }


def _prepare(package: Any, trainer: Any, trial: TrainerTrial) -> None:
    trial.take_trainer(trainer)
    local = [getattr(package.loggers, name) for name in _LOCAL_LOGGERS]
    dummy = package.loggers.logger.DummyLogger
    trainer.loggers = [logger if type(logger) in local else dummy() for logger in trainer.loggers]
    if trainer.progress_bar_callback is not None:
        trainer.progress_bar_callback.disable()
    if (
        seed := trial.request.overrides.seed
    ):  # Seed 0 keeps the script's own, as an advised run does.
        seeds_workers = os.environ.get("PL_SEED_WORKERS") == "1"
        package.seed_everything((torch.initial_seed() + seed) % 2**32, workers=seeds_workers)
    if not trial.is_own_run:  # Early stopping ends only the script's own run.
        trainer.fit_loop.epoch_loop.min_steps = sys.maxsize
    kind = type("TrialCallback", (_TrialHooks, package.Callback), {})
    # It comes first, so the training ends before another callback can save or replace the weights.
    trainer.callbacks.insert(0, kind(package, trainer, trial))


def _count(sized: Any) -> int | None:
    try:
        return len(sized)
    except (TypeError, NotImplementedError):
        return None


class _TrialHooks:
    """The methods of the trial's callback."""

    def __init__(self, package: Any, trainer: Any, trial: TrainerTrial) -> None:
        self._package = package
        self._trainer = trainer
        self._trial = trial
        self._own_accumulation = trainer.accumulate_grad_batches
        self._micro_batch = 0
        self._samples: int | None = None
        self._monitors: list[tuple[str, bool]] = []
        self._losses: list[torch.Tensor] = []
        self._batches = 0  # of the present step
        self._updates = 0
        self._seen_metrics: dict[str, object] = {}
        self._wrap(trainer.strategy, "process_dataloader", self._set_batch)
        self._wrap(trainer.strategy, "setup_optimizers", self._set_length)
        # Validation is possible only between two calls of this method, where no hook is called.
        self._wrap(trainer.fit_loop.epoch_loop, "advance", self._begin_batch)

    @staticmethod
    def _wrap(owner: Any, name: str, before: Any) -> None:
        method = getattr(owner, name)

        @functools.wraps(method)
        def call_both(*args: Any, **kwargs: Any) -> Any:
            before(*args, **kwargs)
            return method(*args, **kwargs)

        TRAINER_TRIAL.set(owner, name, call_both)

    # The set-up

    def on_fit_start(self, trainer: Any, module: Any) -> None:
        """The module has added its own callbacks by now."""
        watchers = [*trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks]
        self._monitors = [
            (one.monitor, one.mode == "max") for one in watchers if getattr(one, "monitor", None)
        ]
        unwanted = list(trainer.checkpoint_callbacks)
        if self._trial.request.overrides.global_batch is not None:
            kind = self._package.callbacks.GradientAccumulationScheduler
            unwanted += [one for one in trainer.callbacks if isinstance(one, kind)]
        trainer.callbacks = [one for one in trainer.callbacks if one not in unwanted]

    def _set_batch(self, loader: Any) -> None:
        """Accumulate the training loader's batches, after lowering their size to a divisor of the step's."""
        trainer, trial = self._trainer, self._trial
        if not trainer.training:
            return
        sampler = getattr(loader, "batch_sampler", None)
        own_size = getattr(sampler, "batch_size", None) or getattr(loader, "batch_size", None) or 1
        size, accumulation = trial.divide_batch(own_size, self._own_accumulation)
        global_batch = size * accumulation
        if size != own_size:
            if type(sampler) is not BatchSampler:
                trial.refuse(
                    f"A global batch of {global_batch} is no multiple of the loader's batches of "
                    f"{own_size}, and shoal cannot resize those. Give the DataLoader a batch_size."
                )
            TRAINER_TRIAL.set(sampler, "batch_size", size)
        if accumulation > 1 and not trainer.lightning_module.automatic_optimization:
            trial.refuse(
                f"A global batch of {global_batch} needs an accumulation, which Lightning does not have "
                "with manual optimization. Use automatic optimization."
            )
        trainer.accumulate_grad_batches = accumulation
        self._micro_batch = size
        self._samples = _count(getattr(loader, "dataset", loader))

    def _set_length(self, *_: object) -> None:
        """``configure_optimizers`` may plan its schedule for the steps or the epochs."""
        trainer, steps = self._trainer, self._trial.request.overrides.max_steps
        if steps is None:
            return
        trainer.fit_loop.setup_data()
        epoch_steps = trainer.num_training_batches / trainer.accumulate_grad_batches
        is_sized = 0 < epoch_steps < math.inf
        trainer.fit_loop.max_epochs = math.ceil(steps / math.ceil(epoch_steps)) if is_sized else -1
        # With manual optimization, Lightning counts the updates of all optimizers.
        is_automatic = trainer.lightning_module.automatic_optimization
        trainer.fit_loop.epoch_loop.max_steps = steps if is_automatic else -1

    def on_train_start(self, trainer: Any, module: Any) -> None:
        steps = trainer.estimated_stepping_batches
        training = Training(
            framework="lightning",
            model=module,
            optimizers=trainer.optimizers,
            micro_batch=self._micro_batch,
            accumulation=trainer.accumulate_grad_batches,
            samples=self._samples,
            steps=int(steps) if 0 < steps < math.inf else None,
            evaluate=self._validate if trainer.enable_validation else None,
        )
        self._updates = trainer.global_step
        self._trial.begin(training)

    # The loop

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        self._trial.begin_epoch()

    def _begin_batch(self, *_: object) -> None:
        if not self._batches:
            self._note_metrics()
            self._trial.begin_step()

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, *_: Any) -> None:
        loss = outputs.get("loss") if isinstance(outputs, dict) else outputs
        if isinstance(loss, torch.Tensor):  # Lightning has divided it by the accumulation.
            self._losses.append(loss.detach() * trainer.accumulate_grad_batches)
        self._batches += 1
        if trainer.global_step == self._updates and module.automatic_optimization:
            return
        if not self._trial.step_count:
            self._choose_best_metric()
        mean = float(sum(self._losses)) / len(self._losses) if self._losses else None
        self._trial.end_step(mean, self._batches)
        self._losses.clear()
        self._batches = 0
        self._updates = trainer.global_step

    def _choose_best_metric(self) -> None:
        """What a training step logs describes one batch, so it cannot judge a run."""
        excluded = {*_COUNTERS, *self._trainer.callback_metrics}
        if monitors := [monitor for monitor in self._monitors if monitor[0] not in excluded]:
            self._trial.facts["best_metric"] = monitors[0]

    def on_validation_start(self, trainer: Any, module: Any) -> None:
        self._note_metrics()

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        if not trainer.sanity_checking:
            self._note_metrics("val")
            self._trial.end_evaluation()

    def on_train_end(self, trainer: Any, module: Any) -> None:
        self._note_metrics()
        self._trial.end()

    def _note_metrics(self, split: str | None = None) -> None:
        """Lightning keeps each metric's last value, and replaces the tensor when it logs another."""
        metrics = dict(self._trainer.callback_metrics)
        seen, self._seen_metrics = self._seen_metrics, metrics
        self._trial.note_values({k: v for k, v in metrics.items() if v is not seen.get(k)}, split)

    def _validate(self) -> None:
        """``Trainer.validate`` would tear down the training."""
        trainer = self._trainer
        trainer.validating = True
        trainer.fit_loop.epoch_loop.val_loop.run()
        trainer.training = True
