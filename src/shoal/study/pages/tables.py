"""The tables of a study's page."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from shoal.report.html import (
    PageTable,
)
from shoal.report.text import format_count, format_number
from shoal.study.analysis.boundaries import RangeLocation
from shoal.study.analysis.confirmation import ConfirmationResult
from shoal.study.analysis.finding import number
from shoal.study.analysis.fit import FitEstimate, TradeoffFit
from shoal.study.analysis.intervals import ConfidenceInterval
from shoal.study.analysis.noise_scale import NoiseScale
from shoal.study.analysis.regimes import RegimeLimit
from shoal.study.analysis.results import GoalAnalysis, StudyAnalysis


def tabulate_steps(goal: GoalAnalysis) -> PageTable:
    confirmed = {(c.curve, c.global_batch): c for c in goal.confirmed}
    void = {(key.curve, key.global_batch, key.repeat) for key in goal.void}
    rows: list[list[str]] = []
    for entry in goal.cells:
        place = (entry.curve, entry.global_batch)
        found = [r for r in goal.rows if (r.curve, r.global_batch) == place]
        valid = [r for r in found if (r.curve, r.global_batch, r.repeat) not in void]
        again = confirmed.get(place)
        flags = sorted({flag for r in found for flag in r.flags})
        rows.append(
            [
                entry.curve,
                f"{entry.global_batch:,}",
                _centre(entry.centre, entry.censored_at),
                _format_interval(entry.interval),
                _range(entry.lowest, entry.highest, entry.censored_at),
                f"{len(entry.steps)} of {len(valid)}",
                _confirmed(again),
                format_number(again.ratio, 3) if again and again.ratio is not None else "–",
                _format_geometric_mean([r.steps_every_second for r in valid]),
                _format_geometric_mean([r.steps_confirmed_by_two for r in valid]),
                "; ".join(flags) or "–",
            ]
        )
    return PageTable(
        id="steps",
        title="Steps to the goal",
        head=[
            "Curve",
            "Batch",
            "S",
            "95 % interval",
            "Range",
            "Reached",
            "S_conf",
            "S_conf / best S",
            "On every 2nd point",
            "Two in a row",
            "Flags",
        ],
        rows=rows,
        note=(
            "S is the best of many trials, so it is optimistic. To predict training time use "
            "S_conf, the median over reruns of the best setting with new seeds. S_conf is "
            "undefined if half of the reruns miss the goal. S also depends on the evaluation "
            "grid: two columns show S with every second evaluation, and S when two consecutive "
            "evaluations must meet the goal (geometric means over repeats)."
        ),
    )


def _confirmed(again: ConfirmationResult | None) -> str:
    if again is None:
        return "–"
    if again.steps is not None:
        return format_count(again.steps)
    seeds = again.steps_of_seeds
    return f"{seeds.count(None)} of {len(seeds)} missed"


def _centre(value: float | None, censored: Sequence[int]) -> str:
    if value is not None:
        return format_count(value)
    return f"> {format_count(min(censored))}" if censored else "–"


def _format_interval(interval: ConfidenceInterval | None) -> str:
    return f"{format_count(interval.low)} to {format_count(interval.high)}" if interval else "–"


def _range(low: float | None, high: float | None, censored: Sequence[int]) -> str:
    if low is None or high is None:
        return "–"
    return f"{format_count(low)} to " + (
        format_count(high) if math.isfinite(high) else f"> {format_count(min(censored))}"
    )


def _format_geometric_mean(values: Sequence[int | None]) -> str:
    known = [value for value in values if value]
    if not known or len(known) < len(values):
        return "–"
    return format_count(math.exp(sum(map(math.log, known)) / len(known)))


def tabulate_late_divergence(study: StudyAnalysis) -> PageTable:
    """Compare S with and without the trials that diverge later."""
    return PageTable(
        id="audit",
        title="Trials that diverge after S",
        head=[
            "Search",
            "S, feasible at S",
            "S, feasible over the budget",
            "Trials that never diverge",
        ],
        rows=[
            [
                str(entry.key),
                format_count(entry.steps or math.nan),
                format_count(entry.steps_of_lasting or math.nan),
                f"{entry.lasting} of {study.settings.budget.feasible}",
            ]
            for entry in study.audits
        ],
        note=(
            "S counts trials that have not diverged by step S. Over the whole budget, a trial "
            "that diverges later is replaced by the next one that does not."
        ),
    )


def tabulate_fits(goal: GoalAnalysis) -> PageTable:
    rows: list[list[str]] = []
    reasons: list[str] = []
    for curve in goal.curves:
        fit, found = goal.fits[curve], goal.regimes[curve]
        if fit is None:
            reasons.append(f"{curve}: fewer than three batches reached the goal.")
            rows.append([curve, *["–"] * 10])
            continue
        if fit.refusal:
            reasons.append(f"{curve}: {fit.refusal}.")
        reasons += [f"Left out: {key} ({why})." for key, why in fit.left_out.items()]
        rows.append(
            [
                curve,
                *(_estimate(e) for e in (fit.s_min, fit.e_min, fit.b_crit)),
                _border(found.perfect_to),
                _border(found.worth_to),
                _border(found.nothing_beyond),
                format_count(found.observed_perfect_to or math.nan),
                format_count(found.observed_least_from or math.nan),
                f"{fit.sigma:.2f}",
                _format_lack_of_fit(fit),
            ]
        )
    return PageTable(
        id="fit",
        title="Trade-off fit",
        head=[
            "Curve",
            "S_min",
            "E_min (samples)",
            "B_crit",
            "Perfect to",
            "Diminishing to",
            "No gain beyond",
            "Observed: perfect to",
            "Observed: minimum from",
            "Spread of ln S",
            "Lack of fit",
        ],
        rows=rows,
        note=" ".join(
            [
                f"{_format_formula(goal)} Scaling is perfect up to 1.2 B0 + 0.2 B_crit (20 % "
                "more samples than at the smallest batch). Diminishing returns extend to 2 "
                "B_crit (the last doubling that saves a quarter of the steps). Beyond 10 "
                "B_crit, steps are within 10 % of their minimum. Parentheses give 95 % profile "
                "intervals. The observed columns use no fit, so noise can change them by "
                "factors of two or more.",
                *reasons,
            ]
        ),
    )


def _format_formula(goal: GoalAnalysis) -> str:
    """Return the fitted formula, with the finite-dataset correction if it was used."""
    samples = next((fit.train_samples for fit in goal.fits.values() if fit is not None), None)
    if samples is None:
        return "S = S_min (1 + B_crit/B)."
    return f"S = S_min (1 + B_crit (1/B - 1/n)), n = {samples:,} training samples."


def _estimate(estimate: FitEstimate) -> str:
    low, high = estimate.profile
    upper = number(high) if math.isfinite(high) else "…"
    return f"{number(estimate.value)}\n({number(low)} to {upper})"


def _border(border: RegimeLimit | None) -> str:
    if border is None:
        return "not resolved"
    if math.isinf(border.value):
        return "> largest batch"
    low, high = border.interval
    return (
        f"{number(border.value)}\n({number(low)} to {number(high) if math.isfinite(high) else '…'})"
    )


def _format_lack_of_fit(fit: TradeoffFit) -> str:
    if fit.lack_of_fit is None:
        return "–"
    word = "evident" if fit.lack_of_fit.is_evident else "none seen"
    return f"{word}\n(p = {fit.lack_of_fit.p_value:.2g})"


def tabulate_comparisons(goal: GoalAnalysis) -> PageTable:
    rows: list[list[str]] = []
    for (one, two), found in goal.comparisons.items():
        for entry in found:
            verdict = str(entry.verdict)
            if entry.repeats_needed:
                verdict += f" (needs {entry.repeats_needed} repeats)"
            if entry.note:
                verdict += f": {entry.note}"
            between = entry.interval
            rows.append(
                [
                    f"{one} / {two}",
                    entry.what,
                    format_number(entry.ratio, 3) if entry.ratio is not None else "–",
                    f"{between.low:.2f} to {between.high:.2f}" if between else "–",
                    verdict,
                ]
            )
    return PageTable(
        id="comparison",
        title="Comparison of curves",
        head=["Curves", "Quantity", "Ratio", "95 % interval", "Verdict"],
        rows=rows,
        note=(
            "Different: the 95 % interval excludes 1. Equivalent: the 90 % interval is within 1/1.25 to 1.25. "
            "One comparison in twenty is called different by chance."
        ),
    )


def tabulate_validation_noise(study: StudyAnalysis) -> PageTable:
    """Tabulate the effect of resampling the validation set on S."""
    return PageTable(
        id="validation",
        title="Validation set noise",
        head=[
            "Curve",
            "Samples",
            "Common shift (sd of ln S)",
            "Residual between searches",
            "Searches",
        ],
        rows=[
            [n.curve, f"{n.samples:,}", f"{n.common:.2f}", f"{n.between:.2f}", str(n.searches)]
            for n in study.curve_noise
        ],
        note=(
            "The validation set is resampled with replacement, using the same draw for all "
            "searches. A common shift does not change the scaling regimes. Four times as many "
            "validation samples halve both values."
        ),
    )


def tabulate_noise_scales(goal: GoalAnalysis, scales: Mapping[str, NoiseScale]) -> PageTable:
    rows: list[list[str]] = []
    for curve, scale in scales.items():
        fit = goal.fits.get(curve)
        usable = fit is not None and fit.is_usable
        verdict = "no usable B_crit to compare with"
        if fit is not None and usable:
            verdict = (
                "within a factor of 10"
                if scale.predicts(fit.b_crit.value)
                else "not within a factor of 10"
            )
        rows.append(
            [
                curve,
                number(scale.value) if math.isfinite(scale.value) else "–",
                f"{format_number(scale.interval.low, 2)} to {format_number(scale.interval.high, 2)}",
                number(fit.b_crit.value) if fit is not None and usable else "–",
                str(scale.measurements),
                verdict,
            ]
        )
    return PageTable(
        id="noise-scale",
        title="The gradient noise scale",
        head=["Curve", "B_simple", "95 % interval", "B_crit", "Measurements", "Verdict"],
        rows=rows,
        note=(
            "B_simple is the trace of the gradient covariance divided by the squared gradient "
            "norm, averaged over equal intervals of log loss along a search's best trial. It "
            "predicts B_crit to an order of magnitude at best, and is only a proxy with "
            "momentum."
        ),
    )


def tabulate_ranges(goal: GoalAnalysis) -> PageTable:
    rows = [
        [
            curve,
            f"{batch:,}",
            edge.parameter,
            edge.words
            if edge.place in (RangeLocation.BOUNDARY, RangeLocation.STABILITY)
            else str(edge.place),
            f"{edge.median:.2f}" if math.isfinite(edge.median) else "–",
            {None: "–", True: "yes", False: "no"}[edge.is_insensitive],
            str(edge.crossers),
        ]
        for (curve, batch), edges in goal.edges.items()
        for edge in edges
    ]
    return PageTable(
        id="edges",
        title="Search ranges",
        head=[
            "Curve",
            "Batch",
            "Parameter",
            "Position",
            "Median of the best",
            "Insensitive",
            "Trials at goal",
        ],
        rows=rows,
        note=(
            "The median position of the five best trials in the search range (0 to 1). At a "
            "boundary, a better setting may lie outside the range. Use shoal study recenter to "
            "get a new range."
        ),
    )
