"""Reuse finished searches when a study is extended with more trials or steps.

Draws are prefix-stable and more trials can only lower S, so the stored curves usually suffice for
the original trials. If one must train beyond its stored rows, it restarts from step 0 as a new
attempt, because its weights are gone.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from shoal.study.analysis.tables import StudyTables, read_study
from shoal.study.directory import StudyDirectory
from shoal.study.spec import StudySpec
from shoal.study.trials.records import CONFIRM, Curve, SearchKey, Trial

FIRST_TRIALS = "first_trials"
"""Key in ``study.json``: N for older search results that do not record their own."""


@dataclass(frozen=True, kw_only=True)
class PreviousSearch:
    """The curves and attempts by trial id, and the result, of a search before its extension."""

    curves: Mapping[int, Curve]
    attempts: Mapping[int, str]
    end: Mapping[str, Any]


def first_trials(content: Mapping[str, Any]) -> int:
    """Return the study's original number of trials, given the content of ``study.json``."""
    return int(content.get(FIRST_TRIALS, content["spec"]["budget"]["trials"]))


class FinishedSearches:
    """Check stored search results against the study's current budget."""

    def __init__(self, directory: StudyDirectory, spec: StudySpec) -> None:
        self._directory, self._spec = directory, spec
        self._first_trials = first_trials(directory.spec())

    def end_of(self, key: SearchKey) -> dict[str, Any] | None:
        """Return a search's result if it satisfies the current budget, else None."""
        end: Any = self._directory.end_of(key)
        if end is None:
            return None
        budget = self._spec.budget
        if end.get("trials_asked", self._first_trials) < budget.feasible:
            return None
        if end["state"] == "short":
            # A higher draw limit matters only to a search that ran out of draws.
            return end if end["draws"] >= budget.draws else None
        return end if end["end"] >= self._horizon(end["goals"][-1]["steps"]) else None

    def _horizon(self, steps: int | None) -> int:
        """Return the horizon of a search that reached its hardest goal at ``steps``."""
        budget = self._spec.budget
        if steps is None or budget.full:
            return self._spec.steps
        return self._spec.grid.floor(int(min(budget.steps, budget.kappa * steps)))

    def load_previous(
        self, key: SearchKey, drawn: Callable[[int], Trial], grid: Sequence[int]
    ) -> PreviousSearch | None:
        """Load a search's earlier trials, if any. Trials with missing rows are omitted."""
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
        return PreviousSearch(curves=curves, attempts=attempts, end=end)

    @cached_property
    def _tables(self) -> StudyTables:
        """Read the tables once. Rows written later are missed and simply measured again."""
        return read_study(self._directory.path)
