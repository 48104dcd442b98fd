"""Workers that become unnecessary while starting exit without training."""

import json
import signal

import pytest

from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.rundir import find_control
from tests.launcher.supervised import WORKER, until

pytestmark = pytest.mark.processes

# Workers other than w0 wait to join until they are asked to leave.
WAITS_TO_JOIN = WORKER + (
    "if link.name != 'w0':\n"
    "    (here / f'{link.name}-waits').touch()\n"
    "    while not link.leave_requested(): time.sleep(0.01)\n"
    "    (here / f'{link.name}-turned-back').touch()\n"
    "    leave()\n"
    "train()\n"
)


# Each worker waits for a file before it connects.
STEPWISE = WORKER.replace(
    "link = connect()",
    "name = os.environ['SHOAL_WORKER']\n"
    "(here / f'{name}-started').touch()\n"
    "while not (here / f'{name}-hello').exists(): time.sleep(0.01)\n"
    "link = connect()",
)


def ends(one):
    return {row["worker"]: (row["code"], row["reason"]) for row in one.events("worker_exited")}


def at_barrier(one, name):
    """Return whether the worker has reached the start barrier."""
    return any(m["name"] == name and m.get("at_barrier") for m in one.control("status")["members"])


@pytest.mark.release_check
def test_shrinking_dismisses_starting_workers(run, tmp_path):
    one = run(STEPWISE + "\ntrain()\n", "--workers", "3")
    for name in ("w0", "w1", "w2"):
        until((tmp_path / f"{name}-started").exists, f"start of {name}")
    # w2 has not connected, so it is terminated immediately.
    one.control("resize", workers=2)
    until(lambda: ends(one) == {"w2": (-signal.SIGTERM, "left")}, "the end of w2")
    # w1 is waiting at the barrier.
    (tmp_path / "w1-hello").touch()
    until(lambda: at_barrier(one, "w1"), "w1 at the barrier")
    one.control("resize", workers=1)
    until(lambda: ends(one).get("w1") == (0, "left"), "the end of w1")
    (tmp_path / "w0-hello").touch()
    one.until_at_work("w0")
    assert {row["worker"] for row in one.events("through")} == {"w0"}
    one.finish()
    assert one.wait() == 0
    assert set(one.pids()) == {"w0", "w1", "w2"}, "no replacement is started"
    assert one.err == ""


@pytest.mark.release_check
def test_unneeded_worker_exits_0(run, tmp_path):
    waits = WORKER + (
        "from shoal.errors import ResumableStop\n"
        "if link.name != 'w0':\n"
        "    (here / 'waits').touch()\n"
        "    while not link.leave_requested(): time.sleep(0.01)\n"
        "    raise ResumableStop('asked to leave while waiting for other workers')\n"
        "train()\n"
    )
    one = run(waits, "--workers", "1")
    one.until_at_work("w0")
    one.control("resize", workers=2)
    until((tmp_path / "waits").exists, "w1 on its way")
    one.control("resize", workers=1)
    until(lambda: ends(one) == {"w1": (0, "left")}, "the end of w1")
    # It may be needed again if the whole run stops.
    (tmp_path / "waits").unlink()
    one.control("resize", workers=2)
    until((tmp_path / "waits").exists, "w2 on its way")
    one.process.send_signal(signal.SIGTERM)
    assert one.wait() == 75
    assert ends(one)["w2"] == (75, "stopped")


@pytest.mark.release_check
def test_shrinking_dismisses_a_starting_remote_worker(run, tmp_path):
    one = run(STEPWISE + "\ntrain()\n", "--workers", "1")
    (tmp_path / "w0-hello").touch()
    one.until_at_work("w0")
    remote = run(
        *(STEPWISE + "\ntrain()\n", "--join", find_control(str(one.run_dir))[0]),
        *("--token-file", str(one.run_dir / "control.json")),
        run_dir=tmp_path / "far",
    )
    until((tmp_path / "x1-started").exists, "start of x1")
    one.control("resize", workers=1)
    until(lambda: ends(one) == {"x1": (-signal.SIGTERM, "elsewhere")}, "the end of x1")
    assert remote.wait() == 75
    one.finish()
    assert one.wait() == 0


@pytest.mark.release_check
def test_finish_dismisses_local_and_remote_workers(run, tmp_path):
    one = run(WAITS_TO_JOIN, "--workers", "1")
    one.until_at_work("w0")
    one.control("resize", workers=2)
    until((tmp_path / "w1-waits").exists, "w1 on its way")
    remote = run(
        *(WAITS_TO_JOIN, "--join", find_control(str(one.run_dir))[0]),
        *("--token-file", str(one.run_dir / "control.json")),
        run_dir=tmp_path / "far",
    )
    until((tmp_path / "x2-waits").exists, "x2 on its way")
    one.finish()
    assert one.wait() == 0, one.out + one.err
    assert remote.wait() == 0, remote.out + remote.err
    assert (tmp_path / "w1-turned-back").exists() and (tmp_path / "x2-turned-back").exists()
    exits = {row["worker"]: row for row in one.events("worker_exited")}
    assert exits["w0"]["code"] == 0 and exits["w0"]["reason"] == "finished"
    assert exits["w1"]["code"] == exits["x2"]["code"] == 0
    assert set(one.pids()) == {"w0", "w1"}, "no replacement is started"
    summary = json.loads((one.run_dir / "summary.json").read_text())
    assert (summary["exit_code"], summary["restarts_of_survivors"]) == (0, 0)
    assert one.err == ""


@pytest.mark.parametrize("local_leaves", [False, True])
def test_remote_workers_wait_for_the_machine_with_the_checkpoints(local_leaves):
    registry = WorkerRegistry(start=1, gather_seconds=0.0)
    local, (remote,) = registry.add(), registry.admit(1, "far")
    assert not registry.barriers.wait_ready(remote.name, 0)
    assert (
        registry.size.request_leave(local.name)
        if local_leaves
        else registry.barriers.wait_ready(local.name, 0)
    )
    assert registry.barriers.wait_ready(remote.name, 0)
