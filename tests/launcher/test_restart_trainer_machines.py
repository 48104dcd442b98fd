"""A restarted trainer on two launchers, with a script that plays the trainer's part and needs no torch."""

import signal

import pytest

from shoal.distributed.control.failover import SUPERVISOR_LOST_SIGNAL
from shoal.launcher.rundir import find_control, read_events
from tests.launcher.supervised import stop, until

pytestmark = [pytest.mark.processes, pytest.mark.release_check]

SCRIPT = """
import os, signal, sys, time
from pathlib import Path
from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import worker_env

here, name, progress = Path(__file__).parent, worker_env.name, trainer_link.progress
received = []
for number in (signal.SIGTERM, signal.SIGRTMAX):
    signal.signal(number, lambda number, _: received.append(number))
for callback in trainer_link.on_training:
    callback()
progress.batches, progress.local_batch, progress.total_steps = 2, 4, 10**6
progress.resumed_step = 0
(here / f"start-{name}-{os.environ['WORLD_SIZE']}-{worker_env.first_size}").touch()
while not (received or (here / "finish").exists() or (here / f"finish-{name}").exists()):
    progress.step += 1
    time.sleep(0.02)
if received:
    progress.is_saving = True
    time.sleep(float(sys.argv[1]))
    checkpoint = worker_env.run_dir / "checkpoints" / f"step-{progress.step:012}"
    checkpoint.mkdir(parents=True, exist_ok=True)
    (checkpoint / "manifest.json").write_text('{"trainer": {}}')
    (here / f"saved-{name}-{received[0]}").touch()
    progress.saved_step, progress.is_saving = progress.step, False
    trainer_link.flush()
    os._exit(75)
"""


@pytest.fixture
def start_pair(run, tmp_path):
    """Start with one worker, and return both launchers once a second machine's has a rank too."""

    def start(other_dir, *options, save_seconds=0.0):
        arguments = [str(save_seconds)]
        own = ("--adapt", "transformers", "--lease-seconds", "1", *options)
        first = run(SCRIPT, *own, arguments=arguments)
        await_file(tmp_path, "start-w0-1-1")
        address, token = find_control(str(first.run_dir))
        place = {"run_dir": tmp_path / other_dir, "environment": {"SHOAL_TOKEN": token}}
        second = run(SCRIPT, "--join", address, arguments=arguments, **place)
        await_file(tmp_path, "start-w*-2-1")
        return first, second, await_file(tmp_path, "start-x*-2-1").name.split("-")[1]

    return start


def await_file(directory, pattern):
    return until(lambda: next(directory.glob(pattern), None), pattern)


def test_the_surviving_rank_saves_before_its_machine_takes_over(start_pair, tmp_path):
    first, second, survivor = start_pair("run", save_seconds=2.0)
    first.process.kill()
    second.until_events("takeover", 1)
    assert (tmp_path / f"saved-{survivor}-{SUPERVISOR_LOST_SIGNAL}").exists()
    second.finish()
    assert second.wait() == 0


def test_a_hand_over_is_a_planned_change(start_pair, tmp_path):
    first, second, survivor = start_pair("run", "--sigterm-is-notice")
    first.process.terminate()
    assert first.wait() == 75
    second.until_events("takeover", 1)
    assert (tmp_path / f"saved-{survivor}-{signal.SIGTERM}").exists()
    second.finish()
    assert second.wait() == 0
    assert "not replaced" not in second.out


def test_a_machine_without_the_lease_can_resume_with_the_first_size(start_pair, tmp_path):
    first, second, survivor = start_pair("other")
    first.process.kill()
    assert second.wait() == 75
    assert (tmp_path / f"saved-{survivor}-{SUPERVISOR_LOST_SIGNAL}").exists()
    events = read_events(second.run_dir)
    assert [row["workers"] for row in events if row["kind"] == "start_size"] == [1]
    assert events[0]["restarts_trainer"]


def test_a_rank_that_has_raised_keeps_its_exit_code_if_its_peer_exits_first(run):
    script = """
import atexit, os, time
from pathlib import Path

failed = Path(f"{__file__}.failed")
if os.environ["RANK"] == "1":
    atexit.register(time.sleep, 2)
    atexit.register(failed.touch)
    raise ValueError("a bad step")
while not failed.exists():
    time.sleep(0.02)
os._exit(75)
"""
    launched = run(script, "--adapt", "transformers", "--workers", "2", "--max-restarts", "0")
    assert launched.wait() == 1
    assert "Worker w1 exited with code 1." in launched.out and "a bad step" in launched.out


def test_a_finished_machine_returns_if_the_other_rank_fails(start_pair, tmp_path):
    first, second, remote = start_pair("other")
    (tmp_path / f"finish-{remote}").touch()
    until(lambda: any(e["code"] == 0 for e in first.events("worker_exited")), "the rank's end")
    stop(list(first.pids().values())[-1])
    until(lambda: len(list(tmp_path.glob("start-*-2-1"))) == 4, "two new ranks")
    first.finish()
    assert (first.wait(), second.wait()) == (0, 0)
    assert [row["workers"] for row in first.events("attempt_end")] == [1, 2, 2]
