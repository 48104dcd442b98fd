"""Compare everything that two runs of a script leave: files, logged rows, values and hooks.

``comparison.compare_runs`` is the entry point, and ``python -m tests.whole_result`` its command.
Only the tests import pytest.
"""
