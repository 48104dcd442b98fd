"""Devices on which workers keep failing are set aside."""

import os
import platform
import signal
from types import SimpleNamespace

import pytest

from shoal.cli import main
from shoal.errors import UNUSABLE_DEVICE, UsageError
from shoal.launcher import agent
from shoal.launcher.membership.devices import DeviceHealth, SetAsideTable
from shoal.launcher.rundir import find_control, log_file
from shoal.launcher.supervisor.server import ControlHandlers
from shoal.launcher.worker.worker_main import DIVERGED
from tests.launcher import supervised
from tests.launcher.supervised import TRAIN, WORKER
from tests.launcher.test_group_failures import GroupScenario

# A worker on the broken device reports the fleet's growing counts, as a joiner does, and then fails.
SCRIPT = (
    WORKER
    + """
device = os.environ["LOCAL_RANK"]
link.event({"kind": "placed", "device": device})
def work(step):
    report(step + 100 * int(link.name[1:]))
    assert not (here / f"broken-{link.name[0]}{device}").exists(), "ECC error"
train()
"""
)


def fail(devices, now, reached=()):
    assert devices.assign("w", [], now) == 0
    history = devices.find_history("w")
    due_at = history.schedule_restart(now, 3, reached=reached, error="ECC")
    devices.store_history("w", history)
    return due_at


def test_failures_back_off_and_end_however_far_apart_they_are():
    devices = DeviceHealth()
    assert [fail(devices, now) for now in (0, 1000, 2000, 3000)] == [0, 1000.5, 2001, None]
    assert devices.assign("other", [], 4000) == 1
    assert devices.release([0, 5]) == 1
    assert fail(devices, 5000) == 5000


def test_only_new_progress_clears_the_count():
    devices = DeviceHealth()
    reached = [(), (), (0, 1, 50), (0, 1, 50), (0, 1, 40), (1, 1, 20)]
    assert [fail(devices, now, one) - now for now, one in enumerate(reached)] == [
        0,
        0.5,
        0,
        0,
        0.5,
        0,
    ]


def test_progress_after_a_rollback_clears_the_count_but_a_recurring_crash_does_not():
    devices = DeviceHealth()
    fail(devices, 0, (0, 1, 9000))
    assert all(fail(devices, n, (0, n, n + 90)) == n for n in range(100, 900, 100))
    due = [fail(devices, 1000 * n, (0, 500, 700 + 20 * n)) for n in range(1, 5)]
    assert due == [1000, 2000.5, 3001, None]


class OneDevice:
    """A device of the first or a joined machine, in a run whose other workers keep training."""

    def __init__(self, directory, host):
        self.scene = GroupScenario(directory, max_restarts=3)
        self.devices = self.scene.exits.devices
        self.remote = agent._WorkerExits(self.scene.exits.config, self.devices)
        self.host = host
        self.now = 1

    def is_replaced(self, code, *, steps=None, seconds=10):
        """Run one worker. Without ``steps``, it never gets the fleet's state."""
        registry = self.scene.registry
        member = registry.add(self.host)
        name = member.name
        self.now += seconds
        assert self.devices.assign(name, [], self.now) == 0
        self.remote.started_at[name] = member.started_at = self.now
        for step in () if steps is None else (self.now, self.now + steps):
            registry.routes.on_progress(name, {"step": step, "commits": step}, 0.0)
        self.scene.train("w0", self.now)
        self.now += 1
        if not self.host:
            self.scene.exits.on_local_exit(registry.record_exit(name, code), code, self.now)
            return ("respawn", name) in self.scene.out.rows
        if code == 1:
            self.remote.note_position(name, [{}])
        reply = ControlHandlers(registry, dict, dict).on_exited(name, code)
        before = self.remote.postponed
        self.remote.handle(name, code, reply, replica_size=1, is_stopping=False)
        return self.remote.postponed > before


@pytest.fixture(params=["", "far"], ids=["first", "joined"])
def device(request, tmp_path, monkeypatch):
    device = OneDevice(tmp_path, request.param)
    monkeypatch.setattr(agent, "time", SimpleNamespace(monotonic=lambda: device.now))
    return device


@pytest.mark.parametrize("code", [1, -signal.SIGKILL])
def test_a_joiner_that_fails_before_its_first_step_gets_the_devices_restarts(device, code):
    assert [device.is_replaced(code, steps=0) for _ in range(4)] == [True, True, True, False]
    assert device.devices.set_aside


def test_a_graceful_leave_clears_the_count(device):
    for _ in range(2):
        assert all(device.is_replaced(1) for _ in range(3))
        device.is_replaced(0, steps=5)


@pytest.mark.parametrize("code", [75, DIVERGED])
def test_timeouts_and_divergence_expire_and_set_no_device_aside(device, code):
    assert all(device.is_replaced(code, seconds=1000) for _ in range(6))
    assert [device.is_replaced(code) for _ in range(3)] == [True, True, False]
    assert not device.devices.set_aside


@pytest.mark.parametrize(
    ("output", "reasons"),
    [
        ("shoal: Found shoal source 12 on the worker, 34 on the supervisor.", []),
        (f"shoal: {UNUSABLE_DEVICE} NCCL failed:\nECC error", ["NCCL failed: ECC error"]),
    ],
)
def test_only_a_usage_error_about_the_device_sets_it_aside(device, tmp_path, output, reasons):
    for log in (device.scene.out.log_path("w4"), log_file(tmp_path / "run", "x4")):
        log.parent.mkdir(parents=True, exist_ok=True)
        log.write_text(output)
    assert not device.is_replaced(2)
    assert [row["reason"] for row in device.devices.set_aside.values()] == reasons
    assert device.scene.end.exit_code is None


@pytest.mark.parametrize("device", ["far"], indirect=True)
def test_a_joined_machine_forgets_its_errors_in_the_scripts_next_fleet(device):
    remote = device.remote
    assert device.is_replaced(1)
    remote.started_at["x9"] = device.now
    remote.note_position("x9", [{}])
    log = log_file(device.scene.exits.config.run_dir, "x9")
    log.parent.mkdir(parents=True)
    log.write_text("7")  # Numbers do not tell errors apart.
    assert remote.find_repeated_error(remote.describe("x9", 1)) == "7"
    remote.note_fleet(1)
    assert not remote.find_repeated_error(remote.describe("x9", 1))


@pytest.mark.parametrize("device", ["far"], indirect=True)
@pytest.mark.parametrize(
    ("code", "state", "replacements", "own_code"),
    [
        (1, "", 1, 75),
        (-9, "hung", 1, 75),
        (-15, "cancelled", 0, 75),
        (1, "restarting", 0, 75),
        (75, "", 0, 75),
        (76, "", 1, 75),
        (2, "", 0, 2),
        (DIVERGED, "", 0, 1),
    ],
)
def test_a_joined_machine_decides_although_a_new_supervisor_does_not_know_the_worker(
    device, code, state, replacements, own_code
):
    remote = device.remote
    device.devices.assign("x9", [], 0)
    if state:
        getattr(remote, state).add("x9")
    remote.handle("x9", code, {}, replica_size=2, is_stopping=False)
    assert (remote.postponed, remote.own_code) == (replacements, own_code)
    remote.handle("x10", 0, {}, replica_size=2, is_stopping=False)
    assert remote.own_code == (75 if code == 2 else own_code)


OTHER_SOURCE = """
import os
from shoal.distributed.control import client
if os.environ["SHOAL_WORKER"] not in ("w0", "w1", "w2"):
    client._LOADED_DIGEST = "edited"
"""


@pytest.mark.processes
def test_another_source_is_reported_and_stops_a_run_that_needs_the_worker(run, tmp_path):
    message = "Found shoal source edited on the worker"
    one = run(OTHER_SOURCE + TRAIN, "--workers=2:3")
    one.until_at_work("w0", "w1", "w2")
    one.control("resize", workers=2)
    one.until_events("worker_exited", 1)
    address, token = find_control(str(one.run_dir))
    there = {"run_dir": tmp_path / "far", "environment": {"SHOAL_TOKEN": token}}
    assert run(OTHER_SOURCE + TRAIN, "--join", address, "--workers=1", **there).wait() == 2
    assert message in one.until_events("note", 1)[0]["text"]

    os.kill(one.pids()["w1"], signal.SIGKILL)
    assert one.wait() == 75
    assert message in one.err.partition("w4 is not replaced")[2]
    assert not one.events("device_set_aside")


# In this launcher, SIGKILL does not reach w1. The kernel ends that worker with its parent.
UNKILLABLE = """
from shoal.launcher.forking import client
client.KILL_SECONDS = 0.5
send = client.ChildProcess._signal
def send_to_others(process, *arguments):
    if process.environment["SHOAL_WORKER"] != "w1":
        send(process, *arguments)
client.ChildProcess._signal = send_to_others
"""


@pytest.mark.processes
def test_a_worker_that_survives_sigkill_is_left_behind(run, monkeypatch):
    monkeypatch.setattr(supervised, "PRELUDE", supervised.PRELUDE + UNKILLABLE)
    one = run(TRAIN, "--workers=2", "--hang-seconds=2")
    one.until_at_work("w0", "w1")
    os.kill(one.pids()["w1"], signal.SIGSTOP)
    assert "survived SIGKILL" in one.until_events("device_set_aside", 1)[0]["reason"]
    one.finish()
    assert one.wait() == 0
    assert len(one.events("worker_started")) == 2


def test_a_device_in_its_backoff_takes_no_other_replacement():
    devices = DeviceHealth()
    assert [fail(devices, 0), fail(devices, 1)] == [0, 1.5]
    assert (devices.count_waiting(1.2), devices.assign("other", [], 1.2)) == (1, 1)


def test_a_machine_that_has_left_is_listed_until_it_returns():
    now = [0.0]
    table = SetAsideTable(lambda name, row: None, lambda: now[0])
    table.update("first", "far", [{"device": 0, "worker": "x1", "reason": "ECC"}])
    with pytest.raises(UsageError, match="These devices are: far:0"):
        table.request_release("near")
    now[0] = 60.0
    assert [row["has_left"] for row in table.list_rows()] == [True]
    with pytest.raises(UsageError, match="Repeat its `shoal run` command"):
        table.request_release("far")
    table.update("second", "far", [])
    assert table.list_rows() == []


@pytest.mark.processes
@pytest.mark.parametrize("prefix", ["w", "x"], ids=["first", "joined"])
def test_a_broken_device_is_set_aside_shown_and_released(run, tmp_path, capsys, prefix):
    one = owner = run(SCRIPT, "--workers=3" if prefix == "w" else "--workers=1", "--max-restarts=2")
    one.until_at_work("w0")
    if prefix == "x":
        address, token = find_control(str(one.run_dir))
        there = {"run_dir": tmp_path / "far", "environment": {"SHOAL_TOKEN": token}}
        owner = run(SCRIPT, "--join", address, "--workers=2", "--max-restarts=2", **there)
    one.until_at_work(f"{prefix}1", f"{prefix}2")
    broken = tmp_path / f"broken-{prefix}0"
    broken.touch()
    one.until_events("device_set_aside", 1)
    name = f"{platform.node()}:0"
    assert main(["status", str(one.run_dir)]) == 0
    assert f"Device {name} is set aside: 3 workers in a row" in capsys.readouterr().out

    placed = {row["worker"]: row["device"] for row in one.events("placed")}
    os.kill(one.control("status")["members"][2]["pid"], signal.SIGKILL)
    assert one.until_events("placed", len(placed) + 1)[-1]["device"] == placed[f"{prefix}2"]

    broken.unlink()
    assert main(["release", str(one.run_dir), name]) == 0
    *_, replacement, released = one.until_events("placed", len(placed) + 2)
    assert released["device"] == "0"
    one.until_at_work(replacement["worker"], released["worker"])
    one.until_events("device_released", 1)
    assert main(["release", str(one.run_dir)]) == 2
    one.finish()
    assert (one.wait(), owner.wait()) == (0, 0)
