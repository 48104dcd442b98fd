"""Keep a training's steps those of its first size: the same samples, the same rates and the same number."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import Any

from torch.distributed.tensor import DTensor

from shoal._support import private_names
from shoal._support.created_files import digest_arguments
from shoal.errors import UsageError
from shoal.trainers.options import TrainerOptions
from shoal.trainers.training import SizePlan

# A script may compute these from its world size.
_PLANNED_ARGUMENTS = (
    *("per_device_train_batch_size", "gradient_accumulation_steps", "num_train_epochs"),
    *("max_steps", "learning_rate", "warmup_steps", "lr_scheduler_kwargs"),
    *("logging_steps", "eval_steps", "save_steps"),
)


@dataclass(kw_only=True)
class Plan(SizePlan):
    """Adds what a script may compute from its world size, and how the training has begun.

    Attributes:
        command: A digest of the command that gave the ``arguments``.
        steps: Those of an epoch and of the whole training, once they are known.
        checkpoint, state: The script's own ``resume_from_checkpoint``, and its ``trainer_state.json``.
        extra_steps: Those that a converted training has added, with smaller batches.
        least_epochs: Those that it needs after such a training's steps with larger batches.
    """

    command: str
    arguments: dict[str, Any]
    steps: tuple[int, int] | None = None
    checkpoint: str | None = None
    state: str | None = None
    extra_steps: int = 0
    least_epochs: int = 0

    @property
    def batches(self) -> int:
        """Those of one step, on all ranks together."""
        return self.size * self.arguments["gradient_accumulation_steps"]


def set_arguments(trainer: Any, options: TrainerOptions, first_size: int) -> int:
    """Give the trainer the run's length and held batch, and return the size for which they are set."""
    args = trainer.args
    if trainer.is_deepspeed_enabled and (options.policy or options.changes_rates):
        raise UsageError(
            "DeepSpeed has its own batch and rates, which shoal's options cannot change. Set them in its "
            "configuration."
        )
    args.max_steps = options.overrides.max_steps or args.max_steps
    if options.held_batch is None:
        return first_size
    local_batch, size, accumulation = options.divide_batch(args.train_batch_size, first_size)
    args.per_device_train_batch_size = trainer._train_batch_size = local_batch
    args.gradient_accumulation_steps = accumulation
    return size


def make_plan(args: Any, first_size: int, size: int, stored: dict[str, Any] | None) -> Plan:
    """Return the stored plan, with what the user has changed since."""
    arguments = {name: getattr(args, name) for name in _PLANNED_ARGUMENTS if hasattr(args, name)}
    command = digest_arguments(sys.argv)
    plan = Plan(**stored) if stored else Plan(size=first_size, command=command, arguments=arguments)
    if size != plan.size:  # The position in the data counts the first batches.
        arguments |= {name: plan.arguments[name] for name in _PLANNED_ARGUMENTS[:2]}
    if size == plan.size or command != plan.command:
        plan.command, plan.arguments, plan.steps = command, arguments, None
    plan.local_batch = plan.arguments["per_device_train_batch_size"]
    return plan


def is_sharded(trainer: Any) -> bool:
    """Return whether no single rank has the whole state."""
    has_shards = any(isinstance(weight, DTensor) for weight in trainer.model.parameters())
    return has_shards or trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled


def explain_fixed_size(trainer: Any, *, has_replicas: bool) -> str:
    """Return why another accumulation cannot stand in for another size, or an empty string."""
    if is_sharded(trainer) and not has_replicas:
        return "The trainer divides its state among its ranks."
    if trainer.get_total_train_batch_size(trainer.args) != _count_samples(trainer):
        return "Several of the trainer's ranks share each batch."
    if trainer.accelerator.split_batches:
        return "The trainer splits each batch among its ranks."
    for names in private_names.TRL_TRAINERS:
        names.check_if_imported()
    if hasattr(trainer, "_buffered_inputs"):
        return "The trainer keeps each rank's batches between steps."
    return ""


def _count_samples(trainer: Any) -> int:
    args = trainer.args
    return trainer._train_batch_size * args.gradient_accumulation_steps * args.world_size
