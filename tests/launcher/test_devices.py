"""Devices on which workers keep failing are set aside."""

import os
import platform
import signal

import pytest

from shoal.cli import main
from shoal.errors import UsageError
from shoal.launcher.membership.devices import DeviceHealth, SetAsideTable
from shoal.launcher.rundir import find_control
from tests.launcher.supervised import WORKER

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
    return devices.schedule_restart("w", now, reached=reached, error="ECC", max_restarts=3)


def test_failures_back_off_and_end_however_far_apart_they_are():
    devices = DeviceHealth()
    assert [fail(devices, now) for now in (0, 1000, 2000, 3000)] == [0, 1000.5, 2001, None]
    assert devices.assign("other", [], 4000) == 1
    assert devices.release([0, 5]) == 1
    assert fail(devices, 5000) == 5000


def test_only_new_progress_clears_the_count():
    devices = DeviceHealth()
    reached = [(), (), (0, 50), (0, 50), (0, 40), (1, 20)]
    assert [fail(devices, now, one) - now for now, one in enumerate(reached)] == [
        0,
        0.5,
        0,
        0,
        0.5,
        0,
    ]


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
