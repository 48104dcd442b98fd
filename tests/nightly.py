"""Divide a test's cases between CI and ``make nightly``."""

import pytest


def keep_in_ci(cases, count):
    """Mark all but the first ``count`` cases as nightly."""
    nightly = [pytest.mark.nightly]
    return [pytest.param(case, marks=nightly * (i >= count)) for i, case in enumerate(cases)]
