"""The noisy quadratic against reference values from an independent implementation."""

import pytest

from shoal.papers.reproduce.dynamic import quadratic
from tests.reproduce.support import create_context

pytestmark = [pytest.mark.slow, pytest.mark.release_check]


def test_results_match_the_reference_table_and_the_criteria() -> None:
    context = create_context("dynamic", "quadratic")
    quadratic.run_quadratic(context)
    assert [claim.verdict for claim in context.result.claims] == ["shown"] * 6
    rows = context.result.tables[0].values
    assert len(rows) == 29 and rows[18][:4] == ["1 -> 16", "linear, at once", 7.993, 7.99]
    for _, rule, peak, reference_peak, excess, reference_excess in rows:
        # One and a half units of the last digit printed: both sides are rounded.
        assert peak == pytest.approx(reference_peak, abs=0.15 if rule == "T=128" else 0.015)
        assert excess == pytest.approx(reference_excess, abs=6e-3)
    for k in (2, 4, 8, 16):
        found = quadratic.compute_response(context.settings, 1, k, "linear, at once")
        assert found.update_variance == pytest.approx(k**2 * 0.81 + k * 0.19, rel=0.02)
