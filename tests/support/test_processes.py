"""The fork server used by process tests."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support import processes
from tests.support.processes import ChildFailed, WorkerProcesses

pytestmark = pytest.mark.processes


def doubled(number: int) -> int:
    print("doubling", number)
    return 2 * number


def refuses() -> None:
    raise ValueError("no thanks")


def echoes() -> None:
    while (heard := processes.hear(20)) != "end":
        processes.tell(heard)


def sleeps() -> None:
    processes.tell(os.getpid())
    time.sleep(60)


def exits() -> None:
    raise SystemExit(75)


def environment(name: str) -> str | None:
    return os.environ.get(name)


def test_result_log_and_status(tmp_path: Path) -> None:
    with WorkerProcesses(tmp_path) as herd:
        child = herd.start(doubled, 21, name="d")
        assert child.result(30) == 42
        assert child.wait(10) == 0
        assert "doubling 21" in child.log


def test_an_exception_carries_its_text_and_the_log(tmp_path: Path) -> None:
    with WorkerProcesses(tmp_path) as herd:
        child = herd.start(refuses)
        with pytest.raises(ChildFailed, match="no thanks"):
            child.result(30)
        assert child.wait(10) == 1
        assert "ValueError" in child.log


def test_messages_go_both_ways(tmp_path: Path) -> None:
    with WorkerProcesses(tmp_path) as herd:
        child = herd.start(echoes)
        child.send({"a": 1})
        child.send([2])
        assert child.message(30) == {"a": 1}
        assert child.message(30) == [2]
        child.send("end")
        assert child.result(30) is None


def test_kill_is_seen_and_is_final(tmp_path: Path) -> None:
    with WorkerProcesses(tmp_path) as herd:
        child = herd.start(sleeps)
        assert child.message(30) == child.pid
        child.kill()
        assert child.exitcode == -signal.SIGKILL
        with pytest.raises(ChildFailed, match="died"):
            child.result(5)


def test_a_silent_child_is_a_failure(tmp_path: Path) -> None:
    with WorkerProcesses(tmp_path) as herd:
        child = herd.start(sleeps)
        child.message(30)
        with pytest.raises(ChildFailed, match="timed out"):
            child.message(0.05)
    assert not child.alive


def test_exit_status_and_environment(tmp_path: Path) -> None:
    with WorkerProcesses(tmp_path, {"SHOAL_TEST_WORD": "fish"}) as herd:
        assert herd.start(environment, "SHOAL_TEST_WORD").result(30) == "fish"
        assert herd.start(exits).wait(30) == 75
        with pytest.raises(ValueError, match="taken"):
            herd.start(exits, name="exits-1")


def imported() -> list[str]:
    return [name for name in (*processes.PRELOAD, "torch.optim") if name not in sys.modules]


def test_a_child_has_everything_imported_that_training_needs(tmp_path: Path) -> None:
    with WorkerProcesses(tmp_path) as herd:
        assert herd.start(imported).result(30) == []


OWNER = """
import os, pathlib, signal, sys, time
from tests.support import processes

processes.PRELOAD = processes._OPTIONAL_PRELOAD = ()
if __name__ == "__main__":
    herd = processes.WorkerProcesses(sys.argv[1])
    children = [herd.start(time.sleep, 300, name=name) for name in ("works", "stopped")]
    while not all(child.log_path.exists() for child in children):
        time.sleep(0.01)  # a process stopped before its first line cannot release anything
    children[1].suspend()
    print(*(child.pid for child in children), flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_children_die_with_a_test_that_is_killed(tmp_path: Path) -> None:
    script = tmp_path / "owner.py"
    script.write_text(OWNER)
    command = [sys.executable, str(script), str(tmp_path)]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=100, check=False)
    pids = [int(word) for word in done.stdout.split()]
    assert done.returncode == -signal.SIGKILL
    assert len(pids) == 2
    end = time.monotonic() + 30
    while time.monotonic() < end and any(map(is_running, pids)):
        time.sleep(0.05)
    assert not any(map(is_running, pids))


def is_running(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False
