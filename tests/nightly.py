"""Divide a test's cases between ``make test``, the rest of CI and ``make nightly``."""

import hypothesis
import pytest


def keep_in_ci(cases, count):
    """Mark all but the first ``count`` cases as nightly."""
    nightly = [pytest.mark.nightly]
    return [pytest.param(case, marks=nightly * (i >= count)) for i, case in enumerate(cases)]


def given_examples(counts, /, *strategies, phases=tuple(hypothesis.Phase), **named_strategies):
    """Like ``hypothesis.given``, with one case for each entry of ``counts``. All but nightly ones are seeded.

    ``counts`` maps "fast", "slow" or "nightly" to the number of examples in that set of tests.
    """
    cases = [
        pytest.param(count, marks=[] if tier == "fast" else [getattr(pytest.mark, tier)])
        for tier, count in counts.items()
    ]

    def decorate(check):
        def test(examples):
            is_seeded = examples != counts.get("nightly")
            settings = hypothesis.settings(
                max_examples=examples, derandomize=is_seeded, phases=phases
            )
            settings(hypothesis.given(*strategies, **named_strategies)(check))()

        test.pytestmark = getattr(check, "pytestmark", [])
        return pytest.mark.parametrize("examples", cases)(test)

    return decorate
