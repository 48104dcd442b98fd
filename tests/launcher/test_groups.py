"""Group assignment, barriers, rebalancing and reporting."""

import json
import re
import threading

import pytest

from shoal._support.journal import Journal
from shoal.cli import main
from shoal.distributed.control.client import ControlClient, versions
from shoal.distributed.control.supervisor_client import HttpSupervisorClient
from shoal.launcher.config import LaunchConfig
from shoal.launcher.membership.records import WorkerRecord, group_sizes
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.outputs.display import RunStatusTracker, progress_line
from shoal.launcher.outputs.summary import build_summary
from shoal.launcher.supervisor.server import ControlHandlers, ControlServer
from shoal.launcher.worker_group import build_environment
from tests.launcher.supervised import until

TOKEN = "a token"


def fleet(start=4, groups=2, **more):
    """Return a registry of trained workers."""
    registry = WorkerRegistry(start=start, groups=groups, **more)
    for _ in range(start):
        train(registry, registry.add())
    return registry


def train(registry, member):
    registry.routes.on_progress(member.name, {"commits": 3}, 0.0)
    return member


def groups_of(registry):
    return {m.name: m.group for m in registry.alive()}


def test_new_workers_go_to_the_smallest_group():
    registry = fleet()
    assert groups_of(registry) == {"w0": 0, "w1": 1, "w2": 0, "w3": 1}
    registry.record_exit("w1", -9)
    assert registry.add().group == 1
    registry.size.request_leave("w0")
    assert registry.add().group == 0
    assert [m.group for m in registry.admit(3, "far")] == [0, 1, 0]


def test_run_without_groups():
    registry = WorkerRegistry(start=2)
    member = registry.add()
    assert member.group is None
    assert member.group_field == {}
    assert registry.size.rebalance() is None
    news = registry.routes.state_for("w0")
    assert (news["group"], news["group_sizes"]) == (0, [1])
    registry.record_exit("w0", -9)
    assert registry.pop_emptied_groups() == []


def test_each_group_has_its_own_barrier():
    registry = WorkerRegistry(start=4, groups=2)
    for _ in range(4):
        registry.add()
    assert not registry.barriers.wait_ready("w0", 0.0)
    assert not registry.barriers.wait_ready("w1", 0.0)
    assert registry.barriers.wait_ready("w2", 0.0)  # with w0
    assert not registry.barriers.wait_ready("w1", 0.0)
    registry.size.request_leave("w3")
    assert registry.barriers.wait_ready("w1", 0.0)  # that group expects no other worker


def test_lost_group_resets_only_its_own_barrier():
    registry = fleet()
    for name in ("w0", "w1", "w2", "w3"):
        registry.barriers.wait_ready(name, 0.0)
    registry.record_exit("w1", -9)
    assert registry.pop_emptied_groups() == []
    registry.record_exit("w3", -9)
    assert registry.pop_emptied_groups() == [1]
    assert registry.pop_emptied_groups() == []  # reported only once
    assert not registry.pop_fleet_lost()
    assert [registry.add().group, registry.add().group] == [1, 1]
    assert not registry.barriers.wait_ready("w4", 0.0)
    assert registry.barriers.wait_ready("w5", 0.0)
    assert registry.barriers.wait_ready("w0", 0.0)  # never closed
    registry.record_exit("w0", -9)
    registry.record_exit("w2", -9)
    assert registry.pop_emptied_groups() == [0]
    assert registry.pop_fleet_lost()  # w4 and w5 have no state


def test_join_requests_and_trained_are_per_group():
    registry = WorkerRegistry(start=4, groups=2)
    for _ in range(4):
        registry.add()
    registry.routes.on_announce("w0", 2)
    train(registry, registry.get("w1"))
    heard = {name: registry.routes.state_for(name) for name in ("w0", "w1", "w2", "w3")}
    assert [heard[name]["joins"] for name in heard] == [0, 0, 2, 0]
    assert [heard[name]["trained"] for name in heard] == [False, False, False, True]
    assert [heard[name]["fleet_trained"] for name in heard] == [True, False, True, True]
    assert [heard[name]["group"] for name in heard] == [0, 1, 0, 1]
    assert heard["w0"]["group_sizes"] == [2, 2]


def test_shrinking_keeps_the_groups_even():
    registry = fleet(5)
    assert registry.table.sizes() == [3, 2]
    assert registry.size.resize(3) == (5, 3)
    assert registry.table.sizes() == [2, 1]
    assert [m.name for m in registry.members() if m.leave_requested_at is not None] == ["w3", "w4"]
    registry.admit(2, "far")
    assert registry.table.sizes() == [3, 2]
    registry.size.resize(4)  # of this machine, if the group has any
    assert sorted(groups_of(registry)) == ["w0", "w1", "w2", "w3", "w4", "x5", "x6"]
    assert [m.name for m in registry.active()] == ["w0", "w1", "x5", "x6"]


def test_rebalancing_waits_for_a_stable_fleet():
    registry = fleet()
    assert registry.size.rebalance() is None
    registry.record_exit("w1", -9)
    assert registry.size.rebalance() is None  # its replacement has not started yet
    registry.size.grow(-1)
    assert registry.size.rebalance() is None  # 2 and 1
    registry.record_exit("w3", -9)
    registry.size.grow(-1)
    member, large, small = registry.size.rebalance()
    assert (member.name, large, small) == ("w2", 0, 1)
    assert registry.size.rebalance() is None  # w2 is still there
    assert registry.size.target_local == 2
    assert registry.add().group == 1
    registry.record_exit("w2", 0)
    assert registry.size.rebalance() is None
    assert registry.table.sizes() == [1, 1]


def test_rebalancing_prefers_local_workers():
    registry = fleet(2)
    registry.admit(2, "far")
    assert groups_of(registry) == {"w0": 0, "w1": 1, "x2": 0, "x3": 1}
    registry.record_exit("w1", -9)
    registry.record_exit("x3", -9)
    registry.size.grow(-1)
    assert registry.size.rebalance()[0].name == "w0"
    remote = WorkerRegistry(start=0, groups=2)
    remote.admit(4, "far")
    for name in ("x0", "x2"):
        remote.record_exit(name, -9)
    member, large, small = remote.size.rebalance()
    assert (member.name, large, small) == ("x3", 1, 0)


def test_a_finished_run_is_not_rebalanced():
    registry = WorkerRegistry(start=0, groups=2)
    registry.admit(4, "far")
    for name in ("x0", "x2"):
        registry.record_exit(name, -9)
    registry.finish()
    assert registry.size.rebalance() is None


def test_sizes_count_active_workers():
    members = [
        WorkerRecord(name=f"w{i}", index=i, host="", started_at=0.0, group=i % 3) for i in range(5)
    ]
    members[0].leave_requested_at = members[4].killed = 1.0
    assert group_sizes(members, 3) == [1, 1, 1]


def test_clients_know_their_group_and_quorum():
    registry = WorkerRegistry(start=2, groups=2)
    server = ControlServer("127.0.0.1", 0, TOKEN, ControlHandlers(registry, dict, dict))
    server.start()
    address = f"127.0.0.1:{server.port}"
    links = [
        HttpSupervisorClient(address, TOKEN, registry.add().name, "127.0.0.1") for _ in range(2)
    ]
    client = ControlClient(address, TOKEN)
    try:
        assert [link.group for link in links] == [0, 1]
        assert [link.groups for link in links] == [2, 2]
        assert [link.quorum for link in links] == ["group-0", "group-1"]
        passed = []
        thread = threading.Thread(target=lambda: (links[0].ready(), passed.append(0)))
        thread.start()
        thread.join(10)
        assert passed  # alone in its group
        links[1].announce()
        links[1].report({"commits": 1})
        until(links[0].fleet_trained, "the other group's first step")
        assert not links[0].trained()
        assert links[0].joins() == 0
        reply = client.call("join", {"workers": 2, "host": "far", "versions": versions()})
        assert (reply["names"], reply["groups"]) == (["x2", "x3"], [0, 1])
        until(lambda: links[0].state.group_sizes == (2, 2), "the joiners")
        registry.get("x2").rebalancing = True
        assert client.call("exited", {"name": "x2", "code": 0})["rejoin"]
        assert not client.call("exited", {"name": "x3", "code": 0})["rejoin"]
    finally:
        client.close()
        for link in links:
            link.close()
        server.close()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--groups", "0"], "--groups 0 is invalid"),
        (["--groups", "-2"], "--groups -2 is invalid"),
        (["--groups", "5"], "--groups 5 exceeds --workers 4"),
        (["--groups", "3"], r"Use 3 or 6 workers"),
        (["--groups", "3", "--workers", "3:4"], "--groups 3 does not divide --workers 3:4"),
        (["--groups", "2", "--rebalance", "no"], "--rebalance no.* never or leave"),
        (["--rebalance", "leave"], "requires --groups N"),
    ],
)
def test_invalid_options_are_rejected(tmp_path, capsys, options, message):
    (tmp_path / "train.py").write_text("")
    place = ["--run-dir", str(tmp_path / "run"), "--workers", "4"]
    assert main(["run", *place, *options, str(tmp_path / "train.py")]) == 2
    error = capsys.readouterr().err
    assert len(error.splitlines()) == 1
    assert re.search(message, error), error
    assert not (tmp_path / "run").exists()


def settings(tmp_path, **fields):
    train_script = tmp_path / "train.py"
    train_script.write_text("")
    return LaunchConfig(**{"train_script": train_script, "run_dir": tmp_path / "run", **fields})


def test_the_environment_of_groups(tmp_path, monkeypatch):
    grouped = settings(tmp_path, start=4, groups=2)
    assert build_environment(grouped, "w1", 0, "c", "t", 1)["SHOAL_GROUP"] == "1"
    monkeypatch.setenv("SHOAL_GROUP", "5")
    assert "SHOAL_GROUP" not in build_environment(settings(tmp_path), "w1", 0, "c", "t")


def test_groups_are_shown():
    members = [
        WorkerRecord(
            name=f"w{i}", index=i, host="", started_at=0.0, group=i % 2, row={"commits": c}
        )
        for i, c in enumerate((3, 3, 3, 0))
    ]
    view = RunStatusTracker(2).update(members, 0.0)
    assert "workers 3 in groups of 2, 1 +1 starting" in progress_line(view)
    assert "groups" not in progress_line(RunStatusTracker().update(members, 0.0))


def test_summary_per_group(tmp_path):
    def write(path, *rows):
        with Journal(path) as journal:
            for row in rows:
                journal.append(row)

    def step(name, parent, commits, first, time):
        there = {"epoch": 0, "from": first, "to": first + 8, "time": time, "loss": float(first)}
        return {"row": name, "parent_row": parent, "commits": commits, **there}

    started = [
        {"kind": "worker_started", "time": 1.0, "worker": f"w{i}", "group": i % 2} for i in range(4)
    ]
    empty = {"kind": "group_empty", "time": 50.0, "group": 1}
    late = {"kind": "worker_started", "time": 51.0, "worker": "w4", "group": 1}
    write(tmp_path / "events.jsonl", {"kind": "start", "time": 0.0}, *started, empty, late)
    ours = [step("a", None, 1, 0, 10.0), step("b", "a", 2, 8, 11.0)]
    write(tmp_path / "metrics" / "w0.jsonl", *ours)
    write(tmp_path / "metrics" / "w2.jsonl", *ours)
    theirs = [step("x", None, 1, 0, 10.0), step("y", "x", 2, 8, 11.0), step("z", "y", 3, 16, 12.0)]
    write(tmp_path / "metrics" / "w1.jsonl", *theirs)
    write(tmp_path / "metrics" / "w4.jsonl", step("n", "b", 2, 16, 60.0))  # it had b's state
    summary = build_summary(tmp_path, 0)
    assert summary["steps"] == 3
    zero, one = summary["groups"]
    assert zero == {
        "group": 0,
        "workers": ["w0", "w2"],
        "steps": 2,
        "samples_used": 16,
        "samples_repeated": 0,
        "samples_missed": 0,
        "loss": 8.0,
        "times_empty": 0,
    }
    assert (one["workers"], one["times_empty"]) == (["w1", "w3", "w4"], 1)
    assert (one["steps"], one["samples_used"], one["loss"]) == (3, 24, 16.0)  # a, b, n
    assert "groups" not in build_summary(tmp_path / "metrics", 0)

    # The larger part has 24 samples, and the smaller is complete with 16.
    account = {"kind": "account", "time": 61.0, "used": 40, "discarded": 0, "planned": 40}
    write(tmp_path / "events.jsonl", account, {"kind": "end", "time": 62.0, "total_samples": 24})
    assert [group["samples_missed"] for group in build_summary(tmp_path, 0)["groups"]] == [0, 0]


@pytest.mark.parametrize(("last_step", "used"), [(5, 40), (4, 0)])
def test_a_resume_of_a_finished_run_keeps_its_sample_totals(last_step, used, tmp_path):
    events = [
        {"kind": "start"},
        {"kind": "account", "step": 5, "used": 40, "discarded": 0},
        {"kind": "finish", "step": 5},
        {"kind": "end", "total_samples": 40},
        {"kind": "start"},
        {"kind": "finish", "step": last_step},
    ]
    lines = [json.dumps({**event, "time": time}) + "\n" for time, event in enumerate(events)]
    (tmp_path / "events.jsonl").write_text("".join(lines))
    assert build_summary(tmp_path, 0)["samples_used"] == used
