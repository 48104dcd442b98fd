"""The runs that 0.5.0 stopped resume with all their state, also at another size."""

import json

import pytest

from tests.release import scenarios, stored_runs
from tests.release.comparison import assert_matches

FIXTURES = scenarios.FIXTURES / "0.5.0"
RESULTS = json.loads((FIXTURES / "stored_runs.json").read_text())
HISTORIES = json.loads((FIXTURES / "histories.json").read_text())
# 0.5.0 gave 0 for the counts of samples that restart mode does not know.
HISTORIES["restart"]["status"]["samples"] = None
HISTORIES["restart"]["totals"]["counts"] = {}
RESULTS["restart"]["totals"]["counts"] = {}


@pytest.fixture(autouse=True)
def unpack_in_tmp_path(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    scenarios.extract(FIXTURES / f"stored_{name}.tar.xz")


def assert_resumes(name, **changes):
    result = stored_runs.resume(name, **changes)
    # A run that ignored its checkpoint would end with the same result.
    assert result["first_step"] == RESULTS[name]["first_step"]
    stored_runs.assert_same_result(result, RESULTS[name])


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", stored_runs.RUNS)
def test_run_resumes(name):
    assert_resumes(name)


@pytest.mark.processes
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("name", "changes"), stored_runs.CHANGES, ids=str)
def test_run_resumes_with_another_command(name, changes):
    assert_resumes(name, **changes)


@pytest.mark.slow
@pytest.mark.parametrize("name", stored_runs.HISTORIES)
def test_stopped_run_shows_its_history(name):
    assert_matches(stored_runs.read_history(), HISTORIES[name])
