"""Takeovers and other recoveries, with real launchers and training."""

import shutil
import signal
import subprocess
import sys

import pytest

from shoal._support.journal import read
from tests.faults.cluster import FAILURE_SIGNAL, Cluster, send
from tests.faults.counting_worker import PERIOD
from tests.launcher.supervised import is_running, until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


@pytest.fixture
def start(tmp_path):
    clusters = []

    def start(mode, *options, machines=3, lease="2", shared=True):
        # Without periodic checkpoints, only the survivors can save the state.
        options = ("--lease-seconds", lease, "--checkpoint-every", "3600", *options)
        cluster = Cluster(tmp_path, mode, *options, epochs=3 * machines - 2, shared=shared)
        clusters.append(cluster)
        for machine in reversed(range(machines)):
            cluster.start(machine)
        cluster.until_training(*range(machines), steps=PERIOD + 1)
        return cluster

    yield start
    for cluster in clusters:
        cluster.herd.close()


def last_step(run_dir, names):
    return max(read(run_dir / "metrics" / f"{name}.jsonl")[-1]["step"] for name in names)


def until_takeovers(cluster, count):
    cluster.until(lambda: len(cluster.events("takeover")) == count, "a takeover")


@pytest.mark.release_check
def test_two_takeovers_lose_no_step_and_restarted_machines_rejoin(start):
    cluster = start("all-reduce")
    survivors = {machine: cluster.workers(machine) for machine in (1, 2)}
    cluster.launchers[0].kill()
    until_takeovers(cluster, 1)
    cluster.start(0)
    cluster.until_training(0, 1, 2)
    second = cluster.supervisor
    assert second != 0
    cluster.launchers[second].kill()
    until_takeovers(cluster, 2)
    cluster.start(second)  # with the first supervisor's address
    cluster.until_training(0, 1, 2)
    assert cluster.workers(3 - second) == survivors[3 - second]
    assert cluster.finish(0, 1, 2) == [0, 0, 0]
    assert not cluster.events("resume")
    assert cluster.miscounted() == (0, 0)
    assert cluster.summary()["samples_used"] == cluster.samples
    assert not list(cluster.run_dir.glob(".lease-*"))


@pytest.mark.parametrize("mode", ["all-reduce", "local-sgd"])
@pytest.mark.release_check
def test_a_stop_checkpoints_on_the_first_machine_if_others_hear_of_it_late(start, tmp_path, mode):
    (tmp_path / "ignore-remote-leaves").touch()
    cluster = start(mode, machines=2, shared=False)
    send([cluster.launchers[0].pid], signal.SIGTERM)
    assert [cluster.launchers[machine].wait() for machine in (0, 1)] == [75, 75]
    (checkpoint,) = cluster.disk.glob("*/checkpoints/step-*")
    assert checkpoint.is_relative_to(cluster.run_dir)
    assert f"--resume --run-dir {cluster.run_dir}" in cluster.launchers[0].log


@pytest.mark.parametrize("mode", ["diloco-total-count", "leader-background", "parameter-server"])
def test_takeover_under_a_sync_rule(start, mode):
    cluster = start(mode, machines=2)
    cluster.launchers[0].kill()
    assert cluster.finish(1) == [0]
    assert cluster.summary()["workers"] == {"x1": 0}
    missed, repeated = cluster.miscounted()
    assert missed == cluster.summary()["samples_discarded"] == 0
    assert "samples_approximate" not in cluster.summary()
    assert repeated == 0


@pytest.mark.release_check
def test_an_exception_in_the_supervisor_leads_to_a_takeover(start):
    cluster = start("all-reduce", machines=2)
    send([cluster.launchers[0].pid], FAILURE_SIGNAL)
    assert cluster.launchers[0].wait() != 0
    assert cluster.finish(1) == [0]
    assert len(cluster.events("takeover")) == 1
    assert cluster.miscounted() == (0, 0)


@pytest.mark.release_check
def test_finished_run_under_a_sync_rule_can_be_resumed(start):
    cluster = start("local-sgd", machines=1)
    assert cluster.finish(0) == [0]
    assert cluster.start(0).wait() == 0
    assert cluster.miscounted() == (0, 0)


def test_worker_that_is_healed_inside_a_gradient_reduction_continues(start):
    cluster = start("powersgd", "--timeout", "silent-peer=2", machines=2, lease="10")
    workers = cluster.workers(1)
    with cluster.frozen(workers):
        cluster.until_training(0, steps=3)
    cluster.until_training(0, 1)
    assert cluster.workers(1) == workers
    assert cluster.finish(0, 1) == [0, 0]
    assert cluster.miscounted() == (0, 0)


def test_group_with_an_older_checkpoint_repeats_no_sample(start):
    options = ("--groups", "2", "--group-by", "machine", "--checkpoint-every", "0.1")
    cluster = start("groups", *options, machines=2)
    own, older = cluster.run_dir / "checkpoints" / "group-1", cluster.directory / "older"
    cluster.until(lambda: any(own.glob("step-*")), "a checkpoint")
    with cluster.frozen(cluster.workers(1)):
        newest = max(own.glob("step-*"))
        shutil.copytree(newest, older / newest.name)
    assert cluster.finish(0, 1) == [0, 0]
    shutil.rmtree(own)
    older.rename(own)
    cluster.start(1), cluster.start(0)
    assert cluster.finish(0, 1) == [0, 0]
    assert cluster.miscounted() == (0, 0)


@pytest.mark.release_check
def test_machines_keep_their_groups(start):
    cluster = start("groups", "--groups", "3", "--group-by", "machine")
    cluster.launchers[0].kill()
    until_takeovers(cluster, 1)
    cluster.until_training(1, 2)
    assert cluster.finish(1, 2) == [0, 0]
    assert [len(group["workers"]) for group in cluster.summary()["groups"]] == [1, 1, 1]
    assert cluster.miscounted()[1] == 0


@pytest.mark.release_check
def test_unfrozen_first_machine_writes_nothing(start):
    cluster = start("all-reduce", "--timeout=silent-peer=2", machines=2)

    def files():
        own = {"logs", "metrics"}  # each process has its own files there
        paths = (path for path in cluster.run_dir.rglob("*") if path.is_file())
        return {path: path.read_bytes() for path in paths if path.parent.name not in own}

    with cluster.frozen(cluster.pids(0)):
        assert cluster.finish(1) == [0]
        before = files()
    assert cluster.finish(0) == [0]
    assert files() == before
    assert cluster.miscounted() == (0, 0)


@pytest.mark.release_check
def test_the_workers_of_a_frozen_launcher_stop_and_it_rejoins(start):
    cluster = start("all-reduce", "--timeout=silent-peer=2", machines=2)
    (worker,) = cluster.workers(0)
    with cluster.frozen([cluster.launchers[0].pid]):
        until_takeovers(cluster, 1)
        cluster.until_training(1)
    cluster.until_training(0, 1)
    assert cluster.supervisor == 1 and not is_running(worker)
    assert cluster.finish(0, 1) == [0, 0]
    assert cluster.miscounted() == (0, 0) and cluster.count_final_runs() == 1


@pytest.mark.release_check
def test_second_launch_does_not_take_a_live_lease(start):
    cluster = start("all-reduce", machines=2, lease="10")
    first, second = cluster.launchers[0], cluster.start(0, "--lease-seconds", "0.2")
    assert second.wait() == 2
    assert "in use by another supervisor" in second.log
    assert (cluster.finish(1), first.wait()) == ([0], 0)


def test_survivor_without_a_shared_directory_prints_a_working_command(start):
    cluster = start("all-reduce", machines=2, lease="1", shared=False)
    cluster.launchers[0].kill()
    (cluster.run_dir / "checkpoints" / "step-000000000001").mkdir(parents=True, exist_ok=True)
    assert cluster.launchers[1].wait() == 75
    assert "Waiting up to 6 s in total" in cluster.launchers[1].log
    stale = cluster.run_dir
    cluster.resume_as_advised(1)
    returned = cluster.start(0, "--run-dir", str(stale))
    assert returned.wait() == 2 and "checkpoints of another run" in returned.log
    assert cluster.finish(1) == [0]
    assert cluster.events("resume")[0]["step"] == last_step(cluster.run_dir, ["x1"])
    assert cluster.miscounted() == (0, 0)
    assert cluster.summary()["samples_missed"] == 0


@pytest.mark.release_check
def test_machine_that_comes_too_late_does_not_start_the_finished_run_again(tmp_path):
    (tmp_path / "train.py").write_text(
        "import pathlib, time, torch, shoal\n"
        "model = torch.nn.Linear(1, 1)\n"
        "with shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1)) as fleet:\n"
        "    for x in fleet.steps(torch.ones(4, 1), local_batch=2, max_steps=2):\n"
        "        fleet.backward(model(x).mean())\n"
        "        fleet.step()\n"
        "pathlib.Path('trained').touch()\n"
        "while not pathlib.Path('end').exists():\n"
        "    time.sleep(0.1)\n"
    )
    command = [sys.executable, "-m", "shoal", "run", "--no-report", "--auto-resume"]
    command += ["--run-dir", "run", "train.py"]
    log = tmp_path / "late.log"
    with subprocess.Popen(command, cwd=tmp_path) as first, log.open("w") as output:
        try:
            until((tmp_path / "trained").exists, "the end of training", 90)
            late = subprocess.Popen(command, cwd=tmp_path, stdout=output)
            until(lambda: "the run is ending" in log.read_text(), "the refusal", 30)
        finally:
            (tmp_path / "end").touch()
        assert (first.wait(60), late.wait(60)) == (0, 0)
    assert [row["kind"] for row in read(tmp_path / "run/events.jsonl")].count("start") == 1
