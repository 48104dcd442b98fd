"""Whole runs on machines that share only a bucket."""

import json
import signal

import pytest

from shoal.cli import main
from shoal.launcher.storage.bucket.copy import find_supervisor
from shoal.launcher.storage.bucket.lease import read_lease
from tests.faults.cluster import BucketCluster, send
from tests.launcher.bucket.server import KEY_ID, SECRET

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]


@pytest.fixture
def create(tmp_path, s3, url, monkeypatch):
    monkeypatch.chdir(tmp_path)
    clusters = []

    def create(mode, *options, machines, epochs, script=None):
        options = ("--lease-seconds=3", "--sigterm-is-notice", *options)
        cluster = BucketCluster(tmp_path, mode, *options, url=url, proxies=[s3] * 3, epochs=epochs)
        clusters.append(cluster)
        if script is not None:
            (tmp_path / "train.py").write_text(script)
            cluster._script = [str(tmp_path / "train.py")]
        for machine in range(machines):
            cluster.start_anywhere(machine)
            cluster.until_training(*range(machine + 1))
        return cluster

    yield create
    for cluster in clusters:
        cluster.herd.close()


def read_status(run, capsys):
    assert main(["status", str(run), "--json"]) == 0
    return json.loads(capsys.readouterr().out)


def assert_exactly_once(cluster):
    summary = cluster.summary()
    assert cluster.miscounted() == (0, 0)
    assert summary["samples_used"] == cluster.samples
    assert summary["samples_repeated"] == summary["samples_missed"] == 0
    assert "model.safetensors" in cluster.bucket.list()


@pytest.mark.release_check
def test_each_machine_is_preempted_in_turn_and_then_all_are_killed(create):
    cluster = create("all-reduce", "--checkpoint-every=1", machines=3, epochs=20)
    for machine in range(3):
        send([cluster.launchers[machine].pid], signal.SIGTERM)
        assert cluster.launchers[machine].wait(90) == 75
        cluster.start_anywhere(machine)
        cluster.until_training(0, 1, 2)
    assert len({worker for _, worker in cluster.steps()}) == 6
    send([pid for machine in range(3) for pid in cluster.pids(machine)], signal.SIGKILL)
    for machine in range(3):
        cluster.start_anywhere(machine)
    cluster.until_training(0, 1, 2)
    assert cluster.finish(0, 1, 2) == [0, 0, 0]
    assert_exactly_once(cluster)
    assert cluster.summary()["takeovers"]
    files = [path for path in cluster.directory.rglob("*") if path.is_file()]
    assert not any(key.encode() in p.read_bytes() for p in files for key in (KEY_ID, SECRET))


def test_survivors_of_a_killed_supervisor_lose_no_step(create):
    cluster = create("all-reduce", "--checkpoint-every=3600", machines=3, epochs=8)
    send(cluster.pids(0), signal.SIGKILL)
    assert cluster.finish(1, 2) == [0, 0]
    assert_exactly_once(cluster)
    assert cluster.summary()["workers"] == {"x1": 0, "x2": 0}


def test_a_frozen_launchers_worker_does_not_run_the_final_code(create):
    cluster = create("all-reduce", "--timeout=silent-peer=2", machines=2, epochs=8)
    with cluster.frozen([cluster.launchers[0].pid]):
        cluster.until(lambda: cluster.events("takeover"), "the takeover")
        assert cluster.finish(1) == [0]
    assert cluster.finish(0) == [0]
    assert cluster.miscounted() == (0, 0) and cluster.count_final_runs() == 1


def test_training_outlasts_an_outage_and_ends_only_after_its_uploads(create, s3, url, capsys):
    cluster = create("all-reduce", "--checkpoint-every=1", machines=2, epochs=8)
    cluster.until(cluster.count_checkpoints, "a checkpoint in the bucket")
    status = read_status(url, capsys)
    assert status["state"] == "running" and status["checkpoint_step"] > 0
    assert [worker["machine"] for worker in status["workers"]] == ["machine0-0", "machine1-1"]
    assert all(worker["compute_seconds"] > 0 for worker in status["workers"])
    assert main(["resize", url, "2"]) == 0
    token = find_supervisor(url).token.encode()
    capsys.readouterr()
    (local,) = cluster.disk.glob("machine0-0/runs/s3-*")
    launch_id = read_lease(cluster.bucket)[0].launch
    with s3.outage():
        cluster.until(lambda: read_status(local, capsys)["upload_error"], "a failed upload")
        cluster.until_training(0, 1, steps=16)  # for longer than the lease
        (cluster.directory / "hurry").touch()
        cluster.until(lambda: read_status(local, capsys)["samples"] == cluster.samples, "the end")
        # Another machine might have taken over, so the final code waits for the lease.
        assert 0 in cluster.alive and not (cluster.directory / "final").exists()
    assert cluster.finish(0, 1) == [0, 0]
    assert read_lease(cluster.bucket)[0].launch == launch_id
    assert_exactly_once(cluster)
    assert read_status(url, capsys)["state"] == "finished"
    assert not any(token in cluster.bucket.read(key)[0] for key in cluster.bucket.list())
    assert main(["report", url]) == 0
    assert main(["run", "--run-dir", url, __file__]) == 2
    assert "already contains a run" in capsys.readouterr().err


def test_a_run_whose_results_cannot_be_uploaded_is_resumable(create, s3):
    cluster = create("all-reduce", "--patience=1", machines=1, epochs=1)
    with s3.outage():
        assert cluster.finish(0) == [75]
    assert "uploads failed" in cluster.launchers[0].log


SETUP = """
import os, pathlib, time, torch, shoal
here = pathlib.Path(__file__).parent
model = torch.nn.Linear(2, 1)
def train_epoch(fleet):
    for batch in fleet.batches(torch.ones(8, 2), local_batch=2):
        fleet.backward(model(batch).mean())
        fleet.step()
def create_fleet():
    return shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), batch_policy="constant:4")
"""

TWO_FLEETS = """
fleet = create_fleet()
for epoch in fleet.epochs(1):
    train_epoch(fleet)
fleet = create_fleet()
for epoch in fleet.epochs(10_000):
    train_epoch(fleet)
    with open(here / "steps", "a") as steps:
        steps.write(f"{os.getppid()} {os.getpid()}\\n")
    time.sleep(0.1)
    if (here / "hurry").exists():
        fleet.stop()
"""


def test_a_machine_joins_a_scripts_second_fleet(create):
    cluster = create("", "--checkpoint-every=1", machines=1, epochs=1, script=SETUP + TWO_FLEETS)
    cluster.until(lambda: cluster.bucket.list("checkpoints/fleet-1"), "the second fleet's upload")
    cluster.until(lambda: cluster.count_checkpoints() > 1, "its manifest")
    cluster.start_anywhere(1)
    cluster.until_training(0, 1)
    assert cluster.finish(0, 1) == [0, 0]


def test_a_script_with_its_own_loop_needs_no_final_model(create):
    cluster = create("", machines=0, epochs=1, script=SETUP + "train_epoch(create_fleet())")
    cluster.start_anywhere(0)
    assert cluster.finish(0) == [0]
    assert cluster.summary()["steps"] == 2


FORKS = """
import multiprocessing, os, torch, shoal
from shoal.fleet.checkpoint.bucket_files import find_bucket

def read_sample():
    from obstore.store import from_url

    from_url(os.environ["SHOAL_BUCKET_URL"]).head("lease.json")

model = torch.nn.Linear(1, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1))
for _ in fleet.epochs(1):
    for batch in fleet.batches(torch.ones(2, 1), local_batch=1):
        fleet.backward(model(batch).mean())
        fleet.step()
assert find_bucket().read("lease.json")
loader = multiprocessing.get_context("fork").Process(target=read_sample, daemon=True)
loader.start()
loader.join(60)
assert loader.exitcode == 0
"""


@pytest.mark.release_check
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_a_forked_loader_can_use_obstore_after_its_workers_requests(
    run, url, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    launcher = run(FORKS, "--workers=1", "--max-restarts=0", run_dir=url)
    assert launcher.wait() == 0, launcher.err
