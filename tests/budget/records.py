"""The CPU times that the repository has recorded for CI, and the budget for their sum."""

import collections
from pathlib import Path
from typing import NamedTuple

from tests.budget.counter import TARGETS, read_seconds

BUDGET_SECONDS = 2280
"""What all records together may take, in CPU seconds of a machine like the one that made them."""
RECORDS = Path(__file__).with_name("cpu_seconds.txt")
# The targets of `make ci`, each with the suite that it runs.
CI_TARGETS = {
    "install": None,
    "test": "fast",
    "test-frameworks-core": "frameworks",
    "test-install": "install",
    "lint": None,
    "demo": None,
    "test-cuda-core": "cuda",
    "test-slow": "slow",
    "budget": None,  # It is last, so that a run with outdated records still measures the new ones.
}


class Record(NamedTuple):
    """The time of a file's tests in one suite, or what a target takes besides its tests."""

    seconds: float
    tests: int = 0


def read_records():
    """Return the records by suite and file. Those of the targets are in the suite ``"target"``."""
    rows = map(str.split, RECORDS.read_text().splitlines())
    return {(suite, name): Record(float(time), int(tests)) for suite, time, tests, name in rows}


def write_records(records):
    rows = (f"{s} {r.seconds:.1f} {r.tests} {name}\n" for (s, name), r in sorted(records.items()))
    RECORDS.write_text("".join(rows))


def get_file(node_id):
    return node_id.partition("::")[0]


def read_measured_suite(directory, suite):
    """Return the records of the files of a suite that has run."""
    if not (directory / suite).exists():
        return {}
    times = collections.defaultdict(list)
    for test, seconds in read_seconds(directory / suite).items():
        times[get_file(test)].append(seconds)
    return {(suite, file): Record(sum(each), len(each)) for file, each in times.items()}


def read_measured_ci(directory):
    """Return the records of the targets that have run, and of their files."""
    records = {}
    for target, seconds in read_seconds(directory / TARGETS).items():
        suite = CI_TARGETS.get(target)
        files = read_measured_suite(directory, suite) if suite else {}
        records |= files | {(TARGETS, target): Record(seconds - sum_seconds(files))}
    return records


def sum_seconds(records):
    return sum(record.seconds for record in records.values())


def find_problems(records, slow_tests, budget_seconds=BUDGET_SECONDS):
    """Return what keeps the records from showing that CI is within its budget. No clock takes part.

    Args:
        slow_tests: The node ids of the slow suite.
    """
    problems = [
        f"The target {target} has no record. Run .ci/run, and then `python -m tests.budget store`."
        for target in CI_TARGETS
        if (TARGETS, target) not in records
    ]
    counts = collections.Counter(map(get_file, slow_tests))
    recorded = {name: record.tests for (suite, name), record in records.items() if suite == "slow"}
    problems += [
        f"{file} has {counts[file]} slow tests, and its record has {recorded.get(file, 0)}. "
        f"Run `python -m tests.budget measure {file}`."
        for file in sorted(counts.keys() | recorded.keys())
        if counts[file] != recorded.get(file, 0)
    ]
    if (total := sum_seconds(records)) > budget_seconds:
        problems.append(
            f"The records add up to {total:,.0f} CPU seconds, and the budget is {budget_seconds:,}. "
            "Mark an older slow test `release_check`, and measure its file again."
        )
    return problems
