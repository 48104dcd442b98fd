"""Resizing, event scripts, hangs, drains, preemption notices and remote machines."""

import json
import os
import re
import signal

import pytest

from shoal.cli import main
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.rundir import find_control
from shoal.launcher.supervisor.server import ControlHandlers, ControlServer
from tests.launcher.supervised import TRAIN, WORKER, is_running, stop, until
from tests.support.processes import reserve_port

pytestmark = pytest.mark.processes


def codes(one):
    return {row["worker"]: (row["code"], row["reason"]) for row in one.events("worker_exited")}


def script(tmp_path, text):
    (tmp_path / "script.toml").write_text(text)
    return str(tmp_path / "script.toml")


@pytest.mark.release_check
def test_resize_grows_and_shrinks_the_newest_first(run, capsys):
    one = run(TRAIN, "--workers", "1:3")
    one.until_at_work("w0", "w1", "w2")
    assert main(["resize", str(one.run_dir), "1"]) == 0
    assert capsys.readouterr().out == f"{one.run_dir}: workers 3 → 1\n"
    until(lambda: len(codes(one)) == 2, "two leaves")
    assert codes(one) == {"w1": (0, "left"), "w2": (0, "left")}
    assert main(["resize", str(one.run_dir), "2", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"workers_before": 1, "workers_after": 2}
    one.until_at_work("w0", "w3")
    for number in ("4", "0"):
        assert main(["resize", str(one.run_dir), number]) == 2
        error = capsys.readouterr().err
        assert f"{number} workers: this run allows 1 to 3" in error
        assert len(error.splitlines()) == 1
    one.finish()
    assert one.wait() == 0
    assert one.events("respawn") == []
    assert main(["resize", str(one.run_dir), "2"]) == 2
    assert "not running" in capsys.readouterr().err


@pytest.mark.release_check
def test_script_plays_joins_kills_and_leaves_without_replacements(run, tmp_path):
    events = """
    [[event]]
    at_step = 5
    join = 2
    [[event]]
    at_samples = 800
    kill = 1
    name = "w0"
    """
    one = run(TRAIN, "--script", script(tmp_path, events))
    until(lambda: codes(one).get("w0") == (-9, "script"), "the kill")
    one.until_at_work("w1", "w2")
    played = [(row["action"], row["names"]) for row in one.events("script")]
    assert played == [("join", []), ("kill", ["w0"])]
    assert one.events("script")[0]["step"] >= 5
    assert one.events("script")[1]["samples"] >= 800
    one.finish()
    assert one.wait() == 0
    assert set(one.pids()) == {"w0", "w1", "w2"}


@pytest.mark.release_check
def test_scripted_leave_is_graceful(run, tmp_path):
    one = run(
        TRAIN, "--workers", "2", "--script", script(tmp_path, "[[event]]\nat_step=5\nleave=1")
    )
    until(lambda: codes(one) == {"w1": (0, "left")}, "the leave")
    one.finish()
    assert one.wait() == 0


def test_script_outside_the_range_of_workers_is_refused(tmp_path, capsys):
    (tmp_path / "train.py").write_text("")
    events = script(tmp_path, "[[event]]\nat_step=5\njoin=2")
    given = ["--workers", "1:2", "--script", events, "--run-dir", str(tmp_path / "run")]
    assert main(["run", *given, str(tmp_path / "train.py")]) == 2
    assert "event 1 (join = 2) results in 4 workers" in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


def test_hung_worker_is_replaced_and_its_waiting_peer_survives(run, tmp_path):
    waits = WORKER + (
        "def work(step):\n"
        "    report(step, 'exchange' if link.name == 'w0' and step > 5 else 'compute')\n"
        "    while link.name == 'w0' and step > 5 and not (here / 'finish').exists():\n"
        "        time.sleep(0.02)\n"
        "train()\n"
    )
    events = "[[event]]\nat_step=5\nhang=1\nname='w1'"
    one = run(
        waits, "--workers", "2", "--hang-seconds", "2.5", "--script", script(tmp_path, events)
    )
    (hang,) = one.until_events("hang", 1)
    assert (hang["worker"], hang["phase"]) == ("w1", "silent")
    one.until_at_work("w2")
    assert codes(one) == {"w1": (-9, "hang")}
    one.finish()
    assert one.wait() == 0
    assert [row["worker"] for row in one.events("hang")] == ["w1"]


def test_worker_stuck_in_its_own_step_is_killed(run):
    stuck = WORKER + (
        "def work(step):\n"
        "    report(step)\n"
        "    while link.name == 'w0' and step == 5:\n"
        "        time.sleep(0.02)\n"
        "train()\n"
    )
    one = run(stuck, "--hang-seconds", "2")
    (hang,) = one.until_events("hang", 1)
    assert (hang["worker"], hang["phase"]) == ("w0", "compute")
    one.until_at_work("w1")
    assert one.out.count(" in work\n") == 1
    one.finish()
    assert one.wait() == 0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.release_check
def test_stop_signal_drains_and_exits_75(run, number):
    one = run(TRAIN, "--workers", "2")
    one.until_at_work("w0", "w1")
    one.process.send_signal(number)
    assert one.wait() == 75
    assert codes(one) == {"w0": (75, "stopped"), "w1": (75, "stopped")}
    summary = json.loads((one.run_dir / "summary.json").read_text())
    assert (summary["resumable"], summary["exit_code"]) == (True, 75)


@pytest.mark.release_check
def test_second_interrupt_kills_at_once(run):
    deaf = WORKER + "def leave(): pass\ntrain()\n"
    one = run(deaf)
    one.until_at_work("w0")
    one.process.send_signal(signal.SIGINT)
    one.until_events("drain", 1)
    one.process.send_signal(signal.SIGINT)
    assert one.wait(20.0) == 130
    assert codes(one) == {"w0": (-9, "drain")}
    assert "killed before they could leave gracefully" in one.err
    assert json.loads((one.run_dir / "summary.json").read_text())["resumable"] is False


@pytest.mark.parametrize(("deaf", "status"), [("w0 w1", 1), ("w1", 75)])
@pytest.mark.release_check
def test_worker_is_killed_after_the_drain_timeout(run, deaf, status):
    """Without a graceful leave there is no final checkpoint, so the exit code is not 75."""
    stays = WORKER + (
        "orderly = leave\n"
        f"def leave():\n    if link.name not in {deaf!r}.split(): orderly()\n"
        "train()\n"
    )
    one = run(stays, "--workers", "2", "--drain-seconds", "1")
    one.until_at_work("w0", "w1")
    one.process.send_signal(signal.SIGTERM)
    assert one.wait(20.0) == status
    assert codes(one)["w1"] == (-9, "drain")
    assert codes(one)["w0"] == ((75, "stopped") if status == 75 else (-9, "drain"))


@pytest.mark.release_check
def test_drain_terminates_unconnected_workers(run):
    one = run("import time\nprint('loading', flush=True)\ntime.sleep(600)\n")
    until(lambda: "loading" in one.out, "the start")
    one.process.send_signal(signal.SIGTERM)
    assert one.wait(20.0) == 75


def test_notice_stops_all_or_the_named_workers(run, tmp_path):
    notice = tmp_path / "notice"
    one = run(TRAIN, "--workers", "3", environment={"SHOAL_NOTICE_FILE": str(notice)})
    one.until_at_work("w0", "w1", "w2")
    (tmp_path / "draft").write_text("w1")
    (tmp_path / "draft").rename(notice)
    until(lambda: codes(one) == {"w1": (0, "left")}, "the leave of w1")
    (tmp_path / "draft").write_text("")
    (tmp_path / "draft").rename(notice)
    assert one.wait() == 75
    assert codes(one)["w0"] == codes(one)["w2"] == (75, "stopped")


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGTERM])
@pytest.mark.release_check
def test_signal_to_one_worker_lets_it_leave(run, number):
    one = run(TRAIN, "--workers", "2")
    one.until_at_work("w0", "w1")
    os.kill(one.pids()["w0"], number)
    until(lambda: codes(one) == {"w0": (0, "finished")}, "the leave of w0")
    one.finish()
    assert one.wait() == 0
    assert set(one.pids()) == {"w0", "w1"}  # it is not replaced


def test_agent_adds_and_replaces_workers(run, tmp_path):
    one = run(TRAIN, "--workers", "1:3")
    one.until_at_work("w0")
    address, token = find_control(str(one.run_dir))
    # The fleet is already at its maximum of 3.
    full = run(
        TRAIN, "--join", address, run_dir=tmp_path / "far", environment={"SHOAL_TOKEN": token}
    )
    assert full.wait() == 2
    assert "the fleet has 3 and allows at most 3" in full.err
    assert main(["resize", str(one.run_dir), "1"]) == 0
    until(lambda: len(codes(one)) == 2, "two leaves")
    token_file = str(one.run_dir / "control.json")
    remote = run(
        *(TRAIN, "--workers", "2", "--join", address, "--token-file", token_file),
        run_dir=tmp_path / "far",
    )
    one.until_at_work("w0", "x3", "x4")
    hosts = {m["name"]: m["host"] for m in one.control("status")["members"]}
    assert (hosts["w0"], hosts["x3"] != "") == ("", True)
    pid = {m["name"]: m["pid"] for m in one.control("status")["members"]}["x4"]
    stop(pid)
    one.until_at_work("x3", "x5")
    assert codes(one)["x4"] == (-9, "elsewhere")
    assert [row["worker"] for row in one.events("worker_joined")] == ["x3", "x4", "x5"]
    remote.process.send_signal(signal.SIGTERM)  # that machine goes away
    assert remote.wait() == 75
    assert one.control("status")["workers"] == 1
    assert (remote.run_dir / "logs" / "x5.log").exists()
    assert not (remote.run_dir / "events.jsonl").exists()
    one.finish()
    assert one.wait() == 0


def test_edited_script_causes_a_warning(run, tmp_path):
    one = run(TRAIN, "--workers", "1")
    one.until_at_work("w0")
    address, token = find_control(str(one.run_dir))
    remote = run(
        TRAIN, "--join", address, run_dir=tmp_path / "far", environment={"SHOAL_TOKEN": token}
    )
    one.until_at_work("x1")
    (one.directory / "train.py").write_text(TRAIN + "# edited\n")
    (row,) = one.until_events("script_changed", 1)
    assert row["sha256_at_start"] == one.events("start")[0]["script_sha256"][:16] != row["sha256"]
    until(lambda: "shoal: train.py has changed since the start" in remote.out, "far, too")
    stop(one.pids()["w0"])
    one.until_at_work("w2")
    one.finish()
    assert (one.wait(), remote.wait()) == (0, 0)
    assert len(one.events("script_changed")) == 1
    shown = [line for line in one.out.splitlines() if "run different code" in line]
    assert len(shown) == 1 and shown[0].startswith("shoal: train.py has changed since")


@pytest.mark.release_check
def test_remote_divergence_fails_the_run(run, tmp_path):
    """Only remote workers remain, so their divergence must stop the run."""
    diverges = WORKER + (
        "from shoal.errors import DivergedError\n"
        "def work(step):\n"
        "    report(step)\n"
        "    if (here / 'nan').exists():\n"
        "        raise DivergedError('the loss is nan')\n"
        "orderly = leave\n"
        "def leave():\n    (here / 'nan').exists() or orderly()\n"
        "train()\n"
    )
    one = run(diverges, "--workers", "1")
    one.until_at_work("w0")
    address, token = find_control(str(one.run_dir))
    remote = run(
        *(diverges, "--workers", "2", "--join", address),
        run_dir=tmp_path / "far",
        environment={"SHOAL_TOKEN": token},
    )
    one.until_at_work("x1", "x2")
    one.control("leave", name="w0")
    until(lambda: codes(one).get("w0") == (0, "left"), "the leave of w0")
    (tmp_path / "nan").touch()
    assert one.wait() == 1
    assert remote.wait() == 1
    assert re.fullmatch(r"x[12] on .* hit a non-finite loss.*\n", one.err)
    assert codes(one) == {"w0": (0, "left"), "x1": (65, "diverged"), "x2": (65, "diverged")}


def test_joining_fails_in_one_line(closed_address, tmp_path, capsys, monkeypatch):
    (tmp_path / "train.py").write_text("")
    monkeypatch.delenv("SHOAL_TOKEN", raising=False)
    base = ["run", "--gather-seconds", "0.1", "--run-dir", str(tmp_path / "far"), "--join"]
    train = str(tmp_path / "train.py")
    for more, message in (
        ([closed_address, train], "Set SHOAL_TOKEN"),
        ([closed_address, "--token-file", str(tmp_path / "none"), train], "cannot be read"),
        (["nowhere", "--token-file", train, train], "is empty"),
    ):
        assert main([*base, *more]) == 2
        error = capsys.readouterr().err
        assert message in error
        assert len(error.splitlines()) == 1
    monkeypatch.setenv("SHOAL_TOKEN", "x")
    assert main([*base, closed_address, train]) == 2
    assert "Cannot reach a supervisor" in capsys.readouterr().err
    assert main([*base, "10.0.0..1:29600", train]) == 2
    assert "Cannot reach a supervisor" in capsys.readouterr().err
    for wrong in ("nowhere", "127.0.0.1:99999"):
        assert main([*base, wrong, train]) == 2
        assert "must be HOST:PORT" in capsys.readouterr().err
    assert not (tmp_path / "far").exists()
    monkeypatch.setenv("SHOAL_TOKEN", "naïve")
    assert main([*base, closed_address, train]) == 2
    assert "non-ASCII" in capsys.readouterr().err


def test_agent_rejects_unrelated_checkpoints(tmp_path, capsys, monkeypatch):
    (tmp_path / "train.py").write_text("")
    (tmp_path / "far" / "checkpoints" / "step-000000000007").mkdir(parents=True)
    monkeypatch.setenv("SHOAL_TOKEN", "x")
    registry = WorkerRegistry(start=1)
    server = ControlServer("127.0.0.1", 0, "x", ControlHandlers(registry, dict, dict))
    server.start()
    try:
        address = f"127.0.0.1:{server.port}"
        options = ["--run-dir", str(tmp_path / "far"), "--join", address]
        assert main(["run", *options, str(tmp_path / "train.py")]) == 2
    finally:
        server.close()
    assert "contains checkpoints of another run" in capsys.readouterr().err
    assert not registry.members()


def test_agent_may_start_before_the_supervisor(run, tmp_path):
    port = reserve_port()
    secret = {"SHOAL_TOKEN": "0123456789abcdef"}
    there = {"run_dir": tmp_path / "far", "environment": secret}
    remote = run(TRAIN, "--join", f"127.0.0.1:{port}", **there)
    until(lambda: f"for 127.0.0.1:{port}" in remote.out, "its waiting")
    one = run(TRAIN, "--port", str(port), environment=secret)
    one.until_at_work("w0", "x1")
    assert json.loads((one.run_dir / "control.json").read_text())["token"] == secret["SHOAL_TOKEN"]
    one.finish()
    assert (one.wait(), remote.wait()) == (0, 0)


@pytest.mark.parametrize(
    ("token", "message"),
    [("short", "has 5 characters"), ("0123456789 abcdef", "whitespace")],
)
def test_invalid_token_is_rejected(tmp_path, capsys, monkeypatch, token, message):
    (tmp_path / "train.py").write_text("")
    monkeypatch.setenv("SHOAL_TOKEN", token)
    assert main(["run", "--run-dir", str(tmp_path / "run"), str(tmp_path / "train.py")]) == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


def test_finished_run_does_not_wait_for_a_machine_that_is_gone(run, tmp_path):
    one = run(TRAIN, "--workers", "1")
    one.until_at_work("w0")
    address, token = find_control(str(one.run_dir))
    secret = {"SHOAL_TOKEN": token}
    remote = run(TRAIN, "--join", address, run_dir=tmp_path / "far", environment=secret)
    one.until_at_work("x1")
    pid = {m["name"]: m["pid"] for m in one.control("status")["members"]}["x1"]
    remote.process.kill()
    until(lambda: not is_running(pid), "end of x1", 10.0)
    one.finish()
    assert one.wait(50.0) == 0  # the normal silence timeout is two minutes
    assert codes(one)["x1"] == (-9, "lost")


@pytest.mark.release_check
def test_killed_agent_leaves_no_orphans(run, tmp_path):
    one = run(TRAIN, "--workers", "1", "--hang-seconds", "2")
    one.until_at_work("w0")
    address, token = find_control(str(one.run_dir))
    remote = run(
        TRAIN, "--join", address, run_dir=tmp_path / "far", environment={"SHOAL_TOKEN": token}
    )
    one.until_at_work("x1")
    pid = {m["name"]: m["pid"] for m in one.control("status")["members"]}["x1"]
    remote.process.kill()
    until(lambda: not is_running(pid), "end of x1", 10.0)
    # The exit is detected by silence.
    until(lambda: codes(one).get("x1") == (-9, "lost"), "x1 given up")
    one.finish()
    assert one.wait() == 0


@pytest.mark.release_check
def test_new_worker_waits_for_the_local_rank_of_a_leaver(run, tmp_path):
    slow_to_leave = WORKER + (
        "link.event({'kind': 'rank', 'local_rank': os.environ['LOCAL_RANK']})\n"
        "def leave():\n"
        "    link.event({'kind': 'leaving'})\n"
        "    if (here / 'go').exists():\n"
        "        sys.exit(0)\n"
        "train()\n"
    )
    one = run(slow_to_leave, "--workers", "2")
    one.until_at_work("w0", "w1")
    one.control("resize", workers=1)
    one.control("resize", workers=2)
    one.until_events("leaving", len(one.events("leaving")) + 5)
    (tmp_path / "go").touch()
    assert sorted(row["local_rank"] for row in one.until_events("rank", 3)) == ["0", "1", "1"]


def test_run_fails_if_its_last_worker_crashes_on_another_machine(run, tmp_path):
    crashes = (
        WORKER + "def work(step):\n    report(step)\n    assert not (here / 'crash').exists()\n"
    )
    one = run(crashes + "train()\n")
    one.until_at_work("w0")
    address, token = find_control(str(one.run_dir))
    there = {"run_dir": tmp_path / "far", "environment": {"SHOAL_TOKEN": token}}
    remote = run(crashes + "train()\n", "--join", address, "--max-restarts", "0", **there)
    one.until_at_work("x1")
    one.control("leave", name="w0")
    one.until_events("worker_exited", 1)
    (tmp_path / "crash").touch()
    assert (one.wait(), remote.wait()) == (1, 1)
    assert "The last worker, x1" in one.err
