"""What a search is carried out with: who decides, who trains, who measures, who keeps."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from torch import Tensor

from shoal.engines.contract import Engine
from shoal.storage.study_rows import StudyWriter
from shoal.study.directory import StudyDirectory
from shoal.study.evaluation import SampleOutcomes
from shoal.study.grown import Stored
from shoal.trials.records import Curve, Evaluation, Measured, Outcome, SearchKey, Trial


class Wanting(Protocol):
    """Decides which trials go how far: a search, or a confirmation of its winner."""

    @property
    def finished(self) -> bool:
        """Whether nothing more is wanted."""
        ...

    def wanted(self) -> Mapping[int, int]:
        """Trials by id, and the grid point each is to reach next."""
        ...

    def add(self, trial: int, evaluation: Evaluation) -> None:
        """Hear what was measured there."""
        ...

    def forget(self, trial: int) -> None:
        """Hear that a trial begins anew from step 0."""
        ...

    def outcome(self, trial: int) -> Outcome:
        """How a trial stands, once the whole is finished."""
        ...

    def summary(self) -> dict[str, Any]:
        """What was found out, as JSON values."""
        ...


class Measuring(Protocol):
    """Measures weights at grid points."""

    def evaluate_portion(
        self, engine: Engine, steps: Mapping[int, int]
    ) -> Mapping[int, Evaluation]:
        """The evaluations of trials, by id, at the grid points that the engine has brought them to."""
        ...

    def measure(self, weights: Mapping[str, Tensor], split: str) -> Mapping[str, Measured]:
        """Every metric of a split, whole."""
        ...

    def outcomes(self, trial: int) -> Sequence[SampleOutcomes]:
        """Each validation sample's outcomes at the trial's last evaluation, if that came near a goal."""
        ...

    def forget(self, trial: int) -> None:
        """A trial has ended."""
        ...

    def state_dict(self) -> dict[str, Any]:
        """What it remembers of each trial, as JSON values."""
        ...

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Take that up."""
        ...


class Making(Protocol):
    """Makes what the searches of a study are carried out with."""

    def engine(self, key: SearchKey) -> Engine:
        """A fresh engine for a search."""
        ...

    def measuring(self, key: SearchKey) -> Measuring:
        """A fresh evaluator for a search."""
        ...


@dataclass(frozen=True, kw_only=True)
class Tools:
    """What a search is carried out with.

    Args:
        trials: the trial of an id.
        wanting: decides.
        engine: trains.
        measuring: measures.
        rows: keeps.
        directory: of the study.
        stored: what a smaller search, that was finished, has left.
        void: values of the goals whose S says nothing, from all trials, their curves and the search's end
            (None where it ran short).
    """

    trials: Callable[[int], Trial]
    wanting: Wanting
    engine: Engine
    measuring: Measuring
    rows: StudyWriter
    directory: StudyDirectory
    stored: Stored | None = None
    void: Callable[[Sequence[Trial], Sequence[Curve], int | None], Sequence[float]] = lambda *_: ()
