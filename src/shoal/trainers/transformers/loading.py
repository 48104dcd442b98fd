"""Choose what ``Trainer`` loads: the script's own checkpoint at the first start, and later the run's."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import get_last_checkpoint

from shoal.frameworks.attributes import patching
from shoal.trainers.training import RestartedTraining
from shoal.trainers.transformers import plan as plans
from shoal.trainers.transformers import state as states


class CheckpointLoader:
    """Its ``load_`` methods wrap those of the trainer."""

    def __init__(self, trainer: Any, training: RestartedTraining[plans.Plan]) -> None:
        self._trainer = trainer
        self._saved = training.saved
        self._plan = training.plan

    def choose_own(self, requested: Any) -> Any:
        """The script's ``resume_from_checkpoint`` counts only at the training's first start."""
        plan = self._plan
        if self._saved is not None and (plan.checkpoint is None or os.path.isdir(plan.checkpoint)):
            return plan.checkpoint
        if requested is True:
            requested = get_last_checkpoint(self._trainer.args.output_dir) or True
        if requested and requested is not True and (Path(requested) / TRAINER_STATE_NAME).is_file():
            plan.state = (Path(requested) / TRAINER_STATE_NAME).read_text()
        plan.checkpoint = str(requested) if requested else None
        return requested

    def load_as_at_first(self, load: Callable[..., None], directory: str, *args: Any) -> None:
        assert self._saved is not None
        is_runs = Path(directory).is_relative_to(self._saved.tree)
        if is_runs and self._plan.checkpoint and os.path.isdir(self._plan.checkpoint):
            load(self._plan.checkpoint, *args)
        if not is_runs or states.has_own_files(self._trainer):
            load(directory, *args)

    def load_optimizer(self, load: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """transformers 5.6 maps the state to a rank's ``cpu:0``, which ``torch.load`` refuses."""
        with ExitStack() as stack:
            if self._trainer.args.device.type == "cpu":
                device = torch.device("cpu")
                stack.enter_context(patching(self._trainer.args, _setup_devices=device))
            load(*args, **kwargs)
