"""CI's CPU time is counted whole, and a check holds its records to the budget."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.budget import counter, records
from tests.budget.records import CI_TARGETS, Record, find_problems

ROOT = Path(__file__).parents[2]
RECORDS = {("target", name): Record(1) for name in CI_TARGETS} | {
    ("fast", "tests/a.py"): Record(10, 7),
    ("slow", "tests/a.py"): Record(20, 2),
}
TOTAL = len(CI_TARGETS) + 30
TESTS = ["tests/a.py::test_one[0]", "tests/a.py::test_one[1]"]


def test_records_within_the_budget_pass_and_a_second_more_fails():
    assert find_problems(RECORDS, TESTS, TOTAL) == []
    (problem,) = find_problems(RECORDS, TESTS, TOTAL - 1)
    assert f"add up to {TOTAL} CPU seconds, and the budget is {TOTAL - 1}" in problem


@pytest.mark.parametrize(
    ("tests", "expected"),
    [
        ([*TESTS, "tests/b.py::test_new"], "tests/b.py has 1 slow tests, and its record has 0"),
        ([*TESTS, "tests/a.py::test_new"], "tests/a.py has 3 slow tests, and its record has 2"),
        ([], "tests/a.py has 0 slow tests, and its record has 2"),
    ],
)
def test_a_slow_file_needs_a_record_of_its_present_tests(tests, expected):
    (problem,) = find_problems(RECORDS, tests, TOTAL)
    assert problem.startswith(expected)


def test_every_target_of_ci_is_timed_and_needs_a_record():
    recipe = (ROOT / "Makefile").read_text().partition("\nci:\n")[2].partition("\n\n")[0]
    calls = " ".join(re.findall(r"\$\(MAKE\) (.*)", recipe)).split()
    assert [word for word in calls if word[0] != "-"] == [f"timed-{name}" for name in CI_TARGETS]
    without_lint = {key: record for key, record in RECORDS.items() if key[1] != "lint"}
    (problem,) = find_problems(without_lint, TESTS, TOTAL)
    assert problem.startswith("The target lint has no record")


def test_a_run_becomes_records_in_which_nothing_counts_twice(tmp_path, monkeypatch):
    counter.note_seconds(tmp_path / "target", {"test-slow": 10, "lint": 3})
    counter.note_seconds(tmp_path / "slow", {"tests/a.py::test[a b]": 9, "tests/a.py::other": 2})
    counter.note_seconds(tmp_path / "slow", {"tests/a.py::test[a b]": 5})
    monkeypatch.setattr(records, "RECORDS", tmp_path / "records.txt")
    records.write_records(records.read_measured_ci(tmp_path))
    assert records.read_records() == {
        ("slow", "tests/a.py"): Record(7, 2),
        ("target", "test-slow"): Record(3),
        ("target", "lint"): Record(3),
    }


# The grandchild is reaped by init. It holds the pipe until it has used a known CPU time.
ORPHAN = """
import os, time
reader, writer = os.pipe()
if os.fork() == 0:
    if os.fork() == 0:
        while time.process_time() < 0.3:
            pass
    os._exit(0)
os.close(writer)
os.read(reader, 1)
raise SystemExit(3)
"""


def test_a_targets_time_includes_an_orphan_and_its_exit_code_is_kept(tmp_path):
    command = [sys.executable, counter.__file__, "name", sys.executable, "-c", ORPHAN]
    done = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
    assert done.returncode == 3
    if "is not measured" in done.stdout:
        pytest.skip(done.stdout)
    assert counter.read_seconds(tmp_path / counter.MEASURED / "target")["name"] >= 0.25
