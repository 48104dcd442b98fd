"""Recognize the trainer that is taking an optimizer step, without importing its framework or an adapter."""

from __future__ import annotations

import sys
import traceback
from typing import Any, NamedTuple

from shoal.frameworks.packages import LIGHTNING_PACKAGES

TRAINER_MODULES = {
    "transformers.trainer": "transformers",
    **{f"{package}.trainer.trainer": "lightning" for package in LIGHTNING_PACKAGES},
}
"""The modules that define a ``Trainer``, each with its value of ``--adapt``."""


class RunningTrainer(NamedTuple):
    framework: str
    trainer: Any

    @property
    def is_adaptable(self) -> bool:
        """Whether ``--adapt`` would accept it."""
        return self.framework != "lightning" or _has_plain_strategy(self.trainer)


def find_running_trainer() -> RunningTrainer | None:
    """Return the trainer whose ``train()`` or ``fit()`` this thread is in."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        framework = TRAINER_MODULES.get(frame.f_globals.get("__name__", ""))
        # Reading the locals of the loop itself would keep its first batch alive.
        if framework and frame.f_code.co_qualname in ("Trainer.train", "Trainer.fit"):
            return RunningTrainer(framework, frame.f_locals["self"])
    return None


def _has_plain_strategy(trainer: Any) -> bool:
    kinds = {kind.__name__ for kind in type(trainer.strategy).__mro__}
    is_plain = bool(kinds & {"DDPStrategy", "SingleDeviceStrategy"})
    starts_processes = getattr(trainer.strategy, "_start_method", "popen") != "popen"
    return is_plain and "DeepSpeedStrategy" not in kinds and not starts_processes
