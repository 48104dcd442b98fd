"""The trial of a Hugging Face ``Trainer``: its own arguments, and a callback."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Sized
from typing import Any

import torch
from torch.optim.lr_scheduler import LambdaLR
from transformers import (
    ProgressCallback,
    TrainerCallback,
    set_seed,
)
from transformers.trainer_utils import SaveStrategy, SchedulerType, has_length

from shoal._support import private_names
from shoal.scaling.recorded import RecordedSchedule
from shoal.study.scripts.trainers.flags import are_flags
from shoal.study.scripts.trainers.trial import (
    TRAINER_TRIAL,
    TrainerTrial,
    Training,
)
from shoal.study.trainer_arguments import (
    CONSTANT_SCHEDULES,
    DECAYING_SCHEDULES,
    RateArguments,
)

_PLANNED_POINTS = 4096


def install(module: Any, trial: TrainerTrial) -> None:
    """Patch the module ``transformers.trainer``."""
    train = module.Trainer.train

    @functools.wraps(train)
    def train_as_trial(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if not trial.has_trainer:
            given = inspect.signature(train).bind(trainer, *args, **kwargs).arguments
            _prepare(trainer, trial, given.get("ignore_keys_for_eval"))
        return train(trainer, *args, **kwargs)

    TRAINER_TRIAL.set(module.Trainer, "train", train_as_trial)


def _prepare(trainer: Any, trial: TrainerTrial, ignored_keys: list[str] | None) -> None:
    for names in private_names.RESTARTED_TRAINER:
        names.check()
    trial.take_trainer(trainer)
    callback = _TrialCallback(trainer, trial, ignored_keys)
    _set_arguments(trainer, trial)
    for other in list(trainer.callback_handler.callbacks):
        is_tracker = type(other).__module__.startswith("transformers.integrations")
        if is_tracker or type(other) is ProgressCallback:
            trainer.remove_callback(other)
    trainer.add_callback(callback)
    TRAINER_TRIAL.set(trainer, "training_step", callback.watch_passes(trainer.training_step))


def _set_arguments(trainer: Any, trial: TrainerTrial) -> None:
    args, overrides, rates = trainer.args, trial.request.overrides, trial.request.rate_arguments
    values: dict[str, Any] = {"save_strategy": SaveStrategy.NO}
    values["per_device_train_batch_size"], values["gradient_accumulation_steps"] = (
        trial.divide_batch(args.per_device_train_batch_size, args.gradient_accumulation_steps)
    )
    if rates is not None:
        steps = overrides.schedule_steps or overrides.max_steps
        assert steps is not None
        values |= rates.scale(steps, overrides.lr_factor or 1.0)
    # A constant rate is the same at any length, and lasts for as long as the trial may train.
    if overrides.max_steps and not (rates and rates.decays):
        values["max_steps"] = overrides.max_steps
    if overrides.seed:  # Seed 0 keeps the script's own, as an advised run does.
        values["seed"] = (args.seed + overrides.seed) % 2**32
        values["data_seed"] = trainer.accelerator.dataloader_config.data_seed = values["seed"]
        set_seed(values["seed"])
    for name, value in values.items():
        setattr(args, name, value)
    trainer._train_batch_size = args.train_batch_size  # The constructor has copied it.


class _TrialCallback(TrainerCallback):
    """It comes last, so it sees what the script's callbacks have decided."""

    def __init__(self, trainer: Any, trial: TrainerTrial, ignored_keys: list[str] | None) -> None:
        self._trainer = trainer
        self._trial = trial
        self._ignored_keys = ignored_keys
        self._losses: list[torch.Tensor] = []
        self._are_flags = are_flags(trainer.args)
        given = (trainer.optimizer, trainer.lr_scheduler, trainer.optimizer_cls_and_kwargs)
        self._creates_optimizer = all(part is None for part in given)

    def watch_passes(self, training_step: Any) -> Any:
        """``Trainer`` logs only rounded means, and leaves out losses that are not finite."""

        @functools.wraps(training_step)
        def step_and_note(*args: Any, **kwargs: Any) -> torch.Tensor:
            loss = training_step(*args, **kwargs)
            self._losses.append(loss.detach())
            return loss

        return step_and_note

    def on_train_begin(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        trainer, trial, loader = self._trainer, self._trial, objects["train_dataloader"]
        optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
        if name := args.metric_for_best_model:
            name = name if name.startswith("eval_") else f"eval_{name}"
            trial.facts["best_metric"] = (name, bool(args.greater_is_better))
        if trial.request.overrides.max_steps is None:
            self._describe_rates(state.max_steps)
        has_evaluation = trainer.eval_dataset is not None or args.eval_strategy != "no"
        is_sized = isinstance(trainer.train_dataset, Sized) and has_length(loader)
        training = Training(
            framework="transformers",
            model=trainer.model,
            optimizers=[optimizer],
            micro_batch=args.train_batch_size,
            accumulation=args.gradient_accumulation_steps,
            samples=trainer.num_examples(loader) if is_sized else None,
            steps=state.max_steps,
            evaluate=self._evaluate if has_evaluation else None,
        )
        trial.begin(training, has_set_rates=trial.request.rate_arguments is not None)

    def _describe_rates(self, steps: int) -> None:
        """If the arguments alone decide the rates, report them and the schedule that they plan."""
        args, scheduler = self._trainer.args, self._trainer.lr_scheduler
        kind = SchedulerType(args.lr_scheduler_type).value
        follows_arguments = (
            self._creates_optimizer
            and not self._trial.has_script_options
            and kind in (*DECAYING_SCHEDULES, *CONSTANT_SCHEDULES)
            and not args.lr_scheduler_kwargs
            and type(scheduler) is LambdaLR
            and set(scheduler.base_lrs) == {args.learning_rate}
        )
        if not follows_arguments:
            return
        self._trial.facts["rate_arguments"] = RateArguments(
            learning_rate=float(args.learning_rate),
            lr_scheduler_type=kind,
            warmup_steps=0 if kind == "constant" else args.get_warmup_steps(steps),
            max_steps=steps,
            are_flags=self._are_flags,
        )
        rows = {
            step: [{"lr": args.learning_rate * share(step)} for share in scheduler.lr_lambdas]
            for step in range(0, steps, -(-steps // _PLANNED_POINTS))
        }
        self._trial.facts["planned_schedule"] = RecordedSchedule.fit(rows, steps).to_dict()

    def _evaluate(self) -> None:
        self._trial.note_values(self._trainer.evaluate(ignore_keys=self._ignored_keys))

    def _overrule_stop(self, state: Any, control: Any) -> None:
        """Early stopping ends only the script's own run."""
        if not self._trial.is_own_run:
            control.should_training_stop = state.global_step >= state.max_steps

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._trial.begin_epoch()

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._trial.begin_step()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        # Each pass has returned its share of the step's loss.
        self._trial.end_step(float(sum(self._losses)), len(self._losses))
        self._losses.clear()
        self._overrule_stop(state, control)

    def on_log(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        if "train_runtime" not in objects["logs"]:  # The summary's loss is that of all steps.
            self._trial.note_values(objects["logs"])
        self._overrule_stop(state, control)

    def on_evaluate(self, args: Any, state: Any, control: Any, **objects: Any) -> None:
        self._trial.note_values(objects["metrics"])
        self._trial.end_evaluation()
        self._overrule_stop(state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._overrule_stop(state, control)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        rates = self._trial.request.rate_arguments
        self._trial.end(has_decayed=rates is not None and rates.decays)
