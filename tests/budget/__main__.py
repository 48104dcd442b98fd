"""``python -m tests.budget COMMAND``, from the repository's root.

check           Fail unless every slow file has a record, and the records are within the budget.
report          Print the largest times of the last run of CI in this checkout.
store           Make all times of that run the records.
measure FILE... Run the fast and the slow tests of these files, and make their times the records.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.budget.counter import MEASURED, TARGETS, CpuCounter, read_seconds
from tests.budget.records import (
    BUDGET_SECONDS,
    CI_TARGETS,
    find_problems,
    read_measured_ci,
    read_measured_suite,
    read_records,
    sum_seconds,
    write_records,
)

PYTEST = [sys.executable, "-m", "pytest"]
LARGEST_FILES = 20


def check():
    command = [*PYTEST, "--suite", "slow", "--collect-only", "-q"]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True)
    if done.returncode:
        sys.exit(f"{done.stdout}\nThe slow tests could not be collected.")
    lines = done.stdout.splitlines()
    records = read_records()
    slow_tests = [line for line in lines if line.startswith("tests/") and "::" in line]
    if problems := find_problems(records, slow_tests):
        sys.exit("\n".join(problems))
    print(f"CI's records have {sum_seconds(records):,.0f} of {BUDGET_SECONDS:,} CPU seconds.")


def report():
    if not (MEASURED / TARGETS).exists():
        print("No CPU time has been measured in this checkout.")
        return
    targets = read_seconds(MEASURED / TARGETS)
    print(f"CPU seconds of this run: {sum(targets.values()):,.0f}")
    for target in sorted(targets, key=targets.get, reverse=True):
        print(f"{targets[target]:8.0f}  make {target}")
    files = {key: record for key, record in read_measured_ci(MEASURED).items() if key[0] != TARGETS}
    print(f"The largest test files. {MEASURED} has the time of every test.")
    for suite, file in sorted(files, key=files.get, reverse=True)[:LARGEST_FILES]:
        print(f"{files[suite, file].seconds:8.0f}  {file} ({suite})")


def store():
    measured = read_measured_ci(MEASURED) if (MEASURED / TARGETS).exists() else {}
    if missing := [target for target in CI_TARGETS if (TARGETS, target) not in measured]:
        sys.exit(f"This checkout has no time of `make {missing[0]}`. Run .ci/run first.")
    write_records(measured)


def measure(*files):
    CpuCounter()  # This raises where pytest would measure nothing.
    files = [str(Path(file).resolve().relative_to(Path.cwd())) for file in files]
    suites = ("fast", "slow")
    records = {
        (suite, name): record
        for (suite, name), record in read_records().items()
        if not (suite in suites and name in files)
    }
    # The records of a file that has been deleted are only removed.
    if existing := [file for file in files if Path(file).exists()]:
        for suite in suites:
            (MEASURED / suite).unlink(missing_ok=True)
            code = subprocess.call([*PYTEST, "-q", "--suite", suite, *existing])
            if code not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
                sys.exit("A test has failed, so the records stay as they were.")
            records |= read_measured_suite(MEASURED, suite)
    write_records(records)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["check"]:
            check()
        case ["report"]:
            report()
        case ["store"]:
            store()
        case ["measure", *files] if files:
            measure(*files)
        case _:
            sys.exit(__doc__)
