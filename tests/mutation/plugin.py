"""Replaces tests/conftest.py under mutmut, so that an area which needs no torch does not load it."""

import hypothesis

# A verdict must not depend on chance, and nobody reads a mutant's smallest failing example.
hypothesis.settings.register_profile(
    "mutation",
    max_examples=20,
    derandomize=True,
    deadline=None,
    phases=[hypothesis.Phase.explicit, hypothesis.Phase.generate],
    report_multiple_bugs=False,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("mutation")
