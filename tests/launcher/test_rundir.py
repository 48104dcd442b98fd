"""Naming, locking and finding run directories."""

import errno
import os

import pytest

from shoal._support.journal import Journal
from shoal.cli import main
from shoal.errors import UsageError
from shoal.launcher.rundir import (
    RunLock,
    check_fresh,
    check_joined,
    default_dir,
    find_control,
    latest_dir,
)
from shoal.launcher.storage.directory import DirectoryStorage
from shoal.launcher.storage.lease import HeldLease, LeaseRecord


def test_run_directories_are_numbered(tmp_path):
    train = tmp_path / "train.py"
    assert default_dir(train, tmp_path / "runs").name == "train-1"
    with pytest.raises(UsageError, match="no run of train"):
        latest_dir(train, tmp_path / "runs")
    for name in ("train-1", "train-2", "train-10", "train-old"):
        (tmp_path / "runs" / name).mkdir(parents=True)
    assert default_dir(train, tmp_path / "runs").name == "train-3"
    assert latest_dir(train, tmp_path / "runs").name == "train-10"


def test_run_lock_is_exclusive(tmp_path):
    lock = RunLock(tmp_path / "run")
    with pytest.raises(UsageError, match="in use by another supervisor"):
        RunLock(tmp_path / "run")
    lock.release()
    RunLock(tmp_path / "run").release()


def test_existing_run_requires_resume(tmp_path):
    assert check_fresh(tmp_path, resume=False) == 0
    with pytest.raises(UsageError, match="no run to resume"):
        check_fresh(tmp_path, resume=True)
    with Journal(tmp_path / "events.jsonl") as events:
        events.append({"kind": "worker_started", "worker": "w3"})
        events.append({"kind": "worker_started", "worker": "w9"})
        events.append({"kind": "worker_joined", "worker": "x12"})
    with pytest.raises(UsageError, match="already contains a run"):
        check_fresh(tmp_path, resume=False)
    assert check_fresh(tmp_path, resume=True) == 13


def test_joining_rejects_unrelated_checkpoints(tmp_path):
    check_joined(tmp_path / "none")
    (tmp_path / "checkpoints" / "step-000000000001").mkdir(parents=True)
    with pytest.raises(UsageError, match="contains checkpoints of another run"):
        check_joined(tmp_path)


def test_find_control(tmp_path):
    with pytest.raises(UsageError, match="no such run directory"):
        find_control(str(tmp_path / "none"))
    with pytest.raises(UsageError, match="not running"):
        find_control(str(tmp_path))
    (tmp_path / "control.json").write_text("{")
    with pytest.raises(UsageError, match="cannot be read"):
        find_control(str(tmp_path))
    (tmp_path / "control.json").write_text('{"host": "h", "port": 5, "token": "t"}')
    assert find_control(str(tmp_path)) == ("h:5", "t")


def test_file_system_without_locks_falls_back_to_the_control_file(tmp_path, monkeypatch):
    def flock(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr("fcntl.flock", flock)
    RunLock(tmp_path).release()
    (tmp_path / "control.json").touch()
    with pytest.raises(UsageError, match=r"delete .*control\.json"):
        RunLock(tmp_path)


def test_a_directory_that_cannot_rename_is_refused(tmp_path, monkeypatch, capsys):
    def refuse(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(os, "replace", refuse)
    assert main(["run", "--run-dir", str(tmp_path / "run"), __file__]) == 2
    assert "cannot rename directories" in capsys.readouterr().err
    assert not os.listdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("is_alive", [True, False], ids=["hidden lock", "dead machine's lock"])
def test_another_machines_lease_decides_a_resume_and_its_lock_does_not(
    tmp_path, monkeypatch, is_alive
):
    run = tmp_path / "run"
    with Journal(run / "events.jsonl") as events:
        events.append({"kind": "start", "time": 0})
    store = DirectoryStorage(run, 1.0)
    record = LeaseRecord(seconds=2.0 if is_alive else 0.2, address="127.0.0.1:1", token="token")
    with monkeypatch.context() as elsewhere:
        elsewhere.setattr("platform.node", lambda: "another machine")
        lease = HeldLease(store, record, store.read()) if is_alive else None
        store.close() if is_alive else store.acquire(record, store.read())
    (tmp_path / "train.py").touch()
    code = main(["run", "--resume", "--no-report", f"--run-dir={run}", str(tmp_path / "train.py")])
    assert (code, store.has_lease(record.launch)) == ((2, True) if is_alive else (0, False))
    lease.release(0, hands_over=False) if is_alive else store.close()


def test_the_latest_run_may_be_one_in_restart_mode(tmp_path):
    for name in ("train-1", "train-2", "train-3"):
        (tmp_path / name).mkdir()
    (tmp_path / "train-1/run.json").touch()
    (tmp_path / "train-2/events.jsonl").write_text('{"kind": "mode", "mode": "restart"}\n')
    assert latest_dir(tmp_path / "train.py", tmp_path).name == "train-2"
