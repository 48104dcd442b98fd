"""What the adapters refuse in a trainer's settings.

The launcher asks too, before it suggests ``--adapt``. Importing an adapter would change the script, so
nothing here imports a framework, and a setting that an older version lacks counts as unused.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from shoal.errors import UsageError
from shoal.frameworks.packages import LIGHTNING_PACKAGES

Refusals = Mapping[str, tuple[object, str]]
"""Each unsupported option's name, with whether it is in use and what to do instead."""

_TRAINING_ARGUMENTS = (
    "auto_find_batch_size",
    "enable_jit_checkpoint",
    "parallelism_config",
    "save_on_each_node",
)
_TRAINER = "transformers.trainer.Trainer"
_AXOLOTL_TRAINER = "axolotl.core.trainers.base.AxolotlTrainer"
# DDP's settings that change the gradients, by the attribute of DDPStrategy that holds each.
_DDP_HOOKS = {
    "_ddp_comm_hook": "ddp_comm_hook",
    "_ddp_comm_wrapper": "ddp_comm_wrapper",
    "_model_averaging_period": "model_averaging_period",
}
_LIGHTNING_CALLBACKS = {
    "BatchSizeFinder": "Tune in a script of its own, without shoal.",
    "LearningRateFinder": "Tune in a script of its own, without shoal.",
    "GradientAccumulationScheduler": "Set accumulate_grad_batches.",
    "ModelPruning": "Prune after training.",
    "StochasticWeightAveraging": "Use WeightAveraging.",
}


def list_used(options: Refusals) -> list[str]:
    return [name for name, (is_used, _) in options.items() if is_used]


def refuse(options: Refusals) -> None:
    """Raise one error that names every option in use."""
    if used := list_used(options):
        lines = (f"shoal does not support {name}. {options[name][1]}" for name in used)
        raise UsageError("\n".join(lines))


# Hugging Face


def check_backends(args: Any) -> Refusals:
    """Look for libraries that would distribute the model. It works before ``__post_init__``."""

    def is_set(variable: str) -> bool:
        return os.environ.get(variable, "").lower() == "true"

    return {
        "deepspeed": (args.deepspeed or is_set("ACCELERATE_USE_DEEPSPEED"), "Remove it."),
        "fsdp": (
            args.fsdp or is_set("ACCELERATE_USE_FSDP"),
            "Remove it, and shard with `shoal run --replica-size K`.",
        ),
    }


def check_training_arguments(args: Any, *, is_adapted: bool) -> Refusals:
    optim = str(getattr(args.optim, "value", args.optim))
    return {
        **{name: (getattr(args, name, None), "Remove it.") for name in _TRAINING_ARGUMENTS},
        f"optim={optim!r}": (
            optim.endswith(("lomo", "layerwise")),
            "Choose one that does not update during backward.",
        ),
        "train_sampling_strategy='batch_rebalance'": (
            getattr(args, "train_sampling_strategy", None) == "batch_rebalance",
            "Use 'random'.",
        ),
        "split_batches": (
            is_adapted and getattr(args.accelerator_config, "split_batches", False),
            "Remove it, and divide the batch size by the number of workers.",
        ),
    }


def check_trainer_loop(trainer: Any) -> Refusals:
    name = type(trainer).__name__
    owners = [_qualify(kind) for kind in type(trainer).__mro__ if "_run_epoch" in vars(kind)]
    return {
        f"{name}, which regroups its batches and reuses them over several steps": (
            hasattr(trainer, "_buffered_inputs"),  # GRPO and its relatives
            "It runs without the adapter.",
        ),
        # Axolotl's method acts only under balance_labels. A Trainer older than the adapter has none.
        f"{name}, which has its own _run_epoch()": (
            owners not in ([_TRAINER], [_AXOLOTL_TRAINER, _TRAINER]),
            "A change in training_step() or a callback would work.",
        ),
        "balance_labels": (
            _AXOLOTL_TRAINER in owners and getattr(trainer.args, "balance_labels", False),
            "Remove it.",
        ),
    }


def _qualify(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


# Lightning


def name_unsupported_strategy(strategy: Any) -> str:
    """Say why ``--adapt`` cannot replace a strategy or its name. The text is empty if it can."""
    if isinstance(strategy, str):
        is_known = strategy.lower() == "auto" or strategy.lower().startswith("ddp")
        return "" if is_known else f"strategy={strategy!r}"
    if _name_lightning_class(type(strategy)) != "DDPStrategy":
        return type(strategy).__name__
    names = [name for attribute, name in _DDP_HOOKS.items() if getattr(strategy, attribute)]
    if strategy._ddp_kwargs.get("mixed_precision"):
        names.append("mixed_precision")
    return f"DDPStrategy's {' and '.join(names)}" if names else ""


def check_lightning_trainer(trainer: Any) -> Refusals:
    kinds = {_name_lightning_class(kind) for one in trainer.callbacks for kind in type(one).__mro__}
    return {
        "a duration as val_check_interval": (
            not hasattr(trainer, "val_check_interval"),
            "Pass a number of batches.",
        ),
        **{name: (name in kinds, advice) for name, advice in _LIGHTNING_CALLBACKS.items()},
    }


def _name_lightning_class(kind: type) -> str | None:
    """Return the name of one of Lightning's own classes, and None for any other."""
    return kind.__name__ if kind.__module__.startswith(LIGHTNING_PACKAGES) else None
