"""A pytest plugin that puts each test into one suite, and starts a suite's longest files first."""

import ast
import collections
from pathlib import Path

import pytest

NOT_FAST = {
    "slow",
    "processes",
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
    "long-adapters": ("integrations", "parity", "sharding"),
    "long-studies": ("study", "simulation"),
}
SUITES = (
    *("fast", "slow", "install", "frameworks", "tools", "versions", "gpu", "cuda", "nightly"),
    *(*LONG_PARTS, "long-training"),
)
LONG_TIMEOUT_SECONDS = 3600
DURATIONS = Path(__file__).with_name("durations.txt")
# Shorter files keep their order.
LONG_FILE_SECONDS = 20


def pytest_addoption(parser):
    parser.addoption("--suite", choices=SUITES, help="run only the tests of this suite")
    parser.addoption(
        "--store-durations",
        action="store_true",
        help=f"with --suite, update the times of its files in {DURATIONS.name}",
    )


def pytest_configure(config):
    if config.getoption("store_durations") and not hasattr(config, "workerinput"):
        if config.getoption("suite") is None:
            raise pytest.UsageError("--store-durations needs --suite.")
        config.pluginmanager.register(DurationRecorder(config.getoption("suite")))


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
    return "slow" if marks & {"slow", "processes"} else "fast"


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
    """Do not import a file without fast tests. Its libraries can take many seconds to load."""
    if config.getoption("suite") == "fast" and collection_path.match("test_*.py"):
        # None leaves the decision to other plugins.
        return True if read_module_marks(collection_path) & NOT_FAST else None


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
    seconds = read_durations()
    items.sort(key=lambda item: -seconds.get((suite, get_file(item)), 0))


def read_durations():
    """Return the seconds of each long file, by suite and file."""
    rows = map(str.split, DURATIONS.read_text().splitlines())
    return {(suite, file): int(seconds) for suite, seconds, file in rows}


class DurationRecorder:
    def __init__(self, suite):
        self._suite = suite
        self._seconds = collections.Counter()

    def pytest_runtest_logreport(self, report):
        self._seconds[self._suite, get_file(report)] += report.duration

    def pytest_sessionfinish(self):
        seconds = read_durations() | dict(self._seconds)
        rows = sorted(seconds.items(), key=lambda row: (row[0][0], -row[1]))
        DURATIONS.write_text(
            "".join(
                f"{suite} {round(time)} {file}\n"
                for (suite, file), time in rows
                if time >= LONG_FILE_SECONDS
            )
        )
