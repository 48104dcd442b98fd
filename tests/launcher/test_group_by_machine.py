"""``--group-by machine`` keeps each machine's workers in one group."""

import re

import pytest

from shoal.cli import main
from shoal.errors import UsageError
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership.registry import WorkerRegistry


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


def fleet(groups=2, **more):
    """Two workers here and two of another machine."""
    registry = WorkerRegistry(start=2, groups=groups, by_machine=True, **more)
    for _ in range(2):
        registry.add()
    registry.admit(2, "far")
    return registry


def groups_of(registry):
    return {m.name: m.group for m in registry.active()}


def train(registry, *names):
    for name in names:
        registry.routes.on_progress(name, {"commits": 3}, 0.0)


def test_machine_is_never_in_two_groups():
    registry = fleet()
    assert groups_of(registry) == {"w0": 0, "w1": 0, "x2": 1, "x3": 1}
    registry.record_exit("w0", -9)
    registry.record_exit("x3", -9)
    assert registry.add("far").group == 1
    assert registry.add().group == 0
    registry.admit(1, "farther")  # more machines than groups: it joins the smallest group
    registry.admit(2, "farther")
    assert [m.group for m in registry.active() if m.host == "farther"] == [0, 0, 0]


def test_returning_machine_gets_its_group_if_still_empty():
    registry = fleet(groups=3)
    for name in ("w0", "w1", "x2", "x3"):
        registry.record_exit(name, -9)
    assert registry.add("far").group == 1
    assert registry.add("new").group == 0
    assert registry.add().group == 2


def test_start_waits_for_all_groups_until_the_timeout():
    clock = Clock()
    registry = WorkerRegistry(start=2, groups=2, by_machine=True, gather_seconds=60.0, clock=clock)
    assert [registry.add().group, registry.add().group] == [0, 0]
    assert not registry.barriers.wait_ready("w0", 0.0)
    assert not registry.barriers.wait_ready("w1", 0.0)
    registry.admit(2, "far")
    assert registry.barriers.wait_ready("w0", 0.0)
    assert not registry.barriers.wait_ready("x2", 0.0)  # x3 must start with it
    assert registry.barriers.wait_ready("x3", 0.0)
    alone = WorkerRegistry(start=1, groups=2, by_machine=True, gather_seconds=60.0, clock=clock)
    alone.add()
    assert not alone.barriers.wait_ready("w0", 0.0)
    clock.now = 61.0
    assert alone.barriers.wait_ready("w0", 0.0)


def test_late_machine_gets_its_own_barrier():
    clock = Clock()
    registry = WorkerRegistry(start=1, groups=2, by_machine=True, gather_seconds=60.0, clock=clock)
    registry.add()
    clock.now = 100.0
    assert registry.barriers.wait_ready("w0", 0.0)
    train(registry, "w0")
    registry.admit(2, "far")
    assert not registry.barriers.wait_ready("x1", 0.0)
    assert registry.barriers.wait_ready("x2", 0.0)
    train(registry, "x1", "x2")
    registry.record_exit("x1", -9)
    registry.record_exit("x2", -9)
    assert registry.pop_emptied_groups() == [1]
    assert registry.barriers.wait_ready("w0", 0.0)
    registry.record_exit("w0", -9)
    assert registry.add().group == 0
    assert registry.barriers.wait_ready("w3", 0.0)


def test_groups_may_outnumber_local_workers(tmp_path):
    (tmp_path / "train.py").write_text("")
    place = {"train_script": tmp_path / "train.py", "run_dir": tmp_path / "run"}
    assert LaunchConfig(**place, start=2, groups=3, group_by="machine").groups == 3
    with pytest.raises(UsageError, match="at most 2 groups"):
        LaunchConfig(**place, start=2, groups=3)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--groups", "2", "--group-by", "host"], "--group-by host.* size or machine"),
        (["--group-by", "machine"], "requires --groups N"),
        (["--groups", "2", "--group-by", "machine", "--rebalance", "leave"], "Omit one"),
        (["--groups", "2", "--group-by", "machine", "--workers", "1:4"], "use --workers 4"),
    ],
)
def test_invalid_options_are_rejected(tmp_path, capsys, options, message):
    (tmp_path / "train.py").write_text("")
    place = ["--run-dir", str(tmp_path / "run"), *options]
    assert main(["run", *place, str(tmp_path / "train.py")]) == 2
    error = capsys.readouterr().err
    assert len(error.splitlines()) == 1
    assert re.search(message, error), error
