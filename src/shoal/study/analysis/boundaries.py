"""Detect optima at the boundary of a search range, and propose a new range.

A parameter is at a *boundary* if the median unit coordinate of the five best trials is outside
[0.1, 0.9]. If most trials beyond that median diverged, it is at a *stability limit* instead, and a
wider range would not help. A parameter is *insensitive* if the best trials are spread uniformly. A
search whose decay length is at the lower boundary is *void*: its S reflects the range rather than
the batch size.

Source: Shallue et al. 2019 check boundaries visually. The same group's tuning playbook
distinguishes boundaries from stability limits.

Deviates: The winner's coordinate alone is not used. For an insensitive parameter it falls outside
[0.05, 0.95] by chance in one search out of ten.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Literal

import numpy as np

from shoal.study.analysis.search_summary import (
    AnalysisSettings,
    SearchSummary,
    TrialSummary,
    cells,
    summary_of_curves,
)
from shoal.study.spec import StudySpec
from shoal.study.trials.records import Curve, SearchKey, Trial
from shoal.study.trials.space import Integer, Scale, Space

BEST = 5
INNER = (0.1, 0.9)
MOSTLY = 0.5
FEWEST_BEYOND = 3
DECAYS = ("decay_steps", "learning_rate_decay_steps")

Side = Literal["lower", "upper"]


class RangeLocation(StrEnum):
    """The location of a parameter's best values within its range."""

    INSIDE = "inside"
    BOUNDARY = "boundary"
    """A better value may lie outside the range."""
    STABILITY = "stability limit"
    """Training diverges beyond these values, so a wider range would not help."""
    UNKNOWN = "unknown"
    """Fewer than five trials reached the goal."""


@dataclass(frozen=True, kw_only=True)
class BoundaryCheck:
    """The boundary check of one parameter, for one search or all repeats at a batch size.

    Attributes:
        median: Median unit coordinate of the best trials, or NaN if unknown.
        crossers: Number of feasible trials that reached the goal.
        is_insensitive: None if there are too few trials to tell.
    """

    parameter: str
    place: RangeLocation = RangeLocation.UNKNOWN
    side: Side | None = None
    median: float = math.nan
    crossers: int
    is_insensitive: bool | None = None

    @property
    def words(self) -> str:
        """A short description, such as ``boundary: lr at its upper side``."""
        if self.side is None:
            remark = " (insensitive)" if self.is_insensitive else ""
            return f"{self.parameter} {self.place}{remark}"
        return f"{self.place}: {self.parameter} at its {self.side} side"


def check_search_boundaries(
    search: SearchSummary, parameters: Sequence[str]
) -> list[BoundaryCheck]:
    """Check each parameter of a search. ``parameters`` is in unit-coordinate order."""
    best = search.best(BEST)
    crossers = len(search.best(len(search.trials)))
    found: list[BoundaryCheck] = []
    for axis, parameter in enumerate(parameters):
        check = BoundaryCheck(parameter=parameter, crossers=crossers)
        units = [_unit(trial, axis) for trial in best]
        is_known = len(units) == BEST and not any(map(math.isnan, units))
        found.append(_locate(check, [search], axis, units) if is_known else check)
    return found


def _unit(trial: TrialSummary, axis: int) -> float:
    unit = trial.trial.unit
    return unit[axis] if axis < len(unit) else math.nan


def _locate(
    check: BoundaryCheck, searches: Sequence[SearchSummary], axis: int, units: Sequence[float]
) -> BoundaryCheck:
    """Complete a check with the location of the median of ``units``."""
    median = float(np.median(units))
    if INNER[0] <= median <= INNER[1]:
        return replace(check, place=RangeLocation.INSIDE, median=median)
    side: Side = "upper" if median > INNER[1] else "lower"
    drawn = [(_unit(t, axis), t.diverged is not None) for s in searches for t in s.trials]
    beyond = [diverged for u, diverged in drawn if (u > median if side == "upper" else u < median)]
    is_unstable = len(beyond) >= FEWEST_BEYOND and sum(beyond) > MOSTLY * len(beyond)
    place = RangeLocation.STABILITY if is_unstable else RangeLocation.BOUNDARY
    return replace(check, place=place, side=side, median=median)


def check_boundaries(
    summaries: Iterable[SearchSummary], parameters: Mapping[str, Sequence[str]]
) -> dict[tuple[str, int], list[BoundaryCheck]]:
    """Check each curve and batch size over its repeats, for one goal.

    The median of the per-search medians makes the check robust to one outlier. ``parameters`` lists
    each curve's parameter names in unit-coordinate order.
    """
    found: dict[tuple[str, int], list[BoundaryCheck]] = {}
    for place, searches in cells(summaries).items():
        names = parameters[place[0]]
        each = [check_search_boundaries(search, names) for search in searches]
        found[place] = [
            _combine_repeats(searches, [edges[axis] for edges in each], axis)
            for axis in range(len(names))
        ]
    return found


def _combine_repeats(
    searches: Sequence[SearchSummary], edges: Sequence[BoundaryCheck], axis: int
) -> BoundaryCheck:
    check = BoundaryCheck(parameter=edges[0].parameter, crossers=sum(e.crossers for e in edges))
    known = [i for i, edge in enumerate(edges) if edge.place is not RangeLocation.UNKNOWN]
    if not known:
        return check
    best = [t.trial.unit[axis] for i in known for t in searches[i].best(BEST)]
    check = replace(check, is_insensitive=_is_insensitive(best) if len(best) >= 2 * BEST else None)
    return _locate(check, [searches[i] for i in known], axis, [edges[i].median for i in known])


def _is_insensitive(coordinates: Sequence[float]) -> bool:
    """Test whether the coordinates are widely spread and consistent with U[0, 1)."""
    from scipy.stats import kstest

    low, high = np.quantile(coordinates, [0.25, 0.75])
    return bool(high - low > 0.3 and float(kstest(coordinates, "uniform").pvalue) > 0.05)


def find_boundary_searches(
    summaries: Iterable[SearchSummary], parameters: Mapping[str, Sequence[str]]
) -> dict[SearchKey, str]:
    """Return the searches at a boundary, with reasons. The fit excludes them.

    A search counts only if the median over all repeats is on the same side, because a single search
    can be flagged by chance.
    """
    rows = list(summaries)
    together = check_boundaries(rows, parameters)
    limited: dict[SearchKey, str] = {}
    for search in rows:
        cell = together[(search.key.curve, search.key.global_batch)]
        own = check_search_boundaries(search, parameters[search.key.curve])
        reasons = [
            a.words
            for a, b in zip(own, cell, strict=True)
            if a.place is b.place is RangeLocation.BOUNDARY and a.side == b.side
        ]
        if reasons:
            limited[search.key] = "; ".join(reasons)
    return limited


def find_invalid_searches(
    summaries: Iterable[SearchSummary], parameters: Mapping[str, Sequence[str]]
) -> list[SearchKey]:
    """Return the searches whose best decay length is at the lower boundary."""
    return [
        search.key
        for search in summaries
        if any(
            e.parameter in DECAYS and e.place is RangeLocation.BOUNDARY and e.side == "lower"
            for e in check_search_boundaries(search, parameters[search.key.curve])
        )
    ]


def find_invalid_goals(
    spec: StudySpec,
    key: SearchKey,
    trials: Sequence[Trial],
    curves: Sequence[Curve],
    end: int | None,
) -> list[float]:
    """Return the goal values for which a search is void.

    ``trials`` and ``curves`` are in id order. ``end`` is the horizon, or None for a short search.
    """
    names = list(spec.curves[key.curve].space)
    if not set(names) & set(DECAYS):
        return []
    settings = AnalysisSettings(
        goals=spec.goals, budget=spec.budget, grid=spec.grid.points(spec.budget.steps)
    )
    return [
        goal.value
        for goal in spec.goals
        if find_invalid_searches(
            [summary_of_curves(key, trials, curves, goal, settings, end=end)], {key.curve: names}
        )
    ]


@dataclass(frozen=True, kw_only=True)
class SpaceProposal:
    """A proposed search space for one curve and batch size.

    Attributes:
        changes: One line per changed parameter.
        kept: Reasons why other flagged parameters are unchanged.
    """

    curve: str
    global_batch: int
    space: Space
    changes: tuple[str, ...]
    kept: tuple[str, ...] = ()


def recenter(
    place: tuple[str, int],
    space: Space,
    edges: Sequence[BoundaryCheck],
    *,
    how: Literal["move", "widen"] = "move",
) -> SpaceProposal:
    """Propose new ranges for the parameters at a boundary. Discrete parameters never change.

    Args:
        place: Curve name and global batch size.
        edges: One check per parameter of ``space``.
        how: "move" centers a range of the same width on the median of the best trials. "widen" adds
            a decade on the boundary side, or doubles a linear range.
    """
    scales: dict[str, Scale] = {}
    changes: list[str] = []
    kept: list[str] = []
    for edge, (name, scale) in zip(edges, space.items(), strict=True):
        scales[name] = scale
        if edge.place is RangeLocation.STABILITY:
            kept.append(
                f"{name}: most trials beyond the best values diverged, so a wider range would not "
                "help"
            )
        if edge.place is not RangeLocation.BOUNDARY or edge.side is None:
            continue
        if how == "move":
            moved = scale.window(edge.median - 0.5, edge.median + 0.5)
        else:
            more = _decade(scale)
            low, high = (0.0, 1 + more) if edge.side == "upper" else (-more, 1.0)
            moved = scale.window(low, high)
        if moved == scale:
            kept.append(f"{name}: it cannot be moved further to the {edge.side} side")
            continue
        scales[name] = moved
        changes.append(
            f"{name}: {scale.min:.4g} ... {scale.max:.4g} becomes {moved.min:.4g} ... {moved.max:.4g}"
        )
    return SpaceProposal(
        curve=place[0],
        global_batch=place[1],
        space=Space(scales),
        changes=tuple(changes),
        kept=tuple(kept),
    )


def _decade(scale: Scale) -> float:
    """Return the width of a decade in unit coordinates, or 1 for a linear scale."""
    if isinstance(scale, Integer) and scale.log:
        return 1 / math.log10((scale.max + 1) / scale.min)
    return getattr(scale, "decade", 1.0)
