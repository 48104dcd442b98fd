"""``shoal run --groups`` with real processes that report progress without training."""

import json

import pytest

from shoal.launcher.rundir import find_control
from tests.launcher.supervised import TRAIN, WORKER, stop, until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]


def codes(one):
    return {row["worker"]: (row["code"], row["reason"]) for row in one.events("worker_exited")}


def groups(one):
    """The group of every worker that was started."""
    kinds = ("worker_started", "worker_joined")
    return {row["worker"]: row["group"] for row in one.events() if row["kind"] in kinds}


def script(tmp_path, text):
    (tmp_path / "script.toml").write_text(text)
    return str(tmp_path / "script.toml")


KILL_GROUP_1 = "[[event]]\nat_step=5\nkill=1\nname='w1'\n[[event]]\nat_step=20\nkill=1\nname='w3'"


@pytest.mark.release_check
def test_killed_worker_is_replaced_in_its_group_and_each_group_has_a_quorum(run):
    worker_source = WORKER + (
        "row = {'group': link.group, 'groups': link.groups, 'env': os.environ['SHOAL_GROUP']}\n"
        "link.event({'kind': 'note', **row, 'quorum': link.quorum})\n"
        "train()\n"
    )
    one = run(worker_source, "--groups", "2", "--workers", "2:4")
    notes = {row["worker"]: row for row in one.until_events("note", 4)}
    assert {n["group"] for n in notes.values()} == {0, 1}
    assert all(n["env"] == str(n["group"]) and n["groups"] == 2 for n in notes.values())
    assert len({n["quorum"] for n in notes.values()}) == 2
    one.until_at_work("w0", "w1", "w2", "w3")
    stop(one.pids()["w1"])
    one.until_at_work("w4")
    assert groups(one) == {"w0": 0, "w1": 1, "w2": 0, "w3": 1, "w4": 1}
    assert one.control("status")["group_sizes"] == [2, 2]
    assert one.events("group_empty") == []
    one.finish()
    assert one.wait() == 0
    summary = json.loads((one.run_dir / "summary.json").read_text())
    assert [group["workers"] for group in summary["groups"]] == [["w0", "w2"], ["w1", "w3", "w4"]]


@pytest.mark.release_check
def test_next_worker_fills_an_empty_group(run, tmp_path):
    options = ["--groups", "2", "--workers", "4", "--script", script(tmp_path, KILL_GROUP_1)]
    one = run(TRAIN, *options)
    (empty,) = one.until_events("group_empty", 1)
    assert (empty["group"], empty["workers"]) == (1, [2, 0])
    assert codes(one) == {"w1": (-9, "script"), "w3": (-9, "script")}
    assert one.control("status")["group_sizes"] == [2, 0]
    # Each of two remote workers goes to the group that is smaller at that time.
    address, token = find_control(str(one.run_dir))
    remote = run(
        TRAIN,
        *("--join", address, "--workers", "2", "--groups", "2"),
        run_dir=tmp_path / "far",
        environment={"SHOAL_TOKEN": token},
    )
    one.until_at_work("x4", "x5")
    assert groups(one) == {"w0": 0, "w1": 1, "w2": 0, "w3": 1, "x4": 1, "x5": 1}
    assert "worker x4" in remote.out and "group 1" in remote.out
    assert one.events("rebalance") == []
    one.finish()
    assert one.wait() == 0
    assert remote.wait() == 0
    summary = json.loads((one.run_dir / "summary.json").read_text())
    assert [group["times_empty"] for group in summary["groups"]] == [0, 1]


@pytest.mark.release_check
def test_rebalance_leave(run, tmp_path):
    options = ["--groups", "2", "--workers", "1:4", "--rebalance", "leave"]
    one = run(TRAIN, *options, "--script", script(tmp_path, KILL_GROUP_1))
    (moved,) = one.until_events("rebalance", 1)
    assert (moved["worker"], moved["group"], moved["to_group"]) == ("w2", 0, 1)
    one.until_at_work("w4")
    until(lambda: codes(one).get("w2") == (0, "left"), "the leave of w2")
    assert groups(one)["w4"] == 1
    assert one.control("status")["group_sizes"] == [1, 1]
    one.finish()
    assert one.wait() == 0
    assert one.events("respawn") == []


def test_remote_worker_restarts_in_the_smaller_group(run, tmp_path):
    one = run(TRAIN, "--groups", "2", "--workers", "2", "--rebalance", "leave")
    one.until_at_work("w0", "w1")
    address, token = find_control(str(one.run_dir))
    remote = run(
        TRAIN,
        *("--join", address, "--workers", "2"),
        run_dir=tmp_path / "far",
        environment={"SHOAL_TOKEN": token},
    )
    one.until_at_work("x2", "x3")
    one.control("leave", name="w0")
    until(lambda: codes(one).get("w0") == (0, "left"), "the leave of w0")
    one.control("leave", name="w1")  # one in each group, both on the other machine
    until(lambda: codes(one).get("w1") == (0, "left"), "the leave of w1")
    again = run(
        TRAIN,
        *("--join", address, "--workers", "4"),
        run_dir=tmp_path / "far-2",
        environment={"SHOAL_TOKEN": token},
    )
    one.until_at_work("x4", "x5", "x6", "x7")  # 4 and 6 in group 0, 5 and 7 in group 1
    for name in ("x5", "x7"):
        one.control("leave", name=name)
    (moved,) = one.until_events("rebalance", 1)
    assert (moved["worker"], moved["group"], moved["to_group"]) == ("x6", 0, 1)
    one.until_at_work("x8")
    assert groups(one)["x8"] == 1
    one.finish()
    assert [each.wait() for each in (one, remote, again)] == [0, 0, 0]
