"""A scheduler sends its signal to every process of a job."""

import json

import pytest

from shoal.launcher.rundir import read_events
from tests.support import forked
from tests.support.processes import WorkerProcesses

SCRIPT = """
import os, subprocess, time, torch, shoal
from torch.utils.data import DataLoader

model = torch.nn.Linear(1, 1)
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.01))
data = [torch.zeros(1)] * 10_000

def end_children(_):
    decoder = subprocess.Popen(["sleep", "20"])
    decoder.terminate()
    if not (pid := os.fork()):
        time.sleep(20)
        os._exit(0)
    os.kill(pid, 15)
    return [decoder.wait(), os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])]

decoding = iter(DataLoader([0], num_workers=1, collate_fn=end_children, multiprocessing_context="fork"))
assert next(decoding) == [-15, -15]
(loader,) = decoding._workers
loader.terminate()
loader.join(20)
assert loader.exitcode == 0

validation = iter(DataLoader(data, num_workers=1, multiprocessing_context="fork"))
for x in fleet.batches(DataLoader(data, num_workers=1)):
    if fleet.step_count == 3:
        command = f"kill -s SIGNAL -- {os.getppid()} -{os.getpid()}"
        subprocess.run(["bash", "-c", command], start_new_session=True)
    for _ in range(10):
        next(validation)
    fleet.backward(model(x).mean())
    fleet.step()
"""


DEFAULT_CONTEXT = """
import os, subprocess, time, torch, shoal
from torch.utils.data import DataLoader

if __name__ == "__main__":
    model = torch.nn.Linear(1, 1)
    fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.01))
    data = range(10_000)
    ended = iter(DataLoader(data, num_workers=1))
    next(ended)
    (loader,) = ended._workers
    loader.terminate()
    loader.join(20)
    assert loader.exitcode == 0

    validation = iter(DataLoader(data, num_workers=1))
    for x in fleet.batches(DataLoader([torch.zeros(1)] * 10_000)):
        if fleet.step_count == 3:
            command = f"kill -s SIGNAL -- {os.getppid()} -{os.getpid()}"
            subprocess.run(["bash", "-c", command], start_new_session=True)
        for _ in range(10):
            next(validation)
        fleet.backward(model(x).mean())
        fleet.step()
"""


@pytest.mark.processes
@pytest.mark.parametrize("name", ["TERM", pytest.param("USR2", marks=pytest.mark.release_check)])
@pytest.mark.parametrize("script", [SCRIPT, DEFAULT_CONTEXT], ids=["fork", "default"])
def test_loader_processes_last_until_their_worker_has_left(tmp_path, name, script):
    (tmp_path / "train.py").write_text(script.replace("SIGNAL", name))
    run_dir = tmp_path / "run"
    arguments = ["run", "--no-report", f"--run-dir={run_dir}", str(tmp_path / "train.py")]
    with WorkerProcesses(tmp_path) as herd:
        launcher = herd.start(forked.main, arguments)
        assert launcher.wait(90) == 75, launcher.log
    summary = json.loads((run_dir / "summary.json").read_text())
    assert summary["workers"] == {"w0": 75}
    assert (run_dir / "checkpoints" / f"step-{summary['steps']:012d}").exists()
    assert read_events(run_dir)[-1]["has_progressed"]
    assert "resource_tracker" not in launcher.log
