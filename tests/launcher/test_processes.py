"""Starting, stopping and replacing real worker processes."""

import io
import json
import os
import signal
import socket
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from shoal.check.doctor.machine import inspect_machine
from shoal.distributed.control.client import RequestRejected
from shoal.errors import UNUSABLE_DEVICE, UsageError
from shoal.launcher.config import LaunchConfig
from shoal.launcher.node import run_node
from shoal.launcher.worker import guard_main, worker_main
from shoal.launcher.worker.exit_line import EXIT_LINE
from tests.launcher.supervised import PRELUDE, TRAIN, WORKER, is_running, stop, until

pytestmark = pytest.mark.processes


@pytest.mark.release_check
def test_complete_run(run, tmp_path):
    late = WORKER.replace(
        "link = connect()",
        "while os.environ['SHOAL_WORKER'] == 'w1' and not (here / 'go').exists(): time.sleep(0.01)\n"
        "link = connect()\nprint('hello from', link.name)",
    )
    one = run(late + "\ntrain()\n", "--workers", "2")
    until(lambda: "w0" in one.pids() and one.control("status")["members"][0]["pid"], "w0")
    until(lambda: "hello from w0" in one.out, "what w0 prints is shown")
    control = one.run_dir / "control.json"
    assert stat.S_IMODE(control.stat().st_mode) == 0o600
    reachable = inspect_machine(one.run_dir, json.loads(control.read_text())).reachable
    assert {name: answers for name, (_, answers) in reachable.items()} == {
        "control": True,
    }
    assert one.events("through") == []  # the barrier waits for w1
    (tmp_path / "go").touch()
    one.until_at_work("w0", "w1")
    one.finish()
    assert one.wait() == 0
    assert {row["worker"] for row in one.events("through")} == {"w0", "w1"}
    assert not any(row["trained"] for row in one.events("through"))
    assert "hello from w1" not in one.out
    assert "hello from w1" in (one.run_dir / "logs" / "w1.log").read_text()
    assert not control.exists()
    summary = json.loads((one.run_dir / "summary.json").read_text())
    assert summary["workers"] == {"w0": 0, "w1": 0}
    assert (summary["exit_code"], summary["respawns"], summary["resumable"]) == (0, 0, False)
    assert one.err == ""


def test_killed_workers_shared_memory_is_freed(run):
    publishes = WORKER + (
        "from shoal.distributed.transfer.leftovers import FOLDER, new_name\n"
        "path = FOLDER / new_name(worker_env.token)\n"
        "path.write_bytes(b'weights')\n"
        "link.event({'kind': 'note', 'path': str(path)})\n"
        "train()\n"
    )
    one = run(publishes, "--workers", "2")
    paths = {row["worker"]: Path(row["path"]) for row in one.until_events("note", 2)}
    stop(one.pids()["w1"])
    until(lambda: not paths["w1"].exists(), "the end of what w1 had published")
    assert paths["w0"].exists()
    one.until_events("note", 3)
    one.process.send_signal(signal.SIGINT)
    until(lambda: one.events("drain"), "the drain")
    one.process.send_signal(signal.SIGINT)
    one.wait()
    assert not [row["path"] for row in one.events("note") if Path(row["path"]).exists()]


def test_shared_memory_is_freed_after_the_supervisor_is_killed():
    publishes = (
        "import time; from shoal.distributed.transfer.leftovers import FOLDER, new_name\n"
        "path = FOLDER / new_name('a token'); path.write_bytes(b'weights')\n"
        "print(path, flush=True); time.sleep(600)\n"
    )
    guard = subprocess.Popen(
        [sys.executable, "-I", "-S", guard_main.__file__], stdin=subprocess.PIPE, text=True
    )
    worker = subprocess.Popen(
        [sys.executable, "-c", publishes], stdout=subprocess.PIPE, text=True, start_new_session=True
    )
    with guard, worker:
        assert guard.stdin is not None and worker.stdout is not None
        path = Path(worker.stdout.readline().strip())
        assert path.exists()
        guard.stdin.write(f"+{worker.pid}\n")
        guard.stdin.close()  # as when the supervisor is gone
        assert guard.wait(60) == 0 and worker.wait(60) == -signal.SIGKILL
    assert not path.exists()


@pytest.mark.release_check
def test_killed_supervisor_leaves_no_orphans(run, tmp_path):
    parent = WORKER + (
        "import multiprocessing\n"
        "child = multiprocessing.get_context('fork').Process(target=time.sleep, args=(600,))\n"
        "child.start()\n"
        "(here / f'child-{link.name}').write_text(f'{child.pid}')\n"
        "train()\n"
    )
    one = run(parent, "--workers", "2")
    one.until_at_work("w0", "w1")
    children = [int((tmp_path / f"child-{name}").read_text()) for name in ("w0", "w1")]
    family = Path(f"/proc/{one.process.pid}/task/{one.process.pid}/children").read_text().split()
    pids = [int(pid) for pid in family] + children
    assert len(family) == 4  # two workers, the guard and the fork server
    assert all(is_running(pid) for pid in pids)
    one.process.kill()
    until(lambda: not any(is_running(pid) for pid in pids), "end of all that was started", 10.0)
    # The run can be resumed.
    again = run(TRAIN, "--workers", "1", "--resume")
    again.until_at_work("w2")
    again.finish()
    assert again.wait() == 0


@pytest.mark.release_check
def test_killed_worker_is_replaced_and_its_children_die(run, tmp_path):
    parent = WORKER + (
        "import subprocess\n"
        "child = subprocess.Popen(['sleep', '600'])\n"
        "(here / f'child-{link.name}').write_text(f'{child.pid}')\n"
        "train()\n"
    )
    one = run(parent, "--workers", "2")
    one.until_at_work("w0", "w1")
    child = int((tmp_path / "child-w1").read_text())
    stop(one.pids()["w1"])
    one.until_at_work("w0", "w2")  # a new name
    until(lambda: not is_running(child), "the child's end")  # It must be scheduled to die.
    assert [row["worker"] for row in one.events("respawn")] == ["w1"]
    assert one.events("through")[-1]["trained"]  # w0 is alive: w2 has to wait for its state
    # After all are killed, the replacements start together without a peer to heal from.
    for name in ("w0", "w2"):
        stop(one.pids()[name])
    one.until_at_work("w3", "w4")
    assert len(one.events("fleet_lost")) == 1
    assert not one.events("through")[-2]["trained"]
    one.finish()
    assert one.wait() == 0
    summary = json.loads((one.run_dir / "summary.json").read_text())
    assert (summary["respawns"], summary["restarts_of_survivors"]) == (3, 0)
    assert summary["workers"] == {"w0": -9, "w1": -9, "w2": -9, "w3": 0, "w4": 0}


@pytest.mark.release_check
def test_broken_script_ends_with_one_traceback(run):
    one = run("def broken():\n    raise KeyError('nothing here')\n\nbroken()\n", "--workers", "3")
    assert one.wait() == 1
    assert one.err.count("Traceback") == 1
    assert one.err.startswith("Traceback (most recent call last):\n  File ")
    assert one.err.splitlines()[-1] == "KeyError: 'nothing here'"
    assert "worker_main" not in one.err
    assert "KeyError: 'nothing here'" in one.out, "the first one is shown at once"
    assert json.loads((one.run_dir / "summary.json").read_text())["exit_code"] == 1


@pytest.mark.parametrize(
    ("launcher", "error", "last_line"),
    [
        ([worker_main.__file__], "KeyError('absent')", "KeyError: 'absent'"),
        ([worker_main.__file__], "errors.UsageError('Wrong.')", "shoal: Wrong."),
        ([], "errors.UsageError('Wrong.')", "shoal: Wrong."),
    ],
)
def test_errors_appear_although_the_script_silences_print(tmp_path, launcher, error, last_line):
    script = tmp_path / "train.py"
    script.write_text(
        "import builtins\nfrom shoal import errors\nerrors.install_excepthook()\n"
        f"builtins.print = lambda *args, **kwargs: None\nraise {error}\n"
    )
    done = subprocess.run(
        [sys.executable, *launcher, str(script)],
        env={**os.environ, worker_main.PARENT_VARIABLE: str(os.getpid())},
        capture_output=True,
        text=True,
    )
    assert done.returncode != 0
    assert EXIT_LINE.sub("", done.stderr).splitlines()[-1:] == [last_line]


FROZEN = """
import gc, logging, torch
gc.freeze()  # as a fork server does
class Last:
    def __del__(self, warn=logging.warning):
        warn("the last words")
last = Last()
"""


@pytest.mark.release_check
def test_frozen_imports_are_not_reported_as_leaks(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(FROZEN)
    done = subprocess.run(
        [sys.executable, worker_main.__file__, str(script)],
        env={**os.environ, worker_main.PARENT_VARIABLE: str(os.getpid())},
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stderr) == (0, "WARNING:root:the last words\n")


LEFT_OPEN = """
import pickle
plain = open("plain", "w")
plain.write("text")
raw = open("raw", "wb")
raw.write(b"bytes")

class Log:
    def __init__(self):
        self.rows, self.file = [], open("rows", "w")
    def __del__(self):
        self.file.write("".join(self.rows))

log, kept = Log(), open("kept", "w")
round_and_round = [kept]
round_and_round.append(round_and_round)
kept.write("cycle")

def use():
    log.rows.append("last"), plain, raw

use()
assert pickle.loads(pickle.dumps(Log)) is Log
"""


def test_open_files_are_flushed_at_exit(tmp_path):
    """As after ``python train.py``: functions of the script refer to its files."""
    (tmp_path / "train.py").write_text(LEFT_OPEN)
    subprocess.run(
        [sys.executable, worker_main.__file__, "train.py"],
        env={**os.environ, worker_main.PARENT_VARIABLE: str(os.getpid())},
        cwd=tmp_path,
        check=True,
    )
    found = {name: (tmp_path / name).read_text() for name in ("plain", "raw", "rows", "kept")}
    assert found == {"plain": "text", "raw": "bytes", "rows": "last", "kept": "cycle"}


@pytest.mark.release_check
def test_repeated_failures_exhaust_restarts(run):
    again = WORKER + "if link.name != 'w0':\n    os.abort()\ntrain()\n"
    one = run(again, "--workers", "2", "--max-restarts", "2")
    one.until_events("note", 1)
    assert len(one.events("respawn")) == 2
    # This run continues with one worker.
    one.finish()
    assert one.wait() == 0
    assert json.loads((one.run_dir / "summary.json").read_text())["workers"]["w0"] == 0


@pytest.mark.release_check
def test_survivor_that_crashes_is_counted(run):
    crash = WORKER + (
        "def work(step):\n"
        "    report(step)\n"
        "    if link.name == 'w1' and step == 20:\n"
        "        raise RuntimeError('lost its peers')\n"
        "train()\n"
    )
    one = run(crash, "--workers", "2")
    one.until_at_work("w0", "w2")
    one.finish()
    assert one.wait() == 0
    summary = json.loads((one.run_dir / "summary.json").read_text())
    assert (summary["respawns"], summary["restarts_of_survivors"]) == (1, 1)


@pytest.mark.release_check
def test_repeated_script_error_fails_the_run(run):
    wrong = WORKER + (
        "def work(step):\n    report(step)\n    if step == 20:\n        {}['missing']\ntrain()\n"
    )
    one = run(wrong, "--workers", "1")
    assert one.wait() == 1
    assert one.err.startswith("Traceback") and one.err.endswith("KeyError: 'missing'\n")
    ends = one.events("worker_exited")
    assert [row["error"] for row in ends] == ["KeyError: 'missing'"] * 2


@pytest.mark.release_check
def test_script_runs_as_main(run, tmp_path):
    (tmp_path / "beside.py").write_text("value = 7\n")
    one = run(
        "import beside, multiprocessing, sys\n"
        "class Thing:\n"
        "    pass\n"
        "def double(queue, thing):\n"
        "    queue.put((type(thing).__name__, 2 * beside.value))\n"
        "if __name__ == '__main__':\n"
        "    context = multiprocessing.get_context('spawn')\n"
        "    queue = context.Queue()\n"
        "    child = context.Process(target=double, args=(queue, Thing()))\n"
        "    child.start()\n"
        "    print('got', *queue.get(), sys.path[0] == __file__.rpartition('/')[0])\n"
        "    child.join()\n"
    )
    assert one.wait() == 0, one.out
    assert "got Thing 14 True" in one.out


@pytest.mark.release_check
def test_below_the_minimum_and_out_of_restarts_the_run_stops_resumable(run):
    one = run(TRAIN, "--workers", "2:2", "--max-restarts", "0")
    one.until_at_work("w0", "w1")
    stop(one.pids()["w0"])
    assert one.wait() == 75
    assert "--max-restarts 0" in one.err
    assert {row["worker"]: row["code"] for row in one.events("worker_exited")} == {
        "w0": -9,
        "w1": 75,
    }


@pytest.mark.parametrize(
    ("error", "shown", "released"),
    [("another model", "shoal: another model", []), (f"{UNUSABLE_DEVICE} No GPU", "No GPU", [1])],
)
@pytest.mark.ci_cases("This worker cannot use its device. No GPU-No GPU-released1")
def test_rejected_or_timed_out_joiner_does_not_stop_the_run(run, error, shown, released):
    joiners = WORKER + (
        "from shoal.errors import ResumableStop, UsageError\n"
        f"if link.name == 'w1':\n    raise UsageError({error!r})\n"
        "if link.name == 'w2':\n    raise ResumableStop('it was not admitted')\n"
        "train()\n"
    )
    one = run(joiners, "--workers", "1")
    one.until_at_work("w0")
    one.control("resize", workers=2)
    (note,) = one.until_events("note", 1)
    assert note["text"] == f"w1 is not replaced: {shown}"
    assert one.control("status")["workers"] == 1
    one.control("resize", workers=2)
    one.until_at_work("w0", "w3")
    one.finish()
    assert one.wait() == 0
    summary = json.loads((one.run_dir / "summary.json").read_text())
    assert summary["workers"] == {"w0": 0, "w1": 2, "w2": 75, "w3": 0}
    assert [event["device"] for event in one.events("device_released")] == released
    assert summary["restarts_of_survivors"] == 0


@pytest.mark.release_check
def test_local_ranks_are_unique(run):
    placed = WORKER + ("link.event({'kind': 'note', 'place': os.environ['LOCAL_RANK']})\ntrain()\n")
    one = run(placed, "--workers", "3", environment={"LOCAL_RANK": "7"})
    one.until_at_work("w0", "w1", "w2")
    stop(one.pids()["w1"])
    one.until_at_work("w3")
    one.finish()
    assert one.wait() == 0
    assert {row["worker"]: row["place"] for row in one.events("note")} == {
        "w0": "0",
        "w1": "1",
        "w2": "2",
        "w3": "1",
    }


@pytest.mark.release_check
def test_usage_error_is_one_line_and_leaves_nothing(run):
    mistake = PRELUDE + (
        "from shoal.errors import UsageError\nraise UsageError('batch_size = 3; not this one')\n"
    )
    one = run(mistake, "--workers", "2")
    assert one.wait() == 2
    assert one.err == "shoal: batch_size = 3; not this one\n"
    assert not one.run_dir.exists()


NOISY_FAILURE = PRELUDE + (
    "import atexit, os, sys\n"
    "from shoal.errors import ResumableStop, UsageError\n"
    "print('the library explains', os.environ['SHOAL_WORKER'], file=sys.stderr)\n"
    "atexit.register(print, 'the library shuts down', file=sys.stderr)\n"
    "raise {}('first line\\nsecond line')\n"
)


def test_a_refused_start_keeps_its_logs_and_can_be_repeated(run):
    for number in (1, 2):
        one = run(NOISY_FAILURE.format("UsageError"))
        assert one.wait() == 2
        assert one.err == "shoal: first line\nsecond line\n"
        assert one.out.endswith(f"logs/failed-start-{number}-*.log.\n")
        assert "exits with code" not in one.out
    assert [path.name for path in one.run_dir.glob("[!.]*")] == ["logs"]
    logs = sorted(one.run_dir.glob("logs/*"))
    assert [log.name for log in logs] == ["failed-start-1-w0.log", "failed-start-2-w0.log"]
    assert all("the library explains w0" in log.read_text() for log in logs)


@pytest.mark.parametrize(("error", "code"), [("RuntimeError", 1), ("ResumableStop", 75)])
@pytest.mark.release_check
def test_a_failed_start_ends_with_its_cause(run, error, code):
    one = run(NOISY_FAILURE.format(error))
    assert one.wait() == code
    assert one.err.endswith("first line\nsecond line\n")
    assert one.out.endswith(f"The workers' output is in {one.run_dir / 'logs'}.\n")


def test_a_start_that_crashes_ends_with_the_signal(run):
    one = run(PRELUDE + "import os\nos.abort()\n")
    assert one.wait() == 1
    assert one.err.endswith(" was killed by SIGABRT.\n")


@pytest.mark.release_check
def test_usage_error_at_resume_leaves_the_run_unchanged(run, tmp_path):
    one = run(TRAIN)
    one.until_at_work("w0")
    one.finish()
    assert one.wait() == 0
    before = {path: path.read_bytes() for path in one.run_dir.rglob("*") if path.is_file()}
    mistake = PRELUDE + "from shoal.errors import UsageError\nraise UsageError('other seed')\n"
    again = run(mistake, "--resume")
    assert again.wait() == 2
    after = {path: path.read_bytes() for path in one.run_dir.rglob("*") if path.is_file()}
    assert after == before


@pytest.mark.release_check
def test_diverged_run_stops_all_workers_with_one_line(run):
    diverged = WORKER + (
        "from shoal.errors import DivergedError\n"
        "def leave(): pass\n"
        "def work(step):\n"
        "    report(step)\n"
        "    if step == 5:\n"
        "        time.sleep(0.5 * (link.name == 'w1'))\n"
        "        link.close()\n"
        "        raise DivergedError('the loss is nan at step 5; try a smaller lr')\n"
        "train()\n"
    )
    one = run(diverged, "--workers", "2")
    assert one.wait() == 1
    assert one.err == "shoal: the loss is nan at step 5; try a smaller lr\n"
    assert len(one.events("worker_started")) == 2
    ends = {row["worker"]: row["reason"] for row in one.events("worker_exited")}
    assert ends == {"w0": "diverged", "w1": "diverged"}


@pytest.mark.release_check
def test_log_text_does_not_turn_a_crash_into_divergence(run):
    looks = WORKER + "print('shoal: all is well', flush=True)\nsys.exit(1)\n"
    one = run(looks, "--workers", "1", "--max-restarts", "0")
    assert one.wait() == 1
    assert [row["reason"] for row in one.events("worker_exited")] == ["crash"]


@pytest.mark.release_check
def test_failure_after_the_end_of_training_is_a_failure(run):
    after = TRAIN + "if link.name == 'w1':\n    raise OSError('cannot save')\n"
    one = run(after, "--workers", "2")
    one.until_at_work("w0", "w1")
    one.finish()
    assert one.wait() == 1
    assert one.err.splitlines()[-1] == "OSError: cannot save"
    assert one.events("respawn") == []


@pytest.mark.release_check
def test_resume_uses_new_worker_names(run, tmp_path):
    seen = WORKER + (
        "link.event({'kind': 'note', 'resume': os.environ.get('SHOAL_RESUME')})\ntrain()\n"
    )
    one = run(seen, "--workers", "2")
    one.until_at_work("w0", "w1")
    one.process.send_signal(signal.SIGTERM)
    assert one.wait() == 75
    refused = run(seen)
    assert refused.wait() == 2
    assert "already contains a run" in refused.err
    again = run(seen, "--workers", "1", "--resume")
    again.until_at_work("w2")
    again.finish()
    assert again.wait() == 0
    assert [row["resume"] for row in again.events("note")] == [None, None, "1"]
    summary = json.loads((again.run_dir / "summary.json").read_text())
    assert summary["workers"] == {"w0": 75, "w1": 75, "w2": 0}


@pytest.mark.release_check
def test_worker_of_other_versions_is_refused(run):
    other = WORKER.replace(
        "link = connect()",
        "import shoal.distributed.control.supervisor_client as module\n"
        "own = module.versions()\n"
        "module.versions = lambda: {**own, 'torch': '0.3.0'}\n"
        "link = connect()",
    )
    one = run(other, "--workers", "2")
    assert one.wait() == 2
    assert one.err.startswith("shoal: Worker w")
    assert len(one.err.splitlines()) == 1
    assert "torch 0.3.0 on the worker" in one.err
    assert {path.name for path in one.run_dir.glob("*")} <= {"logs"}  # Each names its own worker.


def test_worker_with_another_token_is_refused(run):
    another = "del os.environ['SHOAL_TOKEN_FILE']; os.environ['SHOAL_TOKEN'] = 'x'"
    other = WORKER.replace("link = connect()", f"{another}\nlink = connect()")
    one = run(other)
    assert one.wait() == 2
    assert "token does not match" in one.err


@pytest.mark.release_check
def test_busy_port_or_directory_is_rejected(run, tmp_path):
    one = run(TRAIN)
    one.until_at_work("w0")
    free, script = tmp_path / "other", tmp_path / "train.py"
    with pytest.raises(UsageError, match="in use by another supervisor"):
        run_node(LaunchConfig(train_script=script, run_dir=one.run_dir), io.StringIO())
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(UsageError, match=f"port {port} "):
            run_node(LaunchConfig(train_script=script, run_dir=free, port=port), io.StringIO())
        assert not free.exists()
    # The rejected launches did not affect the run.
    assert one.control("status")["workers"] == 1
    with pytest.raises(RequestRejected, match="Unknown route"):
        one.control("destroy")


def test_torchs_copies_of_init_process_group_are_watched():
    """``init_device_mesh`` creates the default group through its module's own copy."""
    code = (
        "from shoal.launcher.worker import script_link, worker_main\n"
        "worker_main.prepare()\n"
        "import torch.distributed.device_mesh as mesh, torch.distributed as dist\n"
        "for module in (dist, dist.distributed_c10d, mesh):\n"
        "    assert module.init_process_group.__code__.co_filename == script_link.__file__, module\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
