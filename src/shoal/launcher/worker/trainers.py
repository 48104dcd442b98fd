"""Recognize the trainer that is taking an optimizer step, without importing its framework or an adapter."""

from __future__ import annotations

import sys
import traceback
from typing import Any, NamedTuple

from shoal.integrations.shared.packages import LIGHTNING_PACKAGES

TRAINER_MODULES = {
    "transformers.trainer": "transformers",
    **{f"{package}.trainer.trainer": "lightning" for package in LIGHTNING_PACKAGES},
}
"""The modules that define a ``Trainer``, each with its value of ``--adapt``."""

_DDP_HOOKS = ("_ddp_comm_hook", "_ddp_comm_wrapper", "_model_averaging_period")
_REFUSED_ARGUMENTS = (
    "auto_find_batch_size",
    "enable_jit_checkpoint",
    "parallelism_config",
    "save_on_each_node",
)


class RunningTrainer(NamedTuple):
    framework: str
    trainer: Any

    @property
    def is_adaptable(self) -> bool:
        """Whether ``--adapt`` would accept it. Importing the adapter to ask would change the script."""
        if self.framework == "lightning":
            return _has_plain_strategy(self.trainer)
        return _has_plain_loop(self.trainer)


def find_running_trainer() -> RunningTrainer | None:
    """Return the trainer whose ``train()`` or ``fit()`` this thread is in."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        framework = TRAINER_MODULES.get(frame.f_globals.get("__name__", ""))
        # Reading the locals of the loop itself would keep its first batch alive.
        if framework and frame.f_code.co_qualname in ("Trainer.train", "Trainer.fit"):
            return RunningTrainer(framework, frame.f_locals["self"])
    return None


def _has_plain_strategy(trainer: Any) -> bool:
    strategy = trainer.strategy
    is_plain = type(strategy).__name__ in ("DDPStrategy", "SingleDeviceStrategy")
    has_hook = any(getattr(strategy, name, None) for name in _DDP_HOOKS)
    has_own_precision = getattr(strategy, "_ddp_kwargs", {}).get("mixed_precision")
    return is_plain and not (has_hook or has_own_precision)


def _has_plain_loop(trainer: Any) -> bool:
    arguments = trainer.args
    # Before the oldest version that the adapter supports, the loop had no such method.
    run_epoch = getattr(sys.modules["transformers.trainer"].Trainer, "_run_epoch", None)
    optimizer = str(getattr(arguments.optim, "value", arguments.optim))
    obstacles = (
        run_epoch is None or type(trainer)._run_epoch is not run_epoch,
        getattr(trainer, "is_deepspeed_enabled", False),
        getattr(trainer, "is_fsdp_enabled", False),
        hasattr(trainer, "_buffered_inputs"),  # GRPO and its relatives
        optimizer.endswith(("lomo", "layerwise")),
        getattr(arguments, "train_sampling_strategy", None) == "batch_rebalance",
        getattr(arguments.accelerator_config, "split_batches", False),
        *(getattr(arguments, name, None) for name in _REFUSED_ARGUMENTS),
    )
    return not any(obstacles)
