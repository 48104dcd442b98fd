"""Difference and equivalence tests between curves."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest

from shoal.errors import UsageError
from shoal.study.analysis.compare import (
    MARGIN,
    RatioVerdict,
    compare_fits,
    compare_log_difference,
    compare_steps,
    explain_unequal_budgets,
    repeats_needed,
)
from shoal.study.analysis.fit import fit_curve
from shoal.study.analysis.search_summary import AnalysisSettings
from shoal.study.analysis.steps_to_result import GoalStatus
from shoal.study.trials.records import Budget, Goal, SearchKey
from tests.study.analysis.test_fit import POWERS, curve, made


def renamed(rows, name):
    return [
        replace(
            r,
            key=SearchKey(curve=name, global_batch=r.key.global_batch, repeat=r.key.repeat),
        )
        for r in rows
    ]


def pair(ratio: float, sd: float, repeats: int = 5, seed: int = 0):
    one = curve(POWERS, repeats=repeats, sd=sd, seed=seed, s_min=200 * ratio)
    two = renamed(curve(POWERS, repeats=repeats, sd=sd, seed=seed + 1), "nesterov")
    return one, two


def test_different_equivalent_not_resolved():
    verdicts = {
        ratio_sd: {c.verdict for c in compare_steps(*pair(*ratio_sd))}
        for ratio_sd in ((2.0, 0.1), (1.0, 0.02))
    }
    assert verdicts[(2.0, 0.1)] == {RatioVerdict.DIFFERENT}
    assert RatioVerdict.DIFFERENT not in verdicts[(1.0, 0.02)] or len(verdicts[(1.0, 0.02)]) > 1
    unclear = compare_steps(*pair(1.1, 0.3, repeats=2))
    assert all(c.verdict is not RatioVerdict.EQUIVALENT for c in unclear)
    waiting = [c for c in unclear if c.verdict is RatioVerdict.NOT_RESOLVED]
    assert waiting and all(c.repeats_needed is None or c.repeats_needed > 2 for c in waiting)
    assert any(c.repeats_needed for c in waiting)


def test_the_verdict_is_read_off_the_intervals():
    clear = compare_log_difference("S", math.log(1.5), 0.05, 40)
    assert clear.verdict is RatioVerdict.DIFFERENT and not clear.is_within_margin
    assert clear.interval is not None and clear.interval.low > 1
    small = compare_log_difference("S", math.log(1.1), 0.02, 40)
    assert small.verdict is RatioVerdict.DIFFERENT and small.is_within_margin
    same = compare_log_difference("S", math.log(1.02), 0.05, 40)
    assert same.verdict is RatioVerdict.EQUIVALENT
    assert same.narrow is not None
    assert same.narrow.low > 1 / MARGIN and same.narrow.high < MARGIN
    open_ = compare_log_difference("S", math.log(1.02), 0.3, 40, sd=0.3)
    assert open_.verdict is RatioVerdict.NOT_RESOLVED and open_.repeats_needed is not None


def test_repeats_needed_is_minimal():
    for difference, sd in ((0.0, 0.2), (0.2, 0.3), (0.1, 0.15)):
        needed = repeats_needed(difference, sd)
        assert needed is not None and needed > 2
        for repeats, settled in ((needed, True), (needed - 1, False)):
            error = sd * math.sqrt(2 / repeats)
            verdict = compare_log_difference("S", difference, error, 2 * repeats - 2).verdict
            assert (verdict is not RatioVerdict.NOT_RESOLVED) is settled
    assert repeats_needed(math.log(MARGIN), 10.0) is None


@pytest.mark.slow
@pytest.mark.release_check
def test_verdicts_have_nominal_error_rates():
    random = np.random.default_rng(1)
    false_different = false_equal = 0
    studies = 2000
    for _ in range(studies):
        for truth in (0.0, math.log(MARGIN)):
            a, b = truth + 0.1 * random.standard_normal(5), 0.1 * random.standard_normal(5)
            sd = math.sqrt((np.var(a, ddof=1) + np.var(b, ddof=1)) / 2)
            found = compare_log_difference(
                "S", float(a.mean() - b.mean()), sd * math.sqrt(2 / 5), 8
            )
            if truth == 0.0:
                false_different += found.verdict is RatioVerdict.DIFFERENT
            else:
                false_equal += found.verdict is RatioVerdict.EQUIVALENT
    assert abs(false_different / studies - 0.05) < 0.02
    assert false_equal / studies < 0.065


def test_unequal_budgets_are_refused():
    one, two = pair(1.0, 0.1)
    fewer = [replace(r, feasible=10) for r in two]
    with pytest.raises(UsageError, match=r"\[10, 20\] trials"):
        compare_steps(one, fewer)
    goal = (Goal(metric="val/error", value=0.1),)
    base = AnalysisSettings(
        goals=goal, budget=Budget(feasible=20, draws=40, steps=100), grid=(0, 1)
    )
    assert not explain_unequal_budgets(base, base)
    for change, reason in (
        ({"budget": Budget(feasible=40, draws=40, steps=100)}, "20 and 40 trials"),
        ({"budget": Budget(feasible=20, draws=40, steps=200)}, "max_steps"),
        ({"grid": (0, 2)}, "grid"),
    ):
        assert reason in explain_unequal_budgets(base, replace(base, **change))


def test_a_censored_side_has_no_verdict():
    one, two = pair(1.0, 0.05)
    two[0] = renamed([made(1, 0, 10**6, end=5000)], "nesterov")[0]
    rows = compare_steps(one, two)
    assert rows[0].verdict is RatioVerdict.NOT_RESOLVED and rows[0].interval is None
    assert rows[0].note == "nesterov did not reach the goal in every search"
    assert rows[1].note == ""


def test_short_search_is_excluded_not_censored():
    one, two = pair(2.0, 0.05)
    sound = compare_steps(one, two[1:])
    result = replace(two[0].result, reach=GoalStatus.SHORT, steps=None, winner=None)
    two[0] = replace(two[0], result=result)
    assert compare_steps(one, two) == sound
    assert sound[0].verdict is RatioVerdict.DIFFERENT
    first = [s for s in two if s.key.global_batch == two[0].key.global_batch]
    gone = [replace(s, result=result) if s in first else s for s in two]
    rows = compare_steps(one, gone)
    assert rows[0].note == "every search of nesterov is void or short"
    assert rows[1].verdict is RatioVerdict.DIFFERENT


def test_single_searches_have_a_ratio_and_no_verdict():
    one, two = pair(2.0, 0.0, repeats=1)
    rows = compare_steps(one, two)
    assert all(r.verdict is RatioVerdict.NOT_RESOLVED and r.interval is None for r in rows)
    assert rows[0].ratio == pytest.approx(2.0, rel=0.06)


@pytest.mark.slow
@pytest.mark.release_check
def test_fits_compare_and_normalise():
    one, two = pair(3.0, 0.05)
    first, second = fit_curve(one), fit_curve(two)
    assert first is not None and second is not None
    found = {c.what: c for c in compare_fits(first, second)}
    assert set(found) == {"E_min", "S_min", "B_crit"}
    assert found["E_min"].verdict is RatioVerdict.DIFFERENT
    assert found["E_min"].ratio == pytest.approx(3, rel=0.1)
    assert found["B_crit"].verdict in (RatioVerdict.EQUIVALENT, RatioVerdict.NOT_RESOLVED)
    # After normalising, the small batches of both curves lie on 1/B.
    assert first.steps(1) / first.e_min.value == pytest.approx(1 + 1 / first.b_crit.value)
    refused = fit_curve(curve([1, 2, 4, 8]))
    assert refused is not None
    assert [c.what for c in compare_fits(first, refused)] == ["E_min"]
