"""Elastic training for Hugging Face models: ``ShoalTrainer`` in place of ``Trainer``.

Import this module before creating ``TrainingArguments``.
"""

# ruff: noqa: E402
from __future__ import annotations

from shoal.integrations.base import TrainerRun, is_first_worker, is_launched, refuse, require_extra

require_extra("transformers", "transformers", "accelerate")

import copy
import math
import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import torch
from accelerate import PartialState
from torch import Tensor
from torch.optim.lr_scheduler import ReduceLROnPlateau
from transformers import Trainer, TrainingArguments
from transformers.optimization import GreedyLR
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import TrainOutput

from shoal.fleet.fleet import Fleet
from shoal.fleet.training_step import TrainingStep

__all__ = ["ShoalTrainer"]


def _hide_local_rank() -> None:
    """Keep Accelerate from taking LOCAL_RANK for a sign of torchrun and opening a process group."""
    initialize, local_rank = PartialState.__init__, os.environ["LOCAL_RANK"]

    def initialize_alone(*args: Any, **kwargs: Any) -> None:
        os.environ.pop("LOCAL_RANK", None)
        try:
            initialize(*args, **kwargs)
        finally:
            os.environ["LOCAL_RANK"] = local_rank

    PartialState.__init__ = initialize_alone


if is_launched():
    _hide_local_rank()

_SHARED_FIELDS = (
    "epoch",
    "global_step",
    "total_flos",
    "log_history",
    "best_metric",
    "best_global_step",
    "best_model_checkpoint",
)
_SHARED_TOTALS = (
    "_total_loss_scalar",
    "_globalstep_last_logged",
    "current_flos",
    "_last_update",
    "_planned_steps",
)


class ShoalTrainer(Trainer):
    """A ``Trainer`` for the workers of ``shoal run``, or for one process. Each uses one device.

    ``per_device_train_batch_size`` is per worker, as in DDP. Every worker evaluates on the whole
    evaluation set. Whichever worker is primary writes the logs, checkpoints and the model.

    Args:
        shoal: passed to :func:`shoal.init`, such as ``{"batch_policy": "constant:64"}``.

    Attributes:
        fleet: this worker's fleet, from ``on_train_begin`` on.
    """

    model_wrapped: Any
    optimizer: Any
    lr_scheduler: Any

    def __init__(
        self,
        model: Any = None,
        args: TrainingArguments | None = None,
        *positional: Any,
        shoal: dict[str, Any] | None = None,
        **keywords: Any,
    ) -> None:
        args = args or TrainingArguments("tmp_trainer")
        if is_launched() and args.device.type == "cuda":
            device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
            torch.cuda.set_device(device)
            PartialState().device = device
            vars(args).update(_setup_devices=device, _n_gpu=1)
        _check_arguments(args)
        # The arguments get this worker's rank, while Accelerate keeps seeing a single process.
        args.distributed_state = copy.copy(args.distributed_state)
        _set_rank(args, 0 if is_first_worker() else 1)
        self.fleet: Fleet | None = None
        self._shoal_options = shoal or {}
        super().__init__(model, args, *positional, **keywords)

    def _inner_training_loop(
        self,
        batch_size: int | None = None,
        args: Any = None,
        resume_from_checkpoint: str | None = None,
        trial: Any = None,
        ignore_keys_for_eval: list[str] | None = None,
    ) -> TrainOutput:
        refuse(
            {
                "hyperparameter_search()": (trial is not None, "Start one run for each trial."),
                "a second train() with one trainer": (
                    self.fleet,
                    "Resume the run with more steps.",
                ),
            }
        )
        with _overriding(self.accelerator, "prepare_data_loader", lambda loader, **_: loader):
            loader = self.get_train_dataloader()
        run = self._run = TrainerRun(loader, args.gradient_accumulation_steps, self._shoal_options)
        args.gradient_accumulation_steps = run.accumulation
        epochs, epoch_steps, _, samples, _, _, steps = self.set_initial_training_values(
            args, loader
        )
        self._init_training_state(steps, epoch_steps, epochs, None, None)
        self._prepare_for_training(steps, loader, None)
        self._reference_steps, self._planned_steps = steps, 0
        self._ignored_keys, self._start_time = ignore_keys_for_eval, time.time()
        self._tr_loss = torch.zeros((), device=args.device)
        self._total_loss_scalar = self._globalstep_last_logged = self._initial_global_step = 0
        self._last_update: tuple[Any, Any] = (None, None)
        run.join(
            _TransformersState(self),
            self.model_wrapped,
            self.optimizer,
            [self.lr_scheduler],
            resume_option="resume_from_checkpoint" if resume_from_checkpoint else None,
            device=args.device,
            seed=args.seed if args.data_seed is None else args.data_seed,
        )
        with run.fleet as self.fleet:
            self._run_epochs(epochs)
            with run.fleet.long_operation():
                return self._finalize_training(None, samples, self._start_time)

    def _run_epochs(self, total: int) -> None:
        run, fleet, args = self._run, self._run.fleet, self.args
        self._update_max_steps()
        self._planned_steps = self._planned_steps or self.state.max_steps
        self.state.compute_steps(args, self._planned_steps)
        self._follow_fleet(is_start=True)
        if args.eval_on_start and run.position.epoch < 0:
            with fleet.long_operation():
                self._evaluate(None, self._ignored_keys, skip_scheduler=True)
        limits = (None, args.max_steps) if args.max_steps > 0 else (total, None)
        with closing(run.epochs(*limits)) as epochs:
            for is_under_way in epochs:
                with run.running_hooks(replay=is_under_way):
                    self._call_event("on_epoch_begin")
                if args.num_train_epochs % 1 and fleet.step_count >= self.state.max_steps:
                    fleet.stop()
                while step := fleet.begin_step(run.source):
                    self._follow_fleet()
                    self._run_step(step)
                self._follow_fleet()
                if run.position.steps:
                    with fleet.long_operation():
                        self._call_event("on_epoch_end")
                    self._apply_trainer_control()
        self._follow_fleet()

    def _run_step(self, step: TrainingStep) -> None:
        run, model, args, state = self._run, self.model_wrapped, self.args, self.state
        step_batches = run.step_batches
        batches, items = self.get_batch_samples(step.micro_batches, len(step), args.device)
        self.current_gradient_accumulation_steps = len(step)
        is_per_item = items is not None and self.loss_is_scaled_for_ga is not False
        weight = float(items or 0) / len(step) if is_per_item else run.batch_size

        def backward(loss: Tensor) -> None:
            # Trainer's losses add up to the mean over this worker's part of the step.
            step.backward(loss.squeeze() * len(step), weight=weight)

        self._call_event("on_step_begin")
        with _overriding(self.accelerator, "backward", backward):
            for number, inputs in enumerate(batches, 1):
                self.accelerator.gradient_state._set_sync_gradients(number == len(step))
                self.training_step(model, inputs, items)
                if number < len(step):
                    self._call_event("on_substep_end")
        norm = step.clip_grad_norm_(args.max_grad_norm if args.max_grad_norm > 0 else math.inf)
        self._call_event("on_pre_optimizer_step")
        if not step.commit():
            return
        self._call_event("on_optimizer_step")
        self._last_update = (norm, self._get_learning_rate())
        flos = sum(map(self.floating_point_ops, batches)) / len(step)
        self.current_flos += flos * min(step_batches, run.batches_left)
        self._tr_loss += 0.0 if math.isnan(step.loss) else step.loss
        reference_steps = run.advance(step_batches)
        if not isinstance(self.lr_scheduler, ReduceLROnPlateau | GreedyLR):
            for _ in range(1 if args.max_steps > 0 else reference_steps):
                self.lr_scheduler.step()
        state.global_step = run.fleet.step_count
        state.epoch = run.position.epoch + run.position.batches / run.epoch_batches
        self._update_max_steps()
        self._call_event("on_step_end")
        if state.global_step >= state.max_steps and not args.num_train_epochs % 1:
            self.control.should_training_stop = False  # The fleet knows the end exactly.
        self._apply_trainer_control()

    def _update_max_steps(self) -> None:
        """Predict the step count of a run whose length is in epochs, for the current workers."""
        run = self._run
        if self.args.max_steps > 0 or run.epoch_batches == math.inf:
            return
        epochs, rest = divmod(
            self._reference_steps, math.ceil(run.epoch_batches / run.accumulation)
        )
        epochs -= max(0, run.position.epoch)
        rest *= run.accumulation
        if epochs > 0:
            spans = [(1, run.batches_left), (epochs - 1, run.epoch_batches), (1, rest)]
        else:
            spans = [(1, max(0, rest - run.position.batches))]
        left = sum(count * math.ceil(batches / run.step_batches) for count, batches in spans)
        self.state.max_steps = run.fleet.step_count + left

    def _follow_fleet(self, *, is_start: bool = False) -> None:
        run, state = self._run, self.state
        was_primary, is_primary = state.is_world_process_zero, run.fleet.is_primary
        _set_rank(self.args, 0 if is_primary else max(1, run.fleet.rank))
        state.is_world_process_zero = state.is_local_process_zero = is_primary
        if is_start or (is_primary and not was_primary):
            # Progress bars and trackers open in on_train_begin, and only on the primary.
            for callback in self.callback_handler.callbacks:
                if not is_start and type(callback).__module__.startswith(
                    "transformers.integrations"
                ):
                    vars(callback)["_initialized"] = False
            with run.running_hooks(replay=run.position.epoch >= 0):
                self._call_event("on_train_begin")

    def _call_event(self, event: str) -> None:
        self.control = getattr(self.callback_handler, event)(self.args, self.state, self.control)

    def _apply_trainer_control(self) -> None:
        """Log, evaluate, save and stop, as the callbacks have asked."""
        run, control, (norm, lr) = self._run, self.control, self._last_update
        if control.should_log or control.should_evaluate or control.should_save:
            with run.fleet.long_operation():
                self._maybe_log_save_evaluate(
                    self._tr_loss,
                    norm,
                    self.model_wrapped,
                    None,
                    run.position.epoch,
                    self._ignored_keys,
                    self._start_time,
                    learning_rate=lr,
                )
        if self.control.should_training_stop:
            run.fleet.stop()
        else:
            refuse({"should_epoch_stop": (control.should_epoch_stop, "Set should_training_stop.")})

    def _save_rng_state(self, output_dir: str) -> None:
        if self.args.should_save:  # All workers would write the same file.
            super()._save_rng_state(output_dir)


def _check_arguments(args: TrainingArguments) -> None:
    unsupported = (
        "auto_find_batch_size",
        "deepspeed",
        "enable_jit_checkpoint",
        "fsdp",
        "parallelism_config",
        "save_on_each_node",
    )
    optim = str(getattr(args.optim, "value", args.optim))
    refuse(
        {
            **{name: (getattr(args, name), "Remove it.") for name in unsupported},
            "fp16": (args.fp16, "Use bf16."),
            "include_num_input_tokens_seen": (
                args.include_num_input_tokens_seen != "no",
                "Remove it.",
            ),
            f"optim={optim!r}": (
                optim.endswith(("lomo", "layerwise")),
                "Choose one that does not update during backward.",
            ),
            "train_sampling_strategy='batch_rebalance'": (
                args.train_sampling_strategy == "batch_rebalance",
                "Use 'random'.",
            ),
            "DataParallel, torchrun or accelerate launch": (
                args.n_gpu > 1 or args.parallel_mode.value == "distributed",
                "Start the script with `shoal run`, and import ShoalTrainer before creating the arguments.",
            ),
        }
    )


def _set_rank(args: TrainingArguments, rank: int) -> None:
    vars(args.distributed_state).update(process_index=rank, local_process_index=rank)


@contextmanager
def _overriding(obj: object, method: str, replacement: object) -> Iterator[None]:
    setattr(obj, method, replacement)
    try:
        yield
    finally:
        delattr(obj, method)


class _TransformersState:
    """The part of a Trainer that joiners, idle workers and checkpoints receive."""

    def __init__(self, trainer: ShoalTrainer) -> None:
        self._trainer = trainer

    def _callbacks(self) -> dict[str, ExportableState]:
        stateful = [
            c for c in self._trainer.callback_handler.callbacks if isinstance(c, ExportableState)
        ]
        return {f"{index}.{type(c).__name__}": c for index, c in enumerate(stateful)}

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "state": {name: getattr(trainer.state, name) for name in _SHARED_FIELDS},
            "totals": {name: getattr(trainer, name) for name in _SHARED_TOTALS},
            "loss": trainer._tr_loss,
            "callbacks": {
                key: c.state().get("attributes", {}) for key, c in self._callbacks().items()
            },
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        trainer = self._trainer
        vars(trainer.state).update(state_dict["state"])
        vars(trainer).update(state_dict["totals"])
        trainer._tr_loss.copy_(state_dict["loss"])
        for key, callback in self._callbacks().items():
            vars(callback).update(state_dict["callbacks"].get(key, {}))
