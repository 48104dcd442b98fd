"""The faults of a step that no retry can mend."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from torch import Tensor, nn

from shoal._support.torch_internals import backward_hooks_of
from shoal.errors import DivergedError, UsageError
from shoal.fleet.state.progress import TrainingProgress
from shoal.fleet.step.attempt import StepAttempt
from shoal.fleet.step.checksum import DATA_MISMATCH

logger = logging.getLogger(__name__)


def raise_unless_retried(attempt: StepAttempt, progress: TrainingProgress) -> None:
    """A lost or leaving peer only causes a retry. These two faults would occur again."""
    if attempt.has_different_data:
        message = DATA_MISMATCH.format(step=progress.step)
        if attempt.style.is_plain:
            message += (
                " All workers must also skip the same batches, and use no_sync() for the same."
            )
        raise UsageError(message)
    if attempt.sums is not None and attempt.sums.nonfinite_losses:
        raise DivergedError(
            f"The loss is not finite at step {progress.step} (sample "
            f"{progress.cursor:,}) in {int(attempt.sums.nonfinite_losses)} micro-batch(es). "
            "All workers stopped before the update, and the last good checkpoint is kept. Try a smaller lr "
            "(with keep_lr=False when resuming), a longer warm-up, or fleet.clip_grad_norm_."
        )


def check_parameters(model: nn.Module, reduced: Sequence[Tensor], *, may_warn: bool) -> None:
    """Refuse a parameter whose gradient no bucket holds. With ``may_warn``, also name a gradient hook."""
    known = set(reduced)
    for name, parameter in model.named_parameters():
        if may_warn and backward_hooks_of(parameter):
            may_warn = False
            logger.warning(
                "The gradient hook of %s sees this worker's share of the global mean, which with "
                "fleet.backward() is smaller than under DDP. To clamp gradients, edit p.grad after "
                "it.",
                name,
            )
        if parameter.requires_grad and parameter not in known:
            raise UsageError(
                f"Parameter {name} was added or replaced after shoal.init, so its gradient "
                "would not be synchronized. Finish building the model before shoal.init, and "
                "load weights without assign=True."
            )
