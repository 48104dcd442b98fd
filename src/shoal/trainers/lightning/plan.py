"""What a Lightning training's first start has fixed, and whether another size can take the same steps."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field
from typing import Any

from torch.nn import Parameter
from torch.utils._pytree import tree_leaves
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from shoal._support.worker_env import worker_env
from shoal.errors import UsageError
from shoal.trainers import tensors
from shoal.trainers.objects import ScriptObjects
from shoal.trainers.options import TrainerOptions
from shoal.trainers.progress import Length
from shoal.trainers.training import SizePlan

_SAMPLED_STEPS = [2**power for power in range(21)]


@dataclass(kw_only=True)
class Plan(SizePlan):
    """Adds what a script may compute from its world size, and how the training has begun.

    Attributes:
        schedule: None, until the trainer has its schedulers.
        checkpoint: The script's own ``ckpt_path``.
    """

    accumulation: int
    schedule: list[str] | None = None
    checkpoint: str | None = None
    started_ns: int = field(default_factory=time.time_ns)

    @property
    def batches(self) -> int:
        """Those of one step, on all ranks together."""
        return self.size * self.accumulation


def make_plan(trainer: Any, first_size: int, size: int, stored: dict[str, Any] | None) -> Plan:
    """Return the stored plan. At its own size, the script's present settings count."""
    accumulation = trainer.accumulate_grad_batches
    if stored is None:
        return Plan(size=first_size, accumulation=accumulation)
    plan = Plan(**stored)
    if size == plan.size:
        plan.accumulation, plan.local_batch, plan.schedule = accumulation, 0, None
    return plan


def find_distributed_sampler(loader: Any) -> Any:
    """Return the loader's, if it is torch's or Lightning's own under a plain ``BatchSampler``."""
    batches = getattr(loader, "batch_sampler", None)
    batches = getattr(batches, "replaced", batches)
    if not isinstance(loader, DataLoader) or type(batches) is not BatchSampler:
        return None
    kind = type(batches.sampler)
    is_lightnings = kind.__name__ == "DistributedSamplerWrapper" and "lightning" in kind.__module__
    return batches.sampler if kind is DistributedSampler or is_lightnings else None


def read_batch_size(loader: Any) -> int:
    """Return 0 if the loader does not tell."""
    return getattr(getattr(loader, "batch_sampler", None), "batch_size", None) or 0


def hold_batch(plan: Plan, options: TrainerOptions, loader: Any, trainer: Any) -> None:
    """Give the plan the local batch, the size and the accumulation of the run's held batch."""
    own = read_batch_size(tree_leaves(loader)[0])
    if not own:
        raise UsageError(
            "A global batch needs a training loader with a batch_size. Set the Trainer's "
            "accumulate_grad_batches instead."
        )
    first_size = worker_env.first_size or plan.size
    plan.local_batch, plan.size, plan.accumulation = options.divide_batch(own, first_size)
    if plan.local_batch != own and find_distributed_sampler(loader) is None:
        raise UsageError(
            f"The training loader makes its own batches of {own} samples. Give the run a global batch "
            "that is always a multiple of that."
        )
    is_manual = not trainer.lightning_module.automatic_optimization
    if is_manual and (plan.accumulation > 1 or options.growth):
        raise UsageError(
            "The module optimizes manually, so Lightning cannot accumulate its gradients. Omit the "
            f"run's global batch, which is then {own * first_size}."
        )


def measure_length(trainer: Any, epoch_batches: int | None, step_batches: int) -> Length:
    """Return the length of a training whose steps have ``step_batches``."""
    max_steps = trainer.max_steps if trainer.max_steps >= 0 else None
    if epoch_batches is not None and (trainer.max_epochs or 0) > 0:
        steps = trainer.max_epochs * math.ceil(epoch_batches / step_batches)
        if max_steps is None or steps <= max_steps:
            return Length(epoch_batches=epoch_batches, steps=steps)
    return Length(epoch_batches=epoch_batches, steps=max_steps, is_in_steps=max_steps is not None)


def explain_fixed_size(trainer: Any) -> str:
    """Return why another accumulation cannot stand in for another size, or an empty string."""
    loader, *others = trainer.fit_loop._combined_loader.flattened
    if not hasattr(trainer.strategy, "num_processes"):
        return "The Trainer has one device. To train on more, start a new run with --world-size."
    if not trainer.lightning_module.automatic_optimization:
        return "The module optimizes manually, so Lightning cannot accumulate its gradients."
    if others or find_distributed_sampler(loader) is None:
        return "No single DistributedSampler divides the training data among the ranks."
    if any(each.interval == "step" and each.frequency > 1 for each in trainer.lr_scheduler_configs):
        return "A scheduler's frequency counts one rank's batches."
    return ""


def sample_trained(trainer: Any, objects: ScriptObjects) -> object:
    """Return some values of all that only an update should change: rates, weights and their averages."""
    found = {path: tensor for path, (_, tensor) in objects.tensors.items()}
    weights = {path: each for path, each in found.items() if isinstance(each, Parameter)}
    # BatchNorm's statistics are shaped like its vectors.
    shapes = {weight.shape for weight in weights.values() if weight.dim() > 1}
    copies = {path: each for path, each in found.items() if each.shape in shapes}
    groups = (group for each in trainer.optimizers for group in getattr(each, "param_groups", ()))
    return [str(group.get("lr")) for group in groups], tensors.sample(weights | copies)


def sample_schedule(trainer: Any) -> list[str]:
    """Describe the functions of the schedulers, which their state lacks and a set-up makes again."""
    values: list[str] = []
    schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
    for scheduler in schedulers:
        schedulers += getattr(scheduler, "_schedulers", ())
        for function in getattr(scheduler, "lr_lambdas", ()):
            values += (_evaluate(function, step) for step in _SAMPLED_STEPS)
    return values


def _evaluate(function: Any, step: int) -> str:
    try:
        return f"{float(function(step)):.9g}"
    except Exception as error:  # The step may be beyond its end.
        return type(error).__name__
