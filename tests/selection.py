"""A pytest plugin that puts each test into one suite, and starts a suite's longest files first."""

import ast
from pathlib import Path

import pytest

from tests.budget.records import read_records

SLOW = {"slow", "processes"}
NOT_FAST = SLOW | {
    "release_check",
    "nightly",
    "gpu",
    "cuda",
    "install",
    "frameworks",
    "tools",
}
# The tests marked `release_check` are divided by directory, so that each part takes under an hour.
LONG_PARTS = {
    "long-launcher": ("launcher", "cli"),
    "long-checks": ("check", "examples", "install"),
    "long-recipes": ("recipes", "reproduce"),
    "long-adapters": ("integrations", "parity", "sharding", "trainers"),
    "long-studies": ("study", "simulation"),
}
SUITES = (
    *("fast", "slow", "install", "frameworks", "tools", "versions", "gpu", "cuda", "nightly"),
    *(*LONG_PARTS, "long-training"),
)
LONG_TIMEOUT_SECONDS = 3600
# Shorter files keep their order.
LONG_FILE_SECONDS = 10


def pytest_addoption(parser):
    parser.addoption("--suite", choices=SUITES, help="run only the tests of this suite")


def find_suite(file, marks):
    """Return the suite of a test with these marks. ``file`` is relative to the repository."""
    for suite in ("nightly", "cuda", "gpu", "frameworks", "tools", "versions"):
        if suite in marks:
            return suite
    if "release_check" in marks:
        directory = Path(file).parts[1]
        return next((part for part in LONG_PARTS if directory in LONG_PARTS[part]), "long-training")
    if "install" in marks:
        return "install"
    return "slow" if marks & SLOW else "fast"


def read_module_marks(path):
    """Return the marks that a file's ``pytestmark`` lists, without importing the file."""
    source = path.read_text()
    if "pytestmark" not in source:
        return set()
    marks = []
    for statement in ast.parse(source).body:
        match statement:
            case ast.Assign([ast.Name("pytestmark")], value):
                marks = value.elts if isinstance(value, ast.List) else [value]
    return {mark.attr for mark in marks if isinstance(mark, ast.Attribute)}


def pytest_ignore_collect(collection_path, config):
    """In CI, do not import a file without tests of the suite. Its libraries can take many seconds to load."""
    excluding = {"fast": NOT_FAST, "slow": NOT_FAST - SLOW}.get(config.getoption("suite"))
    if excluding and collection_path.match("test_*.py"):
        # None leaves the decision to other plugins.
        return True if read_module_marks(collection_path) & excluding else None


def get_file(item):
    return item.nodeid.partition("::")[0]


def is_in_suite(item, suite):
    marks = {mark.name for mark in item.iter_markers()}
    # At night, Hypothesis draws new examples for the property tests of the other suites.
    return find_suite(get_file(item), marks) == suite or (
        suite == "nightly" and "hypothesis" in marks
    )


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    for item in items:
        is_long = item.get_closest_marker("release_check") or item.get_closest_marker("nightly")
        if is_long and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_SECONDS))

    if (suite := config.getoption("suite")) is None:
        return
    config.hook.pytest_deselected(items=[item for item in items if not is_in_suite(item, suite)])
    items[:] = [item for item in items if is_in_suite(item, suite)]
    records = read_records().items()
    seconds = {key: each.seconds for key, each in records if each.seconds >= LONG_FILE_SECONDS}
    items.sort(key=lambda item: -seconds.get((suite, get_file(item)), 0))
