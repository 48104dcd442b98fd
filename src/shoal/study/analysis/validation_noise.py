"""Bootstrap the validation set to estimate its effect on S.

Per-sample outcomes are stored near each goal. Every resample is shared by all trials, batch sizes
and curves, and S is recomputed from it. Evaluations far from the goal are left unchanged.

Because the noise is shared, it mostly shifts whole curves. Only the remainder between batch sizes
affects the regime limits.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from shoal.study.analysis.grouping import group_pairs
from shoal.study.analysis.search_summary import AnalysisSettings, SearchSummary
from shoal.study.analysis.steps_to_result import NEVER, FeasiblePrefix, TrialEvents
from shoal.study.analysis.tables import SampleOutcomes, SearchData
from shoal.study.trials.records import Goal, SearchKey

RESAMPLES = 200


@dataclass(frozen=True, kw_only=True)
class ValidationNoise:
    """A search's sd of ln S over the resamples that reached the goal; NaN below two."""

    key: SearchKey
    sd: float


@dataclass(frozen=True, kw_only=True)
class CurveNoise:
    """The effect of validation noise on a curve.

    Attributes:
        common: The sd of the mean ln S over all searches.
        between: RMS of the per-search remainder.
        samples: Size of the validation set.
    """

    curve: str
    common: float
    between: float
    samples: int
    searches: int


def validation_noise(
    searches: Iterable[tuple[SearchData, SearchSummary]],
    samples: Mapping[SearchKey, Sequence[SampleOutcomes]],
    settings: AnalysisSettings,
) -> tuple[list[ValidationNoise], list[CurveNoise]]:
    """Resample the validation set jointly for all searches of one goal.

    Returns:
        One entry per search that has S and per-sample outcomes, and one per curve with at least two
        such searches.
    """
    drawn: dict[int, np.ndarray] = {}
    noises: list[ValidationNoise] = []
    logs: dict[SearchKey, np.ndarray] = {}
    sizes: dict[str, int] = {}
    for data, summary in searches:
        mine = [s for s in samples.get(data.key, ()) if s.metric == summary.goal.metric]
        if summary.steps is None or not mine or settings.grid is None:
            continue
        count = len(mine[0].values)
        if count not in drawn:
            random = np.random.default_rng(0)
            drawn[count] = random.multinomial(count, np.full(count, 1 / count), size=RESAMPLES)
        steps = _resampled(data, summary, mine, drawn[count], settings)
        logs[data.key] = np.log(np.maximum(steps, 1))
        reached = logs[data.key][np.isfinite(steps)]
        sd = float(np.std(reached, ddof=1)) if len(reached) > 1 else math.nan
        noises.append(ValidationNoise(key=data.key, sd=sd))
        sizes[data.key.curve] = count
    return noises, _by_curve(logs, sizes)


def _resampled(
    data: SearchData,
    summary: SearchSummary,
    samples: Sequence[SampleOutcomes],
    drawn: np.ndarray,
    settings: AnalysisSettings,
) -> np.ndarray:
    """Return S for each resample; infinite if the goal was missed."""
    goal, end = summary.goal, summary.end
    by_trial = group_pairs((outcome.trial, outcome) for outcome in samples if outcome.step <= end)
    crossings = np.full((len(drawn), data.trials[-1].id + 1), NEVER)
    diverged = np.full(data.trials[-1].id + 1, NEVER)
    for trial, curve in zip(data.trials, data.curves, strict=True):
        mine = by_trial.get(trial.id, [])
        on_file = {outcome.step for outcome in mine}
        unchanged = (
            e.step
            for e in curve.evaluations
            if e.step <= end and e.step not in on_file and goal.metric in e.metrics
            if goal.is_met_by(e.metrics[goal.metric])
        )
        crossings[:, trial.id] = np.minimum(next(unchanged, NEVER), _first_met(mine, drawn, goal))
        at = curve.diverged_at
        diverged[trial.id] = NEVER if at is None or at > end else at
    draws = max(len(diverged), settings.budget.feasible)
    found = np.empty(len(drawn))
    for place, row in enumerate(crossings):
        marks = [
            TrialEvents(c, d, end) for c, d in zip(row.tolist(), diverged.tolist(), strict=True)
        ]
        prefix = FeasiblePrefix.of(marks, summary.feasible, draws)
        is_known = prefix.result < prefix.short_from and prefix.result <= end
        found[place] = prefix.result if is_known else NEVER
    return found


def _first_met(mine: Sequence[SampleOutcomes], drawn: np.ndarray, goal: Goal) -> np.ndarray:
    if not mine:
        return np.full(len(drawn), NEVER)
    values = np.stack([outcome.values for outcome in mine]).astype(np.float64)
    means = drawn @ values.T / values.shape[1]
    met = means > goal.value if goal.larger_is_better else means < goal.value
    steps = np.array([outcome.step for outcome in mine], dtype=np.float64)
    return np.where(met, steps, NEVER).min(axis=1)


def _by_curve(logs: Mapping[SearchKey, np.ndarray], sizes: Mapping[str, int]) -> list[CurveNoise]:
    found: list[CurveNoise] = []
    for curve in sorted(sizes):
        rows = np.stack([values for key, values in logs.items() if key.curve == curve])
        # Keep only the resamples in which every search reaches the goal.
        rows = rows[:, np.isfinite(rows).all(axis=0)]
        if len(rows) < 2 or rows.shape[1] < 2:
            continue
        centred = rows - rows.mean(axis=1, keepdims=True)
        common = centred.mean(axis=0)
        left = centred - common
        found.append(
            CurveNoise(
                curve=curve,
                common=float(np.std(common, ddof=1)),
                between=float(np.sqrt(np.mean(left**2))),
                samples=sizes[curve],
                searches=len(rows),
            )
        )
    return found
