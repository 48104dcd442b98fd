"""A supervisor with a preemption notice passes the run to another machine."""

import contextlib
import signal

import pytest

from shoal.distributed.control.client import ControlClient
from shoal.launcher.outputs.status import read_status
from shoal.launcher.rundir import find_control
from tests.faults.cluster import Cluster, send
from tests.support.processes import reserve_port

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]
# Neither an expired lease nor a periodic checkpoint can save these runs.
OPTIONS = ("--lease-seconds=3600", "--checkpoint-every=3600")


@pytest.fixture
def create(tmp_path):
    with contextlib.ExitStack() as stack:

        def create(mode, *options):
            cluster = Cluster(tmp_path, mode, *options, epochs=5)
            stack.callback(cluster.herd.close)
            return cluster

        yield create


@pytest.mark.parametrize("mode", ["all-reduce", "local-sgd", "groups"])
@pytest.mark.release_check
def test_each_supervisor_in_turn_hands_over(create, tmp_path, mode):
    notice = tmp_path / "notice"
    option = f"--notice-file={notice}" if mode == "all-reduce" else f"--notice-command=ls {notice}"
    cluster = create(mode, *OPTIONS, option)
    cluster.start(0, *("--groups=3", "--group-by=machine") * (mode == "groups"))
    for machine in (1, 2):
        cluster.start(machine, "--sigterm-is-notice")
    cluster.until_training(0, 1, 2)
    survivors = cluster.workers(1) + cluster.workers(2)
    notice.touch()
    assert cluster.launchers[0].wait() == 75
    cluster.until(lambda: cluster.events("takeover"), "the hand-over")
    cluster.until_training(1, 2)
    assert cluster.workers(1) + cluster.workers(2) == survivors
    second = cluster.supervisor
    send([cluster.launchers[second].pid], signal.SIGTERM)
    assert cluster.launchers[second].wait() == 75
    assert cluster.finish(3 - second) == [0]
    assert len(cluster.events("hand_over")) == 2
    assert len(cluster.summary()["workers"]) == 3 and not cluster.events("resume")
    assert cluster.miscounted() == (0, 0)
    assert not list(cluster.run_dir.glob(".lease-*"))


STORES_ITS_RANK = """
import os, pathlib, time, torch, torch.distributed as dist, shoal
here = pathlib.Path(__file__).parent
shoal.init_process_group()
rank, folder = dist.get_rank(), [os.environ["SHOAL_WORKER"]]
dist.broadcast_object_list(folder)
large = torch.full((2**17,), float(os.environ["SHOAL_WORKER"] == "w0"))
dist.broadcast(large, 0)
model = torch.nn.Linear(2, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1))
for batch in fleet.steps(torch.ones(60, 2), local_batch=2, max_steps=10_000):
    fleet.backward(model(batch).mean())
    fleet.step()
    with open(here / "steps", "a") as steps:
        steps.write(f"{os.getppid()} {os.getpid()}\\n")
    time.sleep(0.1)
    if (here / "hurry").exists():
        fleet.stop()
(here / f"end-{rank}").write_text(f"{folder[0]} {large.mean()}")
"""


@pytest.mark.parametrize("fewest", [3, 2], ids=["replaced", "not replaced"])
@pytest.mark.ci_cases("not replaced")
def test_stored_ranks_and_set_up_results_outlive_the_supervisor(create, tmp_path, fewest):
    cluster = create("", *OPTIONS)
    (tmp_path / "train.py").write_text(STORES_ITS_RANK)
    cluster._script = [str(tmp_path / "train.py")]
    endpoint = f"--rdzv-endpoint=127.0.0.1:{reserve_port()}"

    def start(machine, *options):
        options += ("--run-dir", str(cluster.run_dir), *OPTIONS, "--sigterm-is-notice")
        cluster._launch(machine, [*options, *cluster._script])

    start(0, f"--nnodes={fewest}:3", endpoint, "--node-rank=0")
    cluster.until(lambda: cluster.events("start"), "the start")
    start(1, "--auto-resume"), start(2, "--auto-resume")
    cluster.until_training(0, 1, 2)
    survivors = cluster.workers(1) + cluster.workers(2)
    send([cluster.launchers[0].pid], signal.SIGTERM)
    assert cluster.launchers[0].wait() == 75
    if fewest == 3:
        start(0, "--auto-resume")
        cluster.until_training(0, 1, 2)
        assert cluster.workers(1) + cluster.workers(2) == survivors
    else:
        cluster.until(lambda: len({pid for _, pid in cluster.steps()}) == 4, "the new rank 0")
    assert cluster.finish(1, 2) == [0, 0]
    ends = {path.name: path.read_text() for path in tmp_path.glob("end-*")}
    assert "end-0" in ends and list(ends.values()) == ["w0 1.0"] * fewest


def test_sigterm_that_comes_with_a_notice_hands_over(create, tmp_path):
    # The regular polls block, so only the one that SIGTERM causes can see the notice.
    notice = tmp_path / "notice"
    command = f"test -e {notice} || ! sleep 9"
    cluster = create("all-reduce", *OPTIONS, f"--notice-command={command}")
    cluster.start(0), cluster.start(1), cluster.start(2)
    cluster.until_training(0, 1, 2)
    send([cluster.launchers[2].pid], signal.SIGTERM)
    assert cluster.launchers[2].wait() == 75  # The run is not finished.
    notice.touch()
    send([cluster.launchers[0].pid], signal.SIGTERM)
    assert cluster.launchers[0].wait() == 75
    assert cluster.finish(1) == [0]
    assert cluster.miscounted() == (0, 0)


@pytest.mark.parametrize("mode", ["all-reduce", "local-sgd"])
@pytest.mark.ci_cases("local-sgd")
def test_simultaneous_notices_lose_no_step(create, mode):
    cluster = create(mode, *OPTIONS, "--sigterm-is-notice")
    cluster.start(0), cluster.start(1, "--sigterm-is-notice")
    cluster.until_training(0, 1, steps=5)
    send([cluster.launchers[machine].pid for machine in (0, 1)], signal.SIGTERM)
    assert [cluster.launchers[machine].wait() for machine in (0, 1)] == [75, 75]
    assert read_status(cluster.run_dir)["state"] == "stopped"
    cluster.start(0)
    assert cluster.finish(0) == [0]
    assert cluster.events("resume")[0]["step"] >= 5
    assert cluster.miscounted() == (0, 0)


@pytest.mark.release_check
def test_a_starting_worker_does_not_delay_a_takeover(create):
    cluster = create("all-reduce", "--lease-seconds=2", "--drain-seconds=3600")
    cluster.start(0)
    cluster.until_training(0)
    pids = cluster.pids(0)
    control = ControlClient(*find_control(str(cluster.run_dir)))
    # The joiner gets as far as waiting for a quorum with the frozen workers.
    send([m["pid"] for m in control.call("status")["members"]], signal.SIGSTOP)
    cluster.start(1)
    with contextlib.closing(control):
        cluster.until(lambda: [m for m in control.call("status")["members"][1:] if m["pid"]], "x1")
    send(pids, signal.SIGKILL)
    assert cluster.finish(1) == [0]
    assert cluster.miscounted() == (0, 0)


def test_a_join_that_can_never_work_is_refused_at_once(create):
    cluster = create("all-reduce", "--lease-seconds=2", "--workers=1:2")
    cluster.start_anywhere(0)
    cluster.until_training(0)
    for option, message in (("--workers=3", "at most 2"), ("--bind=198.18.0.9", "198.18.0.9")):
        launcher = cluster.start_anywhere(1, option)
        assert launcher.wait() == 2
        assert message in launcher.log and "Waiting for" not in launcher.log


@pytest.mark.release_check
def test_one_command_starts_joins_and_resumes(create, tmp_path):
    cluster = create("all-reduce", "--lease-seconds=2")
    cluster.start_anywhere(0)
    cluster.until_training(0)
    cluster.start_anywhere(1)
    cluster.until_training(0, 1)
    send([cluster.launchers[0].pid], signal.SIGTERM)
    assert [cluster.launchers[machine].wait() for machine in (0, 1)] == [75, 75]
    cluster.start_anywhere(1)
    assert cluster.finish(1) == [0]
    assert cluster.events("resume")[0]["step"] > 0
    assert cluster.miscounted() == (0, 0)
