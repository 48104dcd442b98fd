"""``--group-by machine``: all workers of a machine are in one group, and the start waits for machines."""

import re

import pytest

from shoal.cli import main
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig
from shoal.launcher.registry import WorkerRegistry


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


def fleet(groups=2, **more):
    """Two workers here and two of another machine."""
    roster = WorkerRegistry(start=2, groups=groups, by_machine=True, **more)
    for _ in range(2):
        roster.add()
    roster.admit(2, "far")
    return roster


def groups_of(roster):
    return {m.name: m.group for m in roster.staying()}


def train(roster, *names):
    for name in names:
        roster.progress(name, {"commits": 3}, 0.0)


def test_a_machine_is_never_in_two_groups():
    roster = fleet()
    assert groups_of(roster) == {"w0": 0, "w1": 0, "x2": 1, "x3": 1}
    roster.ended("w0", -9)
    roster.ended("x3", -9)
    assert roster.add("far").group == 1
    assert roster.add().group == 0
    roster.admit(1, "farther")  # more machines than groups: all of it to the smallest
    roster.admit(2, "farther")
    assert [m.group for m in roster.staying() if m.host == "farther"] == [0, 0, 0]


def test_a_machine_that_comes_back_has_its_group_again_unless_another_one_took_it():
    roster = fleet(groups=3)
    for name in ("w0", "w1", "x2", "x3"):
        roster.ended(name, -9)
    assert roster.add("far").group == 1
    assert roster.add("new").group == 0
    assert roster.add().group == 2


def test_the_start_waits_for_a_machine_in_each_group_but_not_for_ever():
    clock = Clock()
    roster = WorkerRegistry(start=2, groups=2, by_machine=True, gather_seconds=60.0, clock=clock)
    assert [roster.add().group, roster.add().group] == [0, 0]
    assert not roster.wait_ready("w0", 0.0)
    assert not roster.wait_ready("w1", 0.0)
    roster.admit(2, "far")
    assert roster.wait_ready("w0", 0.0)
    assert not roster.wait_ready("x2", 0.0)  # x3 is to begin with it
    assert roster.wait_ready("x3", 0.0)
    alone = WorkerRegistry(start=1, groups=2, by_machine=True, gather_seconds=60.0, clock=clock)
    alone.add()
    assert not alone.wait_ready("w0", 0.0)
    clock.now = 61.0
    assert alone.wait_ready("w0", 0.0)


def test_a_machine_that_joins_late_begins_together_and_a_lost_one_holds_nobody_up():
    clock = Clock()
    roster = WorkerRegistry(start=1, groups=2, by_machine=True, gather_seconds=60.0, clock=clock)
    roster.add()
    clock.now = 100.0
    assert roster.wait_ready("w0", 0.0)
    train(roster, "w0")
    roster.admit(2, "far")
    assert not roster.wait_ready("x1", 0.0)
    assert roster.wait_ready("x2", 0.0)
    train(roster, "x1", "x2")
    roster.ended("x1", -9)
    roster.ended("x2", -9)
    assert roster.take_emptied() == [1]
    assert roster.wait_ready("w0", 0.0)
    roster.ended("w0", -9)
    assert roster.add().group == 0
    assert roster.wait_ready("w3", 0.0)


def test_there_may_be_more_groups_than_workers_here(tmp_path):
    (tmp_path / "train.py").write_text("")
    place = {"train_script": tmp_path / "train.py", "run_dir": tmp_path / "run"}
    assert LaunchConfig(**place, start=2, groups=3, group_by="machine").groups == 3
    with pytest.raises(UsageError, match="give at most 2 groups"):
        LaunchConfig(**place, start=2, groups=3)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--groups", "2", "--group-by", "host"], "--group-by host; it is size or machine"),
        (["--group-by", "machine"], "a run without groups has none; add --groups N"),
        (["--groups", "2", "--group-by", "machine", "--rebalance", "leave"], "leave one of them"),
        (["--groups", "2", "--group-by", "machine", "--workers", "1:4"], "write --workers 4"),
    ],
)
def test_what_cannot_be_is_refused_in_one_line(tmp_path, capsys, options, message):
    (tmp_path / "train.py").write_text("")
    place = ["--run-dir", str(tmp_path / "run"), *options]
    assert main(["run", *place, str(tmp_path / "train.py")]) == 2
    error = capsys.readouterr().err
    assert len(error.splitlines()) == 1
    assert re.search(message, error), error
