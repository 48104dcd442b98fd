"""A pytest plugin with the options that select the fast tests, and a part of the long ones."""

import ast
import time

import pytest

NOT_FAST = {"slow", "processes", "nightly", "gpu", "install", "frameworks"}
NIGHTLY_SLICES = 150
# A row of the table, whose cells share their undisturbed run.
FRAMEWORK_TESTS_PER_PART = 5
NIGHTLY_TIMEOUT_SECONDS = 3600


def pytest_addoption(parser):
    parser.addoption("--fast", action="store_true", help="run only the tests of `make test`")
    parser.addoption(
        "--nightly-slice",
        type=int,
        metavar="N",
        help=f"of the nightly tests, keep only slice N modulo {NIGHTLY_SLICES}",
    )
    parser.addoption(
        "--frameworks-part",
        type=int,
        metavar="N",
        help="of the frameworks' tests, keep only part N modulo the number of parts",
    )
    parser.addoption(
        "--skip-after",
        type=int,
        metavar="UNIX_TIME",
        help="skip the tests that have not started by then, except those in tests/release",
    )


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
    if config.getoption("fast") and collection_path.match("test_*.py"):
        # None leaves the decision to other plugins.
        return True if read_module_marks(collection_path) & NOT_FAST else None


def pytest_collection_modifyitems(config, items):
    nightly = [item for item in items if item.get_closest_marker("nightly")]
    for item in nightly:
        if not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(NIGHTLY_TIMEOUT_SECONDS))

    left_out = set()
    if config.getoption("fast"):
        left_out = {item for item in items if any(m.name in NOT_FAST for m in item.iter_markers())}
    elif (number := config.getoption("nightly_slice")) is not None:
        # A stride spreads the cases of an expensive test over the slices.
        left_out = set(nightly) - set(nightly[number % NIGHTLY_SLICES :: NIGHTLY_SLICES])
    elif (number := config.getoption("frameworks_part")) is not None:
        tests = [item for item in items if item.get_closest_marker("frameworks")]
        starts = range(0, len(tests), FRAMEWORK_TESTS_PER_PART)
        start = starts[number % len(starts)]
        left_out = set(tests) - set(tests[start : start + FRAMEWORK_TESTS_PER_PART])
    config.hook.pytest_deselected(items=[item for item in items if item in left_out])
    items[:] = [item for item in items if item not in left_out]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    """Apply ``--skip-after`` before any fixture starts. The summary then lists each file."""
    deadline = item.config.getoption("skip_after")
    file = item.nodeid.partition("::")[0]
    if deadline is not None and time.time() > deadline and not file.startswith("tests/release/"):
        pytest.skip(f"no time was left for {file}")
