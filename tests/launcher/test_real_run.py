"""Real training through joins, leaves, kills, hangs, a drain and a resume.

Each weight counts how often its sample was trained.
"""

import json
import signal

import pytest

from shoal._support.journal import read
from shoal.cli import main
from shoal.errors import UsageError
from shoal.launcher.rundir import find_control
from tests.launcher.supervised import until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]

SAMPLES = 64
TRAIN = """
import json, os, sys, time
from pathlib import Path
import torch
from torch import nn
import shoal

here, name, epochs = Path(__file__).parent, os.environ["SHOAL_WORKER"], {epochs}

class Counter(nn.Module):
    def __init__(self):
        super().__init__()
        # All workers except w0 start with wrong weights, so they must receive the state.
        self.weight = nn.Parameter(torch.full(({samples},), 1000.0 * (name != "w0"), dtype=torch.float64))

    def forward(self, numbers):
        return -self.weight[numbers].sum()

def first_of_step(batch):
    order = shoal.data.Order(n={samples}, seed=0, epoch=fleet.epoch)
    at = fleet.samples_seen % {samples}
    return float(int(batch[0]) == int(order.take(at, at + 1)[0]))

data, num_workers = torch.arange({samples}), 0
def body(): pass
def between(epoch): pass
{more}
model = Counter()
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=1.0), seed=0, scaling=shoal.scaling.Unscaled())
for epoch in fleet.epochs(epochs):
    for batch in fleet.batches(data, local_batch=4, num_workers=num_workers):
        fleet.backward(model(batch), reduction="sum", weight=first_of_step(batch))
        body()
        fleet.step()
    between(epoch)
fleet.save(here / "model.safetensors")
(here / f"end-{{name}}").write_text(json.dumps(model.weight.tolist()))
"""


def script(epochs, more):
    return TRAIN.format(epochs=epochs, samples=SAMPLES, more=more)


def codes(one):
    return {row["worker"]: (row["code"], row["reason"]) for row in one.events("worker_exited")}


def finished(one, epochs, *names):
    """Check that each sample was trained once per epoch and return the summary."""
    assert one.wait(120.0) == 0, one.out + one.err
    for name in names:
        weights = json.loads((one.directory / f"end-{name}").read_text())
        assert weights == [float(epochs)] * SAMPLES
    summary = json.loads((one.run_dir / "summary.json").read_text())
    n = epochs * SAMPLES
    assert (summary["samples_expected"], summary["samples_used"]) == (n, n)
    assert (summary["samples_repeated"], summary["samples_missed"]) == (0, 0)
    assert summary["restarts_of_survivors"] == 0
    return summary


def test_resize_join_notice_drain_and_resume(run, tmp_path, capsys):
    slow = "def body():\n    time.sleep(0.0 if (here / 'hurry').exists() else 0.1)\n"
    train = script(100, slow)
    notice = tmp_path / "notice"
    one = run(train, "--workers", "2", "--notice-file", str(notice), "--checkpoint-every", "0.5")
    one.until_at_work("w0", "w1")
    # Two more at once: one here, one from "another machine".
    assert main(["resize", str(one.run_dir), "3"]) == 0
    address, token = find_control(str(one.run_dir))
    remote = run(
        train,
        *("--join", address, "--json"),
        run_dir=tmp_path / "far",
        environment={"SHOAL_TOKEN": token},
    )
    one.until_at_work("w0", "w1", "w2", "x3")
    until(lambda: any(e["workers_after"] == 4 for e in one.events("join")), "all four together")
    # The newest worker leaves first, so its agent exits.
    assert main(["resize", str(one.run_dir), "3"]) == 0
    assert "workers 4 → 3" in capsys.readouterr().out
    assert remote.wait() == 75
    assert json.loads(remote.out) == {"joined": address, "workers": {"x3": 0}, "exit_code": 75}
    assert codes(one) == {"x3": (0, "elsewhere")}
    # A spot notice for one of the others.
    (tmp_path / "draft").write_text("w2")
    (tmp_path / "draft").rename(notice)
    until(lambda: codes(one).get("w2") == (0, "left"), "the leave of w2")
    one.process.send_signal(signal.SIGTERM)
    assert one.wait() == 75
    assert {codes(one)[name][1] for name in ("w0", "w1")} == {"stopped"}
    # The remote worker was never primary, but its metrics were forwarded.
    rows = read(one.run_dir / "metrics" / "x3.jsonl")
    assert rows == read(remote.run_dir / "metrics" / "x3.jsonl")
    assert {row["rank"] for row in rows} <= {2, 3}
    assert not (remote.run_dir / "checkpoints").exists()
    # One worker may see the drain a step earlier, leaving the other to take that step alone.
    rows = [row for name in ("w0", "w1") for row in read(one.run_dir / "metrics" / f"{name}.jsonl")]
    steps = max(row["step"] for row in rows)
    assert (one.run_dir / "checkpoints" / f"step-{steps:012d}").is_dir()
    (tmp_path / "hurry").touch()
    again = run(train, "--workers", "2", "--resume")
    summary = finished(again, 100, "w4", "w5")
    assert summary["steps"] > steps
    kinds = {(e["kind"], *e["names"]) for e in summary["events"]}
    assert {("leave", "x3"), ("leave", "w2")} <= kinds
    assert (tmp_path / "model.safetensors").exists()


@pytest.mark.release_check
def test_scripted_events(run, tmp_path):
    # Slow until all three are there, so that the marks below are certain to come after that. The samples
    # are read one by one and ahead, in a process that each change of the membership surprises.
    more = (
        f"data, num_workers = range({SAMPLES}), 1\n"
        "def body():\n"
        "    if fleet.workers == 3:\n"
        "        (here / 'wide').touch()\n"
        "    waits = 0.1 if fleet.step_count < 100 else 0.5\n"
        "    time.sleep(0.005 if (here / 'wide').exists() else waits)\n"
    )
    events = """
    [[event]]
    at_step = 5
    join = 1
    [[event]]
    at_step = 220
    kill = 1
    name = "w0"
    [[event]]
    at_step = 240
    kill_coordinator = true
    [[event]]
    at_step = 300
    leave = 1
    """
    (tmp_path / "script.toml").write_text(events)
    one = run(script(60, more), "--workers", "2", "--script", str(tmp_path / "script.toml"))
    summary = finished(one, 60, "w1")
    assert codes(one) == {"w0": (-9, "script"), "w2": (0, "left"), "w1": (0, "finished")}
    assert len(one.events("coordinator_restarted")) == 1
    changes = [
        (e["kind"], e["workers_before"], e["workers_after"], e["names"]) for e in summary["events"]
    ]
    assert changes == [
        ("join", 2, 3, ["w2"]),
        ("kill", 3, 2, ["w0"]),
        ("leave", 2, 1, ["w2"]),
    ]
    assert summary["respawns"] == 0


@pytest.mark.release_check  # each case also has a faster test
def test_only_the_hung_worker_is_killed(run, tmp_path):
    """Workers that wait for a peer or for the minimum size, or run user code, survive.

    For that the first replacement takes longer to come than a hang is allowed to last.
    """
    more = (
        "started = float(Path(f'/proc/{os.getpid()}').stat().st_ctime)\n"
        "while name == 'w2' and time.time() < started + 3.6:\n"
        "    time.sleep(0.05)\n"
        "def body():\n"
        "    time.sleep(0.02)\n"
        "    while name == 'w1' and fleet.step_count == 10:\n"
        "        pass\n"
        "def between(epoch):\n"
        "    time.sleep(4.0 if epoch == 3 else 0.0)\n"
    )
    (tmp_path / "script.toml").write_text("[[event]]\nat_step=60\nhang=1\nname='w2'")
    options = ["--workers", "2:2", "--hang-seconds", "3"]
    one = run(script(12, more), *options, "--script", str(tmp_path / "script.toml"))
    finished(one, 12, "w0", "w3")
    assert [(h["worker"], h["phase"]) for h in one.events("hang")] == [
        ("w1", "compute"),
        ("w2", "silent"),
    ]
    assert codes(one) == {
        "w0": (0, "finished"),
        "w1": (-9, "hang"),
        "w2": (-9, "hang"),
        "w3": (0, "finished"),
    }


@pytest.mark.release_check
def test_unneeded_worker_never_joins(run):
    more = (
        "def between(epoch):\n"
        "    while epoch == 1 and not (here / 'on').exists():\n"
        "        time.sleep(0.05)\n"
    )
    one = run(script(4, more), "--workers", "1")

    def is_between():
        try:
            (w0,) = one.control("status")["members"]
        except (UsageError, OSError, ValueError):
            return False  # not listening yet
        return (w0.get("phase"), w0.get("epoch")) == ("user", 2)

    until(is_between, "w0 between two epochs")
    assert main(["resize", str(one.run_dir), "2"]) == 0
    until(lambda: one.control("watch", name="w0", seen=-1)["joins"], "the join request of w1")
    assert main(["resize", str(one.run_dir), "1"]) == 0
    until(lambda: codes(one) == {"w1": (0, "left")}, "the end of w1")
    (one.directory / "on").touch()
    summary = finished(one, 4, "w0")
    assert summary["events"] == []
