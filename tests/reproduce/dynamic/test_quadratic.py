"""The noisy quadratic against reference values from an independent implementation."""

import pytest

from shoal.reproduce.dynamic import quadratic
from shoal.reproduce.dynamic.criteria import judge_quadratic
from shoal.reproduce.result import ClaimVerdict

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def responses() -> quadratic.Responses:
    return quadratic.run_quadratic()


def test_results_match_the_reference_table(
    responses: quadratic.Responses,
) -> None:
    assert len(quadratic.REFERENCE) == 29
    for cell, (peak, excess) in quadratic.REFERENCE.items():
        digits = 1 if cell == ((16, 1), "T=128") else 2
        # One and a half units of the last digit printed: both sides are rounded.
        assert responses[cell].peak == pytest.approx(peak, abs=1.5 * 10**-digits), cell
        assert responses[cell].excess == pytest.approx(excess, abs=6e-3), cell


def test_criteria_hold(responses: quadratic.Responses) -> None:
    claims = judge_quadratic(quadratic.peaks(responses))
    assert [claim.verdict for claim in claims] == [ClaimVerdict.SHOWN] * 6


def test_first_update_variance_matches_the_formula(
    responses: quadratic.Responses,
) -> None:
    for k in (2, 4, 8, 16):
        formula = k**2 * 0.81 + k * 0.19
        measured = responses[(1, k), "linear, at once"].update_variance
        assert measured == pytest.approx(formula, rel=0.02)


def test_table_has_a_row_for_each_cell(responses: quadratic.Responses) -> None:
    table = quadratic.build_table(responses)
    assert len(table.rows) == len(quadratic.REFERENCE)
    assert table.rows[18][:4] == ("1 -> 16", "linear, at once", 7.993, 7.99)
