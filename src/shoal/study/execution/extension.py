"""Searches of a study that asks for more trials or steps than it did when they were finished.

Draws are prefix-stable, so the trials of the smaller search are the first of the larger one. With more of them
S can only fall, and the first ones are known up to kappa times the S they had: they need not be trained again.
The larger search starts from their rows and trains what it lacks. Should it want one of them further than its
rows go (where the goal was not reached, or draws had run out), that trial is trained anew from step 0, as an
attempt of its own: its weights are gone, and two attempts are never mixed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from shoal.study.analysis.tables import StudyTables, read_study
from shoal.study.directory import StudyDirectory
from shoal.study.spec import StudySpec
from shoal.trials.records import CONFIRM, Curve, SearchKey, Trial

FIRST_TRIALS = "first_trials"
"""In ``study.json``: N of the ends that do not say theirs, as earlier versions wrote them."""


@dataclass(frozen=True, kw_only=True)
class Stored:
    """What an earlier, smaller search has left.

    Args:
        curves: of its trials, by id.
        attempts: of which they are, by id.
        end: what it found out.
    """

    curves: Mapping[int, Curve]
    attempts: Mapping[int, str]
    end: Mapping[str, Any]


def first_trials(content: Mapping[str, Any]) -> int:
    """What :data:`FIRST_TRIALS` is or, before the study grew, will be.

    Args:
        content: of ``study.json``.
    """
    return int(content.get(FIRST_TRIALS, content["spec"]["budget"]["trials"]))


class Finished:
    """The ends of a study's searches, as far as they answer what it asks for now, and what the others left.

    Args:
        directory: of the study.
        spec: of the study now.
    """

    def __init__(self, directory: StudyDirectory, spec: StudySpec) -> None:
        self._directory, self._spec = directory, spec
        self._first_trials = first_trials(directory.spec())

    def end_of(self, key: SearchKey) -> dict[str, Any] | None:
        """What a finished search found out; None while it is not finished."""
        end: Any = self._directory.end_of(key)
        if end is None:
            return None
        budget = self._spec.budget
        if end.get("trials_asked", self._first_trials) < budget.feasible:
            return None
        if end["state"] == "short":
            # Draws that were not needed do not matter; those that were not enough do.
            return end if end["draws"] >= budget.draws else None
        return end if end["end"] >= self._horizon(end["goals"][-1]["steps"]) else None

    def _horizon(self, steps: int | None) -> int:
        """How far the trials of a search go that found so many steps to the hardest goal."""
        budget = self._spec.budget
        if steps is None or budget.full:
            return self._spec.steps
        return self._spec.grid.floor(int(min(budget.steps, budget.kappa * steps)))

    def left_by(
        self, key: SearchKey, drawn: Callable[[int], Trial], grid: Sequence[int]
    ) -> Stored | None:
        """What a smaller search has left in the rows; None where there was none.

        Args:
            key: the search.
            drawn: the trial of an id.
            grid: evaluation steps; a trial of which some are missing, because rows were lost, is left out.
        """
        end = self._directory.end_of(key)
        if end is None or key.repeat == CONFIRM or key not in self._tables.searches:
            return None
        data = self._tables[key]
        curves: dict[int, Curve] = {}
        attempts: dict[int, str] = {}
        for trial, curve, attempt in zip(data.trials, data.curves, data.attempts, strict=True):
            steps = [evaluation.step for evaluation in curve.evaluations]
            is_whole = steps and steps == list(grid[: len(steps)])
            if is_whole and drawn(trial.id).address == trial.address:
                curves[trial.id], attempts[trial.id] = curve, attempt
        return Stored(curves=curves, attempts=attempts, end=end)

    @cached_property
    def _tables(self) -> StudyTables:
        """Read once: what others measure meanwhile may be missed, and is measured again then."""
        return read_study(self._directory.path, with_samples=False)
