"""Follow a Hugging Face script's set-up, which may create its arguments before it imports ``Trainer``.

This module imports nothing of transformers, because it is imported in the middle of those imports.
"""

from __future__ import annotations

import functools
from typing import Any

from shoal.study.scripts.trainers.trial import TRAINER_TRIAL, TrainerTrial, create_group_of_one


def watch_arguments(module: Any, trial: TrainerTrial) -> None:
    """Under torchrun, a script has its process group once it has created its ``TrainingArguments``."""
    finish = module.TrainingArguments.__post_init__

    @functools.wraps(finish)
    def finish_with_group(args: Any) -> None:
        finish(args)
        create_group_of_one(args.device)

    TRAINER_TRIAL.set(module.TrainingArguments, "__post_init__", finish_with_group)
