"""The interface between a study and the engines that train its trials.

An engine holds trials of one curve and global batch, each at its own step. A trial's weights must
not depend on its slot, on other trials, on how its steps are split over :meth:`Engine.advance`
calls, or on being saved and restored. The tests check this for each engine.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from shoal.study.trials.records import Trial


@dataclass(frozen=True, kw_only=True)
class SavedTrial:
    """The state needed to resume a trial bit for bit.

    Attributes:
        step: Completed optimizer steps.
        tensors: Contiguous CPU copies of the parameters (``p/NAME``), buffers (``b/NAME``) and
            optimizer state (``o/SLOT/NAME``), without a trial dimension.
        first_loss: Training loss of step 0, or NaN before it.
        recent_loss: Mean training loss of the last ``advance`` call, or NaN before it.
    """

    step: int
    tensors: Mapping[str, Tensor]
    first_loss: float
    recent_loss: float


class TunedWeights(dict[str, Tensor]):
    """Weights by name, with the values that their model was built with; see ``Workload.tuned``."""

    def __init__(self, weights: Mapping[str, Tensor], tuned: Mapping[str, float]) -> None:
        super().__init__(weights)
        self.tuned = tuned


class Engine(Protocol):
    """Trains trials of one workload, optimizer and global batch."""

    @property
    def name(self) -> str:
        """The name stored with each trial, such as ``pool`` or ``vmap``."""
        ...

    def admit(self, trial: Trial, saved: SavedTrial | None = None) -> None:
        """Add a trial, initialized from its seed or restored from ``saved``.

        Raises:
            ValueError: The engine already has a trial with this id.
        """
        ...

    def advance(self, targets: Mapping[int, int]) -> None:
        """Train each trial id to its target step.

        The engine may stop updating a trial with a non-finite loss, whose ``recent_loss`` must then
        be non-finite too.
        """
        ...

    def portions(self, trials: Sequence[int]) -> Sequence[Sequence[int]]:
        """Split trials into groups for one ``advance`` call each.

        Callers can evaluate, save or stop only between calls, so groups should be no larger than
        efficiency requires.
        """
        ...

    def step(self, trial: int) -> int:
        """Return the trial's completed optimizer steps."""
        ...

    def losses(self, trial: int) -> tuple[float, float]:
        """Return (first_loss, recent_loss), as defined in :class:`SavedTrial`."""
        ...

    def weights(self, trial: int) -> Mapping[str, Tensor]:
        """Return parameters and buffers by name. They are read-only and valid until the next call."""
        ...

    def outputs(self, trials: Sequence[int], inputs: Tensor) -> Tensor | None:
        """Run several trials' models on the same inputs (on the engine's device), without side
        effects.

        Returns:
            Shape (trials, samples, ...), valid until the next call. None if the engine has no
                faster way than running the models one by one.
        """
        ...

    def save(self, trial: int) -> SavedTrial:
        """Return an independent copy of the trial's state."""
        ...

    def release(self, trial: int) -> None:
        """Remove a trial and free its slot."""
        ...
