"""A run is complete when its workers leave early, and late workers never continue it."""

import itertools
import json

import pytest

from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.rundir import find_control
from tests.launcher.supervised import WORKER, until


@pytest.mark.parametrize("host", ["", "remote"])
@pytest.mark.parametrize("groups", [None, 2])
@pytest.mark.parametrize(
    ("history", "finished"),
    [
        ("a:0 b:0", True),
        ("a:-9 b:step b:0", True),
        ("a:0 b:step b:-9", False),
        ("b:step b:-9 a:0", False),
        ("a:0 b:1", False),
        ("a:leave b:leave a:0 b:0", False),
    ],
)
def test_completion_depends_on_the_last_workers_to_train(host, groups, history, finished):
    registry = WorkerRegistry(start=2, groups=groups, clock=itertools.count(1).__next__)
    names = {key: registry.add(host).name for key in ("a", "b", "late")}
    for key in "ab":
        registry.routes.on_progress(names[key], {"commits": 1, "step": 1}, 0.0)
    for key, action in (item.split(":") for item in history.split()):
        assert not registry.state.finished
        if action == "step":
            registry.routes.on_progress(names[key], {"commits": 2, "step": 2}, 0.0)
        elif action == "leave":
            registry.size.request_leave(names[key])
        else:
            registry.record_exit(names[key], int(action))
    for name, is_remote in ((names["late"], bool(host)), (registry.add().name, False)):
        state = registry.routes.state_for(name)
        assert state["leave"] == finished
        # A remote worker may lack the checkpoints, so it waits for the restart of a lost fleet.
        assert state["trained"] == state["fleet_trained"] == (finished or is_remote)
    assert registry.pop_fleet_lost() != finished


def test_late_workers_wait_for_a_remote_worker_that_is_still_saving():
    registry = WorkerRegistry(start=1, clock=itertools.count(0, 60).__next__)
    remote = registry.add("remote").name
    registry.routes.on_progress(remote, {"commits": 1}, 0.0)
    registry.routes.on_bye(remote)
    assert registry.routes.state_for(registry.add().name)["trained"]


@pytest.mark.processes
@pytest.mark.release_check
def test_clean_exit_without_a_finish_event_dismisses_local_and_remote_workers(run, tmp_path):
    script = (
        WORKER
        + """
if link.name == "w0":
    report(3)
    while not (here / "finish").exists(): time.sleep(0.01)
else:
    (here / link.name).touch()
    while link.trained() and not link.leave_requested(): time.sleep(0.01)
    if not link.trained(): link.event({"kind": "retrained"})
"""
    )
    first = run(script)
    first.until_at_work("w0")
    first.control("resize", workers=2)
    until((tmp_path / "w1").exists, "w1 to wait")
    address, token = find_control(str(first.run_dir))
    remote = run(
        script, "--join", address, run_dir=tmp_path / "remote", environment={"SHOAL_TOKEN": token}
    )
    until((tmp_path / "x2").exists, "x2 to wait")
    first.finish()
    assert (first.wait(), remote.wait()) == (0, 0)
    assert first.events("retrained") == []
    assert [event["step"] for event in first.events("finish")] == [3]
    assert "shoal.init" not in first.out


@pytest.mark.processes
@pytest.mark.parametrize(("workers", "code"), [("1", 0), ("2", 1)])
@pytest.mark.release_check
def test_script_without_init_is_reported_once(run, workers, code):
    launched = run("", "--workers", workers)
    assert launched.wait() == code
    assert ("2 workers each ran all of it" in launched.err) == bool(code)
    assert launched.out.count("without calling shoal.init") == 1


# w1 is killed. Its replacement w2 asks to join after w0 has left the loop but before w0 exits.
TRAIN = """
import os, signal, time
from pathlib import Path
import torch
import shoal
from shoal._support.worker_env import worker_env
from shoal.distributed.control.client import ControlClient

here, name = Path(__file__).parent, os.environ["SHOAL_WORKER"]
control = ControlClient(worker_env.control_address, worker_env.token)
while name == "w2" and not (here / "left-w0").exists():
    time.sleep(0.05)
model = torch.nn.Linear(2, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.01), sync={sync})
for epoch in fleet.epochs(5):
    for batch in fleet.batches(torch.ones(64, 2), local_batch=4):
        if name == "w1":
            os.kill(os.getpid(), signal.SIGKILL)
        (here / f"trained-{{name}}").touch()
        fleet.backward(model(batch).square().mean())
        fleet.step()
    if epoch == 1 and not os.environ.get("SHOAL_RESUME"):
        break
(here / f"left-{{name}}").touch()
while name == "w0" and not any(
    m["name"] == "w2" and (m["at_barrier"] or m["code"] is not None)
    for m in control.call("status")["members"]
):
    time.sleep(0.05)
fleet.save(here / f"saved-{{name}}")
"""


@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("sync", "options"),
    [
        pytest.param("shoal.sync.AllReduce()", (), id="all-reduce"),
        pytest.param(
            "shoal.sync.Leader(sync_every=2)", (), id="periodic", marks=pytest.mark.release_check
        ),
        pytest.param(
            "shoal.sync.Leader(sync_every=2), trigger='background'",
            (),
            id="async",
            marks=pytest.mark.release_check,
        ),
        pytest.param("shoal.sync.Leader(sync_every=2)", ("--groups", "2"), id="groups"),
    ],
)
@pytest.mark.release_check
def test_break_completes_the_run_and_resume_continues_it(run, tmp_path, sync, options):
    script = TRAIN.format(sync=sync)
    stopped = run(script, "--workers", "2", *options)
    assert stopped.wait(280) == 0, stopped.out + stopped.err
    # With groups, w2 may receive the final state in the last exchange and end with the others.
    for action in ("trained", "saved") if options else ("trained", "saved", "left"):
        assert not (tmp_path / f"{action}-w2").exists(), stopped.out
    assert (tmp_path / "saved-w0").exists() and (stopped.run_dir / "model.safetensors").exists()
    assert [event["worker"] for event in stopped.events("finish")].count("w0") == 1
    before = json.loads((stopped.run_dir / "summary.json").read_text())
    assert 0 < before["samples_used"] <= 2 * 64

    resumed = run(script, "--resume", "--workers", "2" if options else "1", *options)
    assert resumed.wait(280) == 0, resumed.out + resumed.err
    # Each group reports its own checkpoint, in any order, and group 1 has not trained.
    (resume,) = (event for event in resumed.events("resume") if event.get("group") != 1)
    assert resume["step"] > 0
    after = json.loads((resumed.run_dir / "summary.json").read_text())
    assert after["samples_used"] > before["samples_used"]


@pytest.mark.processes
@pytest.mark.parametrize("failure", ["1 / 0", "os.kill(os.getpid(), 9)"])
@pytest.mark.release_check
def test_remote_failure_after_training_fails_the_run(run, tmp_path, failure):
    script = f"{WORKER}\ntrain()\n" + (
        "if link.name == 'x1':\n"
        "    while not (here / 'fail').exists(): time.sleep(0.01)\n"
        f"    {failure}\n"
    )
    first = run(script)
    first.until_at_work("w0")
    address, token = find_control(str(first.run_dir))
    run(script, "--join", address, run_dir=tmp_path / "remote", environment={"SHOAL_TOKEN": token})
    first.until_at_work("x1")
    first.finish()
    first.until_events("finish", 2)
    (tmp_path / "fail").touch()
    assert first.wait() == 1
    assert "x1" in first.err and "--resume" in first.err
