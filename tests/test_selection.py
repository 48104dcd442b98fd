"""Every test is in one suite, and one of the four commands runs each suite."""

import itertools
import os
import re
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import yaml

from tests import cases, nightly, prerequisites, selection
from tests.budget import records

ROOT = nightly.ROOT
MAKEFILE = (ROOT / "Makefile").read_text()


class Item:
    def __init__(self, *names, file="tests/fleet/test_one.py"):
        self.nodeid = f"{file}::test_one"
        self.marks = {name: SimpleNamespace(name=name) for name in names}
        self.get_closest_marker = self.marks.get
        self.iter_markers = self.marks.values

    def add_marker(self, mark):
        name = getattr(mark, "name", mark)
        self.marks[name] = SimpleNamespace(name=name)


def select(items, **options):
    selected = list(items)
    selection.pytest_collection_modifyitems(Mock(getoption=options.get), selected)
    return selected


def list_commands(*targets):
    """Return what make would run, without the variables of a make that runs this test."""
    command = ["make", "--dry-run", "--no-print-directory", *targets]
    return subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)


def list_release_parts():
    database = list_commands("--print-data-base", "clean")
    return re.search(r"^RELEASE_PARTS := (.*)", database, re.MULTILINE)[1].split()


def test_every_test_is_in_one_suite():
    names = [*sorted(selection.NOT_FAST), "versions", "timeout"]
    directories = [path.name for path in (ROOT / "tests").iterdir() if path.is_dir()]
    items = [Item(*marks) for size in range(3) for marks in itertools.combinations(names, size)]
    items += [Item("release_check", file=f"tests/{name}/test_one.py") for name in directories]
    selected = [item for suite in selection.SUITES for item in select(items, suite=suite)]
    assert sorted(selected, key=items.index) == items
    assert set(itertools.chain(*selection.LONG_PARTS.values())) <= set(directories)


def test_a_command_runs_each_suite():
    commands = list_commands("ci", *(f"release-{part}" for part in list_release_parts()))
    # test_simulated_gpu.py runs `make test-gpu`, and nightly.py starts pytest itself.
    elsewhere = {"gpu", "nightly"}
    assert set(re.findall(r"--suite ([\w-]+)", commands)) == set(selection.SUITES) - elsewhere
    assert "-m tests.nightly" in MAKEFILE.partition("\nnightly:")[2].partition("\n\n")[0]
    assert (ROOT / ".ci/run").read_text().endswith(" make ci\n")
    for suite in ("slow", "long-training"):
        assert f"--suite {suite} {nightly.CAMPAIGN}" in commands


@pytest.mark.parametrize(
    ("mark", "directory"),
    [("install", "install"), ("versions", "install"), ("frameworks", "frameworks"), ("gpu", "gpu")],
)
def test_a_suite_that_is_collected_from_one_directory_has_no_test_elsewhere(mark, directory):
    assert {path.parent.name for path in find_files_with(f"mark.{mark}")} == {directory}


def test_only_drawn_cases_are_nightly():
    """A long test with fixed cases takes the mark `release_check`."""
    assert find_files_with("mark.nightly") == [ROOT / "tests/nightly.py"]


def find_files_with(text):
    files = (path for path in (ROOT / "tests").rglob("*.py") if path.name != "test_selection.py")
    return [path for path in files if text in path.read_text()]


def test_the_workflow_runs_all_four_commands():
    jobs = yaml.safe_load((ROOT / ".github/workflows/tests.yml").read_text())["jobs"]
    commands = " ".join(job["with"]["command"] for job in jobs.values())
    for command in ("make test ", ".ci/run", "make release-check", "make nightly"):
        assert command in commands
    assert jobs["release-check"]["strategy"]["matrix"]["part"] == list_release_parts()


def test_fast_tests_are_those_of_no_other_target():
    items = [Item(), Item("timeout"), Item("slow"), Item("timeout", "processes"), Item("nightly")]
    assert select(items, suite="fast") == items[:2]
    assert select(items) == items


def test_only_a_mark_leaves_a_test_to_the_release_check():
    slow = Item("slow", file="tests/recipes/test_one.py")
    marked = Item("slow", "release_check", file="tests/recipes/test_one.py")
    assert select([slow, marked], suite="slow") == [slow]
    assert select([slow, marked], suite="long-recipes") == [marked]


def test_the_longest_files_start_first(tmp_path, monkeypatch):
    monkeypatch.setattr(records, "RECORDS", tmp_path / "records.txt")
    rows = [
        "fast 99 1 tests/a.py",
        "slow 1 1 tests/b.py",
        "slow 50 2 tests/c.py",
        "slow 30 1 tests/d.py",
    ]
    records.RECORDS.write_text("\n".join(rows))
    a, b, c1, c2, d = items = [Item("slow", file=f"tests/{name}.py") for name in "abccd"]
    assert select(items, suite="slow") == [c1, c2, d, a, b]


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
    fast = Mock(getoption={"suite": "fast"}.get)
    assert bool(selection.pytest_ignore_collect(path, fast)) == is_ignored


@pytest.mark.parametrize(("mark", "is_ignored"), [("processes", False), ("release_check", True)])
def test_a_file_of_the_release_check_is_not_imported_for_the_slow_suite(mark, is_ignored, tmp_path):
    path = tmp_path / "test_file.py"
    path.write_text(f"pytestmark = [pytest.mark.slow, pytest.mark.{mark}]")
    slow = Mock(getoption={"suite": "slow"}.get)
    assert bool(selection.pytest_ignore_collect(path, slow)) == is_ignored


def list_product(mark, number, *sizes):
    items = []
    for values in itertools.product(*map(range, sizes)):
        items.append(item := Item())
        item.nodeid += f"[{values}]"
        item.callspec = SimpleNamespace(params=dict(enumerate(values)))
        item.marks[mark] = SimpleNamespace(name=mark, args=(number,))
    cases.pytest_collection_modifyitems(items)
    return items


@pytest.mark.parametrize(("size", "most"), [(1, 9), (2, 38)])
def test_ci_keeps_every_combination_and_the_release_check_has_the_other_cases(size, most):
    items = list_product("ci_covers", size, 4, 9, 2)
    kept = select(items, suite="fast")
    assert len(kept) <= most
    assert len(select(items, suite="long-training")) == len(items) - len(kept)

    def list_combinations(items):
        values = (item.callspec.params.items() for item in items)
        return {each for case in values for each in itertools.combinations(case, size)}

    assert list_combinations(kept) == list_combinations(items)


@pytest.mark.parametrize("count", [1, 3, 7])
def test_the_cases_that_are_not_fast_are_slow(count):
    items = list_product("fast_cases", count, 4, 3)
    assert [len(select(items, suite=suite)) for suite in ("fast", "slow")] == [count, 12 - count]


def test_ci_keeps_the_named_slow_cases_and_all_fast_ones():
    items = [Item("processes"), Item("slow"), Item()]
    for number, item in enumerate(items):
        item.callspec = SimpleNamespace(id=f"case-{number}")
        item.marks["ci_cases"] = SimpleNamespace(name="ci_cases", args=("case-1",))
    cases.pytest_collection_modifyitems(items)
    suites = ("long-training", "slow", "fast")
    assert [select(items, suite=suite) for suite in suites] == [[item] for item in items]


@pytest.mark.parametrize(("ci", "outcome"), [("", pytest.skip), ("true", pytest.fail)])
def test_a_missing_server_fails_in_ci(ci, outcome, monkeypatch):
    monkeypatch.setenv("CI", ci)
    prerequisites.require(True, "the server is missing")
    with pytest.raises(BaseException, match="the server is missing") as raised:
        prerequisites.require(False, "the server is missing")
    assert raised.type is outcome.Exception


@pytest.mark.parametrize(
    ("minutes", "passes", "code"), [("0", [True], 0), ("60", [True, True, False], 1)]
)
def test_rounds_have_new_seeds_until_the_time_ends_or_one_fails(minutes, passes, code, monkeypatch):
    monkeypatch.setattr(nightly, "run_round", rounds := Mock(side_effect=passes))
    assert nightly.main([minutes]) == code
    assert len({call.args for call in rounds.call_args_list}) == len(passes)


FAILING = """
import pytest
from hypothesis import given, settings, strategies
from tests.nightly import draw_seeds

@pytest.mark.parametrize("seed", [0, *draw_seeds(1)])
def test_seed(seed):
    assert seed == 0, f"drew {seed}"

@settings(database=None, derandomize=False, phases=["generate"])
@given(strategies.uuids())
def test_property(value):
    assert value.int % 5, f"drew {value.int}"
"""


@pytest.mark.slow
@pytest.mark.release_check
def test_the_printed_command_repeats_a_nightly_failure(tmp_path):
    (tmp_path / "test_new.py").write_text(FAILING)
    (tmp_path / "conftest.py").write_text("pytest_plugins = ['tests.selection', 'tests.nightly']")

    def run(command):
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        done = subprocess.run(
            command, shell=True, cwd=tmp_path, env=environment, capture_output=True, text=True
        )
        return done.stdout, set(re.findall(r"drew \d+\b(?!\.)", done.stdout))

    output, drawn = run(
        f"NIGHTLY_SEED=7 {sys.executable} -m pytest -rN --suite=nightly --hypothesis-seed=7"
    )
    assert "2 failed, 1 deselected" in output
    commands = re.findall(r"^NIGHTLY_SEED=7 .*", output, re.MULTILINE)
    assert len(drawn) == len(commands) == 2
    assert run("; ".join(f"{command} -rN" for command in commands))[1] == drawn
