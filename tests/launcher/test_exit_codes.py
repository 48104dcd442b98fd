"""A run's exit code follows from its results, not from the order in which processes exit."""

import subprocess
import sys

import pytest

from tests.launcher.supervised import WORKER

pytestmark = pytest.mark.processes

SLOW_CRASH = """
if os.environ["SHOAL_WORKER"] == "w1":
    report(1)
    if PAST_LOOP:
        link.event({"kind": "loop_end"})
    link.close()
    (here / "finish").touch()
    while '"finish"' not in (here / "run" / "events.jsonl").read_text():
        time.sleep(0.02)
    raise RuntimeError("slow to exit")
train()
"""

FULL_DISK = """
import torch, shoal
from shoal.fleet.checkpoint import model_file

def full(*_):
    raise OSError(28, "No space left on device")

model_file.save_file = full
model = torch.nn.Linear(2, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1), run_dir=RUN_DIR)
for batch in fleet.steps(torch.ones(8, 2), local_batch=4, max_steps=2):
    fleet.backward(model(batch).mean())
    fleet.step()
print("the script went on")
"""


@pytest.mark.parametrize(("past_loop", "code"), [(False, 0), (True, 1)])
@pytest.mark.release_check
def test_a_crash_counts_where_it_happened(run, past_loop, code):
    one = run(WORKER + SLOW_CRASH.replace("PAST_LOOP", str(past_loop)), "--workers", "2")
    assert one.wait() == code
    assert "crash" in [row["reason"] for row in one.events("worker_exited")]


@pytest.mark.release_check
def test_a_run_whose_workers_exit_before_the_final_model_fails(run):
    one = run(WORKER + 'report(1)\nlink.event({"kind": "describe"})\nlink.close()')
    assert one.wait() == 1
    assert "without its final model" in one.err


def test_a_full_disk_at_the_end_fails_the_run(run):
    one = run(FULL_DISK.replace("RUN_DIR", "None"))
    assert one.wait(180) == 1
    assert "No space left" in one.err
    assert "the script went on" in (one.run_dir / "logs" / "w0.log").read_text()


def test_a_full_disk_at_the_end_fails_a_plain_script(tmp_path):
    script = FULL_DISK.replace("RUN_DIR", repr(str(tmp_path)))
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (1, "the script went on\n")
    assert "resume to write it" in done.stderr
