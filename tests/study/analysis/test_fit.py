"""The trade-off fit on synthetic and censored data."""

from __future__ import annotations

import math

import numpy as np
import pytest
from scipy.stats import norm

from shoal.errors import UsageError
from shoal.study.analysis.fit import (
    CensoredLikelihood,
    FitPoint,
    find_least_sigma,
    fit_curve,
    interval_terms,
    profile_threshold,
    refusal,
)
from shoal.study.analysis.search_summary import SearchSummary, summarise
from shoal.study.analysis.steps_to_result import GoalStatus, StepsToResult
from shoal.study.grid import Grid
from shoal.study.trials.records import Goal, SearchKey
from tests.study.planted import METRIC, Planted, Truth

GOAL = Goal(metric=METRIC, value=0.1)
GRID = np.array(Grid(ratio=1.05).points(10**7))


def made(batch: int, repeat: int, steps: float, end: float = math.inf) -> SearchSummary:
    """A search with S on the grid, or censored at ``end``."""
    place = int(np.searchsorted(GRID, steps))
    reached = GRID[place] <= end
    result = StepsToResult(
        goal=GOAL,
        reach=GoalStatus.REACHED if reached else GoalStatus.NOT_REACHED,
        steps=int(GRID[place]) if reached else None,
        previous=int(GRID[place - 1]) if reached else None,
        end=int(GRID[place]) if reached else int(end),
        draws=20,
        feasible=20,
    )
    key = SearchKey(curve="sgd", global_batch=batch, repeat=repeat)
    return SearchSummary(key=key, result=result, feasible=20, end=result.end, trials=())


def curve(
    batches: list[int],
    repeats: int = 1,
    sd: float = 0.0,
    seed: int = 0,
    end: float = math.inf,
    s_min: float = 200.0,
    b_crit: float = 64.0,
    n: int | None = None,
) -> list[SearchSummary]:
    random = np.random.default_rng(seed)
    inverse = 1 / n if n else 0.0
    return [
        made(b, r, s_min * (1 + b_crit * (1 / b - inverse)) * math.exp(sd * random.normal()), end)
        for b in batches
        for r in range(repeats)
    ]


POWERS = [2**k for k in range(11)]


def test_planted_values_are_recovered_without_noise():
    fit = fit_curve(curve(POWERS))
    assert fit is not None and fit.is_usable
    assert fit.b_crit.value == pytest.approx(64, rel=0.1)
    assert fit.s_min.value == pytest.approx(200, rel=0.05)
    assert fit.e_min.value == pytest.approx(64 * 200, rel=0.05)
    assert fit.e_min.value == pytest.approx(fit.s_min.value * fit.b_crit.value)
    assert fit.b_crit.profile.low <= 64 <= fit.b_crit.profile.high
    assert fit.lack_of_fit is None
    assert fit.steps(64) == pytest.approx(400, rel=0.05)


def test_sampling_without_replacement_is_corrected_for():
    rows = curve(POWERS, n=1024)
    right = fit_curve(rows, train_samples=1024)
    assert right is not None and right.b_crit.value == pytest.approx(64, rel=0.1)
    assert right.steps(1024) == pytest.approx(right.s_min.value)
    wrong = fit_curve(rows)
    assert wrong is not None and wrong.b_crit.value > right.b_crit.value
    with pytest.raises(UsageError, match="1024 was measured"):
        fit_curve(rows, train_samples=1000)


@pytest.mark.slow
@pytest.mark.release_check
def test_profile_intervals_have_nominal_coverage():
    batches = [1, 4, 16, 64, 256, 1024]
    hits, studies = {"b_crit": 0, "s_min": 0, "e_min": 0}, 30
    truth = {"b_crit": 64.0, "s_min": 200.0, "e_min": 12_800.0}
    for seed in range(studies):
        fit = fit_curve(curve(batches, repeats=3, sd=0.25, seed=50_000 + seed))
        assert fit is not None
        for name, value in truth.items():
            hits[name] += getattr(fit, name).profile.low <= value <= getattr(fit, name).profile.high
    # Coverage over 500 studies was 95.8, 94.4 and 95.4 %. Under 25 of 30 has probability 1/300.
    assert all(count >= 25 for count in hits.values()), hits
    assert sum(hits.values()) < 3 * studies, "intervals that never miss are too wide"


def test_censored_searches_pull_the_fit_up():
    # Half of the searches at the smallest batches take longer than the budget allows.
    rows = curve(POWERS, repeats=6, sd=0.3, seed=5, end=13_000)
    censored = [r for r in rows if r.is_censored]
    assert censored and all(r.key.global_batch == 1 for r in censored)
    assert any(not r.is_censored for r in rows if r.key.global_batch == 1)
    whole = fit_curve(rows)
    kept_only = fit_curve([r for r in rows if not r.is_censored])
    assert whole is not None and kept_only is not None
    assert whole.searches - kept_only.searches == len(censored)
    assert whole.e_min.value > kept_only.e_min.value
    assert abs(math.log(whole.e_min.value / 12_800)) < abs(math.log(kept_only.e_min.value / 12_800))


def test_a_wholly_censored_batch_is_a_bound():
    rows = curve(POWERS, repeats=2, sd=0.05, seed=2)
    bound = made(1, 0, 10**6, end=60_000)
    cut = [r for r in rows if r.key.global_batch > 1]
    fit = fit_curve([*cut, bound])
    free = fit_curve(cut)
    assert fit is not None and free is not None
    assert fit.steps(1) > free.steps(1), "censored at 60,000 where the fit says 13,000"


@pytest.mark.slow
@pytest.mark.release_check
def test_b_crit_outside_the_measured_range_is_refused():
    no_plateau = fit_curve(curve([1, 2, 4, 8, 16]))
    assert no_plateau is not None and not no_plateau.is_usable
    assert "no measured batch lies above" in no_plateau.refusal
    assert "the largest that reached the goal is 16" in no_plateau.refusal
    no_slope = fit_curve(curve([32, 64, 128, 256, 512]))
    assert no_slope is not None and "below a quarter" in no_slope.refusal
    assert fit_curve(curve([1, 1024])) is None
    assert refusal(64, [1, 64]) and not refusal(63.9, [1, 64])
    assert refusal(64, [16, 128]) and not refusal(64.1, [16, 128])


def test_short_and_edge_limited_searches_are_left_out_by_name():
    rows = curve(POWERS, repeats=2, sd=0.1, seed=1)
    short = StepsToResult(goal=GOAL, reach=GoalStatus.SHORT, end=10, draws=60, feasible=7)
    key = SearchKey(curve="sgd", global_batch=8, repeat=2)
    rows.append(SearchSummary(key=key, result=short, feasible=20, end=10, trials=()))
    edge = rows[0].key
    fit = fit_curve(rows, edge_limited={edge: "boundary: lr at its lower side"})
    assert fit is not None
    assert fit.left_out == {
        "sgd-b8-r2": "short: 7 feasible trials in 60 draws",
        str(edge): "boundary: lr at its lower side",
    }
    assert fit.searches == 21
    without = fit_curve([r for r in rows[:-1] if r.key != edge])
    assert without is not None and without.b_crit.value == fit.b_crit.value


def test_lack_of_fit_detects_a_wrong_model():
    straight = fit_curve(curve(POWERS, repeats=5, sd=0.1, seed=4))
    assert straight is not None and straight.lack_of_fit is not None
    assert not straight.lack_of_fit.is_evident
    random = np.random.default_rng(0)
    root = [
        made(b, r, 5000 / math.sqrt(b) * math.exp(0.1 * random.normal()))
        for b in POWERS
        for r in range(5)
    ]
    bent = fit_curve(root)
    assert bent is not None and bent.lack_of_fit is not None and bent.lack_of_fit.is_evident


def test_several_curves_are_refused():
    other = made(1, 0, 100)
    other = SearchSummary(
        key=SearchKey(curve="adamw", global_batch=1, repeat=0),
        result=other.result,
        feasible=20,
        end=other.end,
        trials=(),
    )
    with pytest.raises(UsageError, match="several curves"):
        fit_curve([made(1, 0, 100), other])


def test_likelihood_gradients_are_correct():
    rows = [FitPoint(1, 950, 1000), FitPoint(8, 150, 160), FitPoint(64, 99, math.inf)]
    likelihood = CensoredLikelihood(rows, train_samples=None)
    at = np.array([4.5, 2.0, -1.0])
    value, slope = likelihood._slope(*at)
    mean, sd = likelihood.mean(*at[:2]), math.exp(at[2])
    below, upto = (norm.cdf(np.log([row[end] for row in rows]), mean, sd) for end in (1, 2))
    assert value == pytest.approx(np.log(upto - below).sum())
    for axis in range(3):
        step = np.zeros(3)
        step[axis] = 1e-6
        numeric = (likelihood._slope(*(at + step))[0] - likelihood._slope(*(at - step))[0]) / 2e-6
        assert slope[axis] == pytest.approx(numeric, rel=1e-5)


@pytest.mark.parametrize("away", [-60.0, -8.0, -1.0, 0.0, 1.0, 8.0, 60.0])
def test_terms_are_finite_and_symmetric_in_both_tails(away: float):
    low, high = np.array([away - 0.05]), np.array([away + 0.05])
    terms, slope, _ = interval_terms(low, high, np.zeros(1), 1.0)
    mirrored, back, _ = interval_terms(-high, -low, np.zeros(1), 1.0)
    assert np.isfinite(terms).all() and terms[0] == pytest.approx(mirrored[0], rel=1e-9)
    assert slope[0] == pytest.approx(-back[0], rel=1e-6, abs=1e-9)
    assert slope[0] == pytest.approx(away, abs=0.1)


def test_the_least_spread_is_a_quarter_of_the_grid():
    points = [FitPoint(1, 100, 105), FitPoint(2, 200, 210), FitPoint(4, 50, math.inf)]
    assert find_least_sigma(points) == pytest.approx(math.log(1.05) / 4)
    assert profile_threshold(10**6) == pytest.approx(3.841, abs=1e-3)
    assert profile_threshold(6) > 3.841


@pytest.mark.slow
@pytest.mark.release_check
def test_a_planted_study_is_recovered_through_the_whole_search():
    planted = Planted(truths={"sgd": Truth(luck=0.05, width=2.5)}, repeats=3)
    settings = planted.settings
    summaries = [summarise(d, GOAL, settings) for d in planted.tables()]
    fit = fit_curve(summaries)
    assert fit is not None and fit.is_usable
    assert fit.b_crit.value == pytest.approx(32, rel=0.1)
