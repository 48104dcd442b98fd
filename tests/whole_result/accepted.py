"""The differences from torchrun that are no fault. At a fixed size, only times are.

The other entries would hide faults there. They are for a run whose size has changed, or for a port.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass

from shoal.check.files.differences import Difference, Kind
from shoal.check.files.tolerances import (
    differ_in_figures,
    get_last_name,
    is_partial_mean,
    is_rounding,
    is_time,
)

_TRAINED = re.compile(r"(^|[-_/])(train|training)($|[-_/])|_epoch$")


@dataclass(frozen=True)
class Entry:
    """An accepted difference. ``covers`` tells whether a difference is of this kind."""

    name: str
    reason: str
    covers: Callable[[Difference], bool]


def _is_mean_of_training(difference: Difference) -> bool:
    """A tool's history may name a mean anywhere in the path, as a pickled table does."""
    is_named = any(_TRAINED.search(key) for key in difference.keys if isinstance(key, str))
    is_step = get_last_name(difference).endswith("_step")
    return is_partial_mean(difference) or (
        differ_in_figures(difference) and is_named and not is_step
    )


def _counts_validation_batches(difference: Difference) -> bool:
    return (
        "epoch_loop.val_loop.batch_progress" in difference.keys and difference.kind is Kind.CHANGED
    )


TIMES = Entry("Times", "Each run has its own durations, dates and dated names.", is_time)
ROUNDING = Entry("Rounding", "Gradients are added in another order.", is_rounding)
MEANS = Entry("Training means", "A tool's own means follow the size.", _is_mean_of_training)
VALIDATION_COUNTERS = Entry(
    "A validation's counters", "Lightning counts one rank's batches.", _counts_validation_batches
)
FOLLOW_THE_SIZE = (MEANS, VALIDATION_COUNTERS)
