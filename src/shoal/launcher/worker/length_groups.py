"""Keep the order of a ``Trainer`` that groups its samples by length, when ``{accumulation}`` changes.

It sorts within groups whose size follows from one worker's samples per step. With other groups, a resume
would skip its trained steps in another order, and so repeat some samples and lose others.
"""

from __future__ import annotations

import functools
from typing import Any

from shoal._support import private_names
from shoal._support.patches import Patch, Undo

_TRAIN_SAMPLER = Patch(
    "`transformers.Trainer._get_train_sampler`",
    active="In restart mode with `{accumulation}`, at another size than the run's first",
    purpose="A `LengthGroupedSampler` keeps the groups of the first size, and so the order of the samples.",
)


def keep_length_groups(module: Any, first_accumulation: int, accumulation: int) -> Undo:
    """Let the trainers of ``transformers.trainer`` that got ``accumulation`` group as they did at first."""
    private_names.TRAIN_SAMPLER.check()
    if (create := getattr(module.Trainer, "_get_train_sampler", None)) is None:
        return lambda: None

    @functools.wraps(create)
    def create_as_at_first(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        sampler = create(trainer, *args, **kwargs)
        follows_size = trainer.args.gradient_accumulation_steps == accumulation
        if follows_size and isinstance(sampler, module.LengthGroupedSampler):
            sampler.batch_size = sampler.batch_size // accumulation * first_accumulation
        return sampler

    return _TRAIN_SAMPLER.set(module.Trainer, "_get_train_sampler", create_as_at_first)
