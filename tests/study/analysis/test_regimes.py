"""Fitted and observed scaling regimes, and their summary sentences."""

from __future__ import annotations

import math
import re

import pytest

from shoal.errors import UsageError
from shoal.study.analysis.fit import fit_curve
from shoal.study.analysis.intervals import repeated_steps
from shoal.study.analysis.regimes import (
    describe_regimes,
    find_regimes,
    format_batch_size,
    observed_least_from,
    observed_perfect_to,
)
from tests.study.analysis.test_fit import POWERS, curve, made


def found(rows):
    fit, cells = fit_curve(rows), repeated_steps(rows)
    borders = find_regimes(fit, cells)
    return borders, describe_regimes(borders, fit, cells)


def test_borders_follow_the_fit():
    rows = curve(POWERS, repeats=3, sd=0.02)
    fit = fit_curve(rows)
    borders = find_regimes(fit, repeated_steps(rows))
    assert fit is not None and borders.perfect_to is not None
    assert borders.perfect_to.value == pytest.approx(1.2 * 1 + 0.2 * fit.b_crit.value)
    assert borders.perfect_to.interval.low == pytest.approx(1.2 + 0.2 * fit.b_crit.profile.low)
    assert borders.worth_to is not None
    assert borders.worth_to.value == pytest.approx(2 * fit.b_crit.value)
    assert borders.nothing_beyond is not None
    assert borders.nothing_beyond.value == pytest.approx(10 * fit.b_crit.value)
    assert borders.perfect_to.is_resolved_by_batches
    # The last doubling that saves a quarter of the steps, and 20 % more samples than at B0.
    assert fit.steps(2 * fit.b_crit.value) / fit.steps(fit.b_crit.value) == pytest.approx(0.75)
    edge = borders.perfect_to.value
    assert edge * fit.steps(edge) / fit.steps(1) == pytest.approx(1.2, rel=0.01)


def test_b_max_must_be_within_the_measured_range():
    rows = curve(POWERS[:9], repeats=3, sd=0.02)  # to 256 = 4 B_crit
    borders, (lead, _) = found(rows)
    assert borders.nothing_beyond is not None and math.isinf(borders.nothing_beyond.value)
    assert "still falling at the largest batch, 256" in lead


def test_sparse_batches_do_not_resolve_a_border():
    rows = curve([1, 4, 16, 64, 256, 1024], repeats=3, sd=0.02)
    borders, (_, rest) = found(rows)
    assert borders.perfect_to is not None and not borders.perfect_to.is_resolved_by_batches
    assert "more than a factor 2 apart" in rest


def test_observed_limits():
    steps = {1: 100.0, 2: 50.0, 4: 29.0, 8: 16.0, 16: 11.0, 32: 10.2, 64: 10.0}
    assert observed_perfect_to(steps) == 4  # 8 * 16 = 128 > 1.2 * 100
    assert observed_least_from(steps) == 16  # exactly 1.1 times the least counts
    assert observed_least_from({1: 100.0, 2: 60.0}) is None
    assert observed_perfect_to({}) is None and observed_least_from({}) is None
    # Perfect scaling ends at the first violation, even if a later batch size passes.
    assert observed_perfect_to({1: 100.0, 2: 70.0, 4: 26.0}) == 1


def test_finding_reports_the_regimes():
    rows = curve([2**k for k in range(13)], repeats=5, sd=0.03, b_crit=150)
    borders, (lead, rest) = found(rows)
    assert borders.perfect_to is not None
    assert lead == (
        f"Perfect scaling to batch {format_batch_size(borders.perfect_to.value)}, diminishing returns to "
        f"{format_batch_size(borders.worth_to.value)}, "
        f"no gain beyond {format_batch_size(borders.nothing_beyond.value)}; "
        "measured with 5 searches per point."
    )
    assert 28 <= borders.perfect_to.value <= 34
    assert rest.startswith("95 % intervals: ")


def test_finding_reports_unresolved_regimes():
    borders, (lead, rest) = found(curve([1, 2, 4, 8, 16], repeats=3, sd=0.05))
    assert borders.perfect_to is None
    assert lead.startswith("Steps still fall at the largest measured batch, 16")
    assert "B_crit is not resolved: no measured batch lies above" in rest
    _, (lead, rest) = found(curve([64, 128, 256, 512], repeats=3, sd=0.05, b_crit=16))
    assert "Perfect scaling ends below the smallest measured batch, 64" in lead
    assert "measure smaller batches" in rest
    _, (lead, rest) = found(curve([1, 1024], repeats=2, sd=0.05))
    assert "too few for a fit" in lead and "Three batches" in rest
    _, (lead, rest) = found(curve([64], repeats=2, sd=0.05))
    assert "at one batch size" in lead and "observed" not in rest, "nothing to compare it with"
    _, (lead, _) = found([made(b, 0, 900, end=500) for b in (1, 2, 4)])
    assert lead == "No search reached the goal within 500 steps."


@pytest.mark.slow
@pytest.mark.release_check
def test_unresolved_finding_agrees_with_measurements():
    """The summary stays consistent when B_crit is outside the measured batch sizes."""
    reported = []
    for seed in range(8):
        _, (lead, _) = found(curve([1, 2, 4, 8, 16], repeats=2, sd=0.2, seed=seed))
        if lead.startswith("Steps still fall"):
            reported += re.findall(r"help up to at least (\d+)", lead)
    assert reported and all(int(batch) > 16 for batch in reported)
    _, (lead, rest) = found(curve([16, 32, 64, 128], repeats=3, sd=0.02, b_crit=60))
    assert "Perfect scaling ends below the smallest measured batch, 16" in lead
    assert "perfect scaling to" not in rest


def test_goal_met_at_step_0_gives_no_regimes():
    _, (lead, rest) = found([made(b, 0, 0) for b in (1, 2, 4)])
    assert "before any training" in lead and "harder goal" in rest


def test_finding_warns_of_single_searches_and_wide_intervals():
    _, (lead, rest) = found(curve(POWERS))
    assert "1 search per point" in lead
    assert "one search per point" in rest
    noisy = curve([1, 16, 256, 1024], repeats=1, sd=0.5, seed=3)
    borders, (_, rest) = found(noisy)
    if borders.perfect_to is not None:
        assert "orders of magnitude" in rest
    else:
        assert "not resolved" in rest


def test_observed_limits_skip_a_batch_with_a_censored_search():
    rows = curve(POWERS, repeats=2, sd=0.02)
    borders, _ = found([*rows, made(POWERS[0], 2, 10**6, end=3000)])
    assert borders.smallest == POWERS[1]


def test_regimes_require_a_single_curve():
    with pytest.raises(UsageError):
        find_regimes(None, [])


@pytest.mark.parametrize(
    ("value", "text"),
    [(31.2, "31"), (1487.0, "1,500"), (7.6, "8"), (0.3, "1"), (1024, "1,024"), (99.6, "100")],
)
def test_finding_uses_integer_batch_sizes(value, text):
    assert format_batch_size(value) == text
