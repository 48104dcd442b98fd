"""How S varies: over independent searches, fresh seeds of a winner, and the validation set.

The confidence interval is a t-interval on log S over the searches. S is a minimum, so a bootstrap
over the trials of one search is invalid: it never falls below S. S_conf is the median over the
seeds, and :mod:`shoal.study.confirmation` gives its motivation.

The validation set is bootstrapped from the per-sample outcomes that are stored near each goal. Every
resample is shared by all trials, batch sizes and curves, and S is recomputed from it. Evaluations
far from the goal are left unchanged. Because the noise is shared, it mostly shifts whole curves. Only
the remainder between batch sizes affects the regime limits.

Source: Choi et al. 2019 repeat each search five times and show the range. Shallue et al. 2019 give
no intervals.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from shoal.errors import UsageError
from shoal.study.analysis.grouping import group_pairs
from shoal.study.analysis.search_summary import AnalysisSettings, SearchSummary, cells
from shoal.study.analysis.steps_to_result import NEVER, FeasiblePrefix, TrialEvents, extract_events
from shoal.study.analysis.tables import SampleOutcomes, SearchData
from shoal.study.confirmation import median_with_misses
from shoal.study.trials.records import CONFIRM, Goal, Outcome, SearchKey

RESAMPLES = 200


class ConfidenceInterval(NamedTuple):
    """A closed interval whose ends may be infinite."""

    low: float
    high: float


class PooledSpread(NamedTuple):
    """The pooled standard deviation of log S and its degrees of freedom."""

    sd: float
    freedom: int


@dataclass(frozen=True, kw_only=True)
class RepeatedSteps:
    """S over the repeats of one curve and batch size. Unknown values are None.

    Attributes:
        steps: S of each search that reached the goal.
        censored_at: Horizons of the searches that did not.
        left_out: Names of short and void searches.
        centre: Geometric mean, or the median if any search is censored.
        interval: Confidence interval of the geometric mean.
        highest: Largest S; infinite if any search is censored.
    """

    curve: str
    global_batch: int
    steps: tuple[int, ...]
    censored_at: tuple[int, ...]
    left_out: tuple[str, ...]
    centre: float | None
    interval: ConfidenceInterval | None
    lowest: float | None
    highest: float | None

    @property
    def place(self) -> tuple[str, int]:
        return self.curve, self.global_batch


def mean_interval(
    logs: Sequence[float], *, pooled: PooledSpread | None = None, least_sd: float = 0.0
) -> ConfidenceInterval | None:
    """Return exp(mean -/+ t sd / sqrt(R)) for R natural logs.

    Returns None for one value, or for two without ``pooled``. ``least_sd`` is a floor on the sd,
    because repeats that round to the same grid point are not truly equal.
    """
    from scipy.stats import t as student

    count = len(logs)
    if count < 2 or (count == 2 and pooled is None):
        return None
    sd, freedom = (float(np.std(logs, ddof=1)), count - 1) if pooled is None else pooled
    if freedom < 1:
        return None
    half = float(student.ppf(0.975, freedom)) * max(sd, least_sd) / math.sqrt(count)
    mean = float(np.mean(logs))
    return ConfidenceInterval(math.exp(mean - half), math.exp(mean + half))


def pooled_spread(groups: Iterable[Sequence[float]]) -> PooledSpread | None:
    """Return the pooled within-group sd, or None if no group has two values."""
    squares, freedom = 0.0, 0
    for logs in groups:
        if len(logs) >= 2:
            squares += float(np.var(logs)) * len(logs)
            freedom += len(logs) - 1
    return PooledSpread(math.sqrt(squares / freedom), freedom) if freedom else None


def rounding_sd(summaries: Iterable[SearchSummary]) -> float:
    """Return the sd of log S caused by the grid: the mean spacing over sqrt(12)."""
    widths = [math.log(s.steps / max(s.previous, s.steps / 2)) for s in summaries if s.steps]
    return sum(widths) / len(widths) / math.sqrt(12) if widths else 0.0


def list_log_steps(rows: Iterable[SearchSummary]) -> dict[tuple[str, int], list[float]]:
    """Return ln S of the searches that reached the goal, by curve and batch size."""
    return {
        place: [math.log(max(s.steps, 1)) for s in group if s.steps is not None]
        for place, group in cells(rows).items()
    }


def repeated_steps(
    summaries: Iterable[SearchSummary], *, void: Iterable[object] = ()
) -> list[RepeatedSteps]:
    """Summarize S for each curve and batch size, excluding ``void`` searches.

    Three or more repeats use their own sd. Two use the sd pooled over the curve, if it has at least
    two degrees of freedom. One repeat has no interval.

    Raises:
        UsageError: The summaries have different goals.
    """
    grouped = cells(summaries)
    if len({s.goal for rows in grouped.values() for s in rows}) > 1:
        raise UsageError("Cannot compute intervals over several goals. Select one goal.")
    left = set(void)
    logs = list_log_steps(s for rows in grouped.values() for s in rows if s.key not in left)
    spreads = {
        curve: pooled_spread(values for (c, _), values in logs.items() if c == curve)
        for curve in {place[0] for place in grouped}
    }
    return [_cell(place, rows, spreads[place[0]], left) for place, rows in grouped.items()]


def _cell(
    place: tuple[str, int],
    rows: Sequence[SearchSummary],
    spread: PooledSpread | None,
    left: set[object],
) -> RepeatedSteps:
    counted = [s for s in rows if not s.is_short and s.key not in left]
    steps = tuple(s.steps for s in counted if s.steps is not None)
    censored = tuple(s.censored_at for s in counted if s.is_censored)
    logs = [math.log(max(s, 1)) for s in steps]
    pooled = spread if len(steps) == 2 and spread and spread.freedom >= 2 else None
    interval = (
        None if censored else mean_interval(logs, pooled=pooled, least_sd=rounding_sd(counted))
    )
    centre = math.exp(float(np.mean(logs))) if logs else math.inf
    if censored:  # They count as infinite in the median.
        ordered = sorted([*steps, *(math.inf for _ in censored)])
        centre = math.sqrt(ordered[(len(ordered) - 1) // 2] * ordered[len(ordered) // 2])
    return RepeatedSteps(
        curve=place[0],
        global_batch=place[1],
        steps=steps,
        censored_at=censored,
        left_out=tuple(str(s.key) for s in rows if s not in counted),
        centre=centre if math.isfinite(centre) else None,
        interval=interval,
        lowest=float(min(steps)) if steps else None,
        highest=math.inf if censored else (float(max(steps)) if steps else None),
    )


@dataclass(frozen=True, kw_only=True)
class ConfirmationResult:
    """The result of rerunning one winning setting.

    Attributes:
        steps_of_seeds: First crossing per seed, or None for a miss.
        steps: S_conf, the median with misses counted as infinite; None if that is infinite.
        search_steps: S of the winning search, the smallest at this curve and batch size.
        repeat: Index of that search.
    """

    curve: str
    global_batch: int
    steps_of_seeds: tuple[int | None, ...]
    steps: float | None
    search_steps: int
    repeat: int

    @property
    def ratio(self) -> float | None:
        """S_conf / S, the size of the winner's curse."""
        if self.steps is None or not self.search_steps:
            return None
        return self.steps / self.search_steps


def summarize_confirmations(
    confirmations: Iterable[SearchData], goal: Goal, summaries: Iterable[SearchSummary]
) -> list[ConfirmationResult]:
    """Compute S_conf wherever the winner for ``goal`` was confirmed.

    The winner is the trial with the smallest S over the repeats. Diverged seeds count as misses,
    and running seeds are ignored. There is no result if the seeds stopped at an easier goal.
    """
    best: dict[tuple[str, int], SearchSummary] = {}
    for row in sorted(summaries, key=lambda s: (s.steps or 0, s.key.repeat)):
        if row.steps is not None:
            best.setdefault((row.key.curve, row.key.global_batch), row)
    found: list[ConfirmationResult] = []
    for data in sorted(confirmations, key=lambda d: d.key):
        search = best.get((data.key.curve, data.key.global_batch))
        if data.key.repeat != CONFIRM or search is None:
            continue
        assert search.winner is not None and search.steps is not None
        setting = dict(search.winner.trial.parameters)
        # Later ids belong to a confirmation from before the study was extended.
        drawn = data.draws or len(data.trials)
        seeds = [
            (extract_events(curve, goal), outcome)
            for trial, curve, outcome in zip(
                data.trials[:drawn], data.curves, data.outcomes, strict=False
            )
            if dict(trial.parameters) == setting
            and (outcome is not None or curve.crossing(goal) is not None)
        ]
        steps = tuple(int(events.crossing) if events.is_winner else None for events, _ in seeds)
        if not steps or any(end is Outcome.REACHED and e.crossing == NEVER for e, end in seeds):
            continue
        found.append(
            ConfirmationResult(
                curve=data.key.curve,
                global_batch=data.key.global_batch,
                steps_of_seeds=steps,
                steps=median_with_misses(steps),
                search_steps=search.steps,
                repeat=search.key.repeat,
            )
        )
    return found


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
