"""Divide the tests of stored files between CI and the release check.

CI opens every stored run, and resumes one run of each format. That run is from the first release that
wrote the format.
"""

import pytest


def keep_in_ci(cases, formats, list_marks=lambda *case: []):
    """Return the cases as parameters, of which those that ``formats`` leaves out are marked ``release_check``.

    Args:
        formats: By case, the formats for which CI runs it.
    """
    assert formats.keys() <= set(cases), "A format has lost its case."
    return [
        pytest.param(
            *case, marks=[*list_marks(*case), *[pytest.mark.release_check] * (case not in formats)]
        )
        for case in cases
    ]
