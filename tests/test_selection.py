"""Which tests the options of ``selection.py`` run, and which they leave out."""

import time
from unittest.mock import Mock

import pytest

from tests import selection


class Item:
    def __init__(self, *names):
        self.marks = {name: getattr(pytest.mark, name) for name in names}
        self.get_closest_marker, self.iter_markers = self.marks.get, self.marks.values

    def add_marker(self, mark):
        self.marks[mark.name] = mark


def select(items, **options):
    selected = list(items)
    selection.pytest_collection_modifyitems(Mock(getoption=options.get), selected)
    return selected


def test_consecutive_slices_run_each_nightly_test_once():
    slow, nightly = Item("slow"), [Item("nightly") for _ in range(123)]
    ran = []
    for commit in range(1007, 1007 + selection.NIGHTLY_SLICES):
        first, *others = select([slow, *nightly], nightly_slice=commit)
        assert first is slow
        ran += others
    assert sorted(ran, key=nightly.index) == nightly


def test_fast_tests_are_those_of_no_other_target():
    items = [Item(), Item("timeout"), Item("slow"), Item("timeout", "processes"), Item("nightly")]
    assert select(items, fast=True) == items[:2]
    assert select(items) == items


@pytest.mark.parametrize(
    ("source", "is_ignored"),
    [
        ("pytestmark = pytest.mark.slow", True),
        ("pytestmark = [pytest.mark.timeout(9), pytest.mark.processes]", True),
        ("pytestmark = pytest.mark.filterwarnings('ignore:slow')", False),
        ("pytestmark = pytest.mark.slow if condition else []", False),
        ("class TestOne:\n    pytestmark = pytest.mark.slow", False),
        ("@pytest.mark.slow\ndef test_one(): ...", False),
    ],
)
def test_only_a_file_without_fast_tests_is_not_imported(source, is_ignored, tmp_path):
    path = tmp_path / "test_file.py"
    path.write_text(source)
    assert not selection.pytest_ignore_collect(path, Mock(getoption={}.get))
    fast = Mock(getoption={"fast": True}.get)
    assert bool(selection.pytest_ignore_collect(path, fast)) == is_ignored


@pytest.mark.parametrize(
    ("file", "hours_left", "expected"),
    [
        ("tests/study/test_a.py", None, None),
        ("tests/study/test_a.py", 1, None),
        ("tests/study/test_a.py", -1, "no time was left for tests/study/test_a.py"),
        ("tests/release/test_a.py", -1, None),
    ],
)
def test_only_the_tests_of_releases_start_after_the_deadline(file, hours_left, expected):
    options = {} if hours_left is None else {"skip_after": time.time() + 3600 * hours_left}
    item = Mock(nodeid=f"{file}::test_one", config=Mock(getoption=options.get))
    reason = None
    try:
        selection.pytest_runtest_setup(item)
    except pytest.skip.Exception as skipped:
        reason = skipped.msg
    assert reason == expected
