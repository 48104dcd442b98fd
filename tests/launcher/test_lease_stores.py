"""What only one of the lease's stores does. test_lease.py has what they share."""

import json
import os
import platform
import signal
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from shoal._support.bucket import Bucket
from shoal._support.worker_env import LEASE_VARIABLE
from shoal.distributed.control import failover
from shoal.errors import UsageError
from shoal.launcher.rundir import RunInUse, RunLock
from shoal.launcher.storage.bucket.lease import BucketLease, check_holder
from shoal.launcher.storage.directory import DirectoryStorage
from shoal.launcher.storage.lease import LeaseLost, LeaseRecord
from tests.launcher.bucket.conftest import memory_url  # noqa: F401

DEFAULT_SECONDS = 99.0
NEW = SimpleNamespace(resume=False, auto_resume=False)
RESUME = SimpleNamespace(resume=True, auto_resume=False)
RESUME_OR_JOIN = SimpleNamespace(resume=True, auto_resume=True)


@pytest.fixture
def run_dir(tmp_path):
    return tmp_path / "run"


@pytest.fixture
def bucket(memory_url):  # noqa: F811
    return Bucket(memory_url)


def connect(run_dir):
    return DirectoryStorage(run_dir, DEFAULT_SECONDS)


def acquire(store, **fields):
    record = LeaseRecord(seconds=10.0, address="127.0.0.1:7000", token="secret", **fields)
    store.acquire(record, store.read())
    return record


def start_run(run_dir):
    holder = connect(run_dir)
    holder.check_start(NEW)
    assert not run_dir.exists()
    record = acquire(holder.lease)
    (run_dir / "events.jsonl").write_text('{"kind": "start", "time": 0}\n')
    return holder, record


def test_only_its_owner_reads_the_supervisors_address_and_token(run_dir):
    record = acquire(connect(run_dir), is_takeover=True)
    control = run_dir / "control.json"
    assert control.stat().st_mode & 0o777 == 0o600
    assert json.loads(control.read_text()) == {
        "host": "127.0.0.1",
        "port": 7000,
        "token": "secret",
        "pid": os.getpid(),
        "lease": f".lease-{record.launch}",
        "lease_seconds": 10.0,
        "takeover": True,
        "node": platform.node(),
    }
    assert connect(run_dir).read().record == record


def test_a_full_disk_only_delays_the_address(run_dir, monkeypatch):
    holder = connect(run_dir)
    full_disk = "shoal.launcher.storage.directory.write_json", Mock(side_effect=OSError)
    with monkeypatch.context() as patch:
        patch.setattr(*full_disk)
        record = acquire(holder)
    assert holder.read().record == LeaseRecord(launch=record.launch, seconds=DEFAULT_SECONDS)
    holder.renew(record)
    monkeypatch.setattr(*full_disk)
    holder.renew(record)
    assert holder.read().record == record


def test_a_live_run_on_this_machine_can_only_be_joined(run_dir):
    _, record = start_run(run_dir)
    for config in NEW, RESUME:
        with pytest.raises(RunInUse):
            connect(run_dir).check_start(config)
    joiner = connect(run_dir)
    joiner.check_start(RESUME_OR_JOIN)
    assert joiner.read().record == record


def test_the_lock_shows_at_once_that_a_holder_on_this_machine_is_dead(run_dir):
    holder, record = start_run(run_dir)
    holder.close()
    successor = connect(run_dir)
    successor.check_start(RESUME)
    assert successor.read().record == replace(record, is_handed_over=True, exit_code=75)


@pytest.mark.parametrize("other_machine", ["holder", "agent"])
def test_the_lock_says_nothing_about_other_machines(run_dir, monkeypatch, other_machine):
    holder, record = start_run(run_dir)
    holder.close()
    if other_machine == "holder":
        monkeypatch.setattr(platform, "node", lambda: "another machine")
    else:
        connect(run_dir).renew_agent(record.launch, "agent")
    successor = connect(run_dir)
    successor.check_start(RESUME)
    assert successor.read().record == record
    with pytest.raises(UsageError, match="already contains a run"):
        connect(run_dir).check_start(NEW)


def test_a_successor_takes_the_lock_of_a_frozen_holder(run_dir):
    holder, _ = start_run(run_dir)
    acquire(connect(run_dir))
    holder.close()
    with pytest.raises(RunInUse):
        RunLock(run_dir)


def test_a_launcher_that_finds_a_lease_after_all_frees_the_lock(run_dir):
    late = connect(run_dir)
    nothing = late.read()
    holder, record = start_run(run_dir)
    holder.close()
    with pytest.raises(LeaseLost):
        late.acquire(replace(record, launch="late"), nothing)
    RunLock(run_dir).release()
    assert late.has_lease(record.launch) and not late.has_lease("late")


def test_a_directory_without_renames_is_refused_and_removed(run_dir, monkeypatch):
    monkeypatch.setattr(os, "replace", Mock(side_effect=OSError))
    with pytest.raises(UsageError, match="cannot rename"):
        acquire(connect(run_dir))
    assert not run_dir.exists()


def test_agents_read_the_exit_code_from_a_new_summary_only(run_dir):
    holder, record = start_run(run_dir)
    agent = connect(run_dir)
    holder.renew(replace(record, exit_code=3))
    assert {path.name for path in run_dir.iterdir()} == {failover.LOCK_FILE, "events.jsonl"}
    for damaged in "", "{}", "[]":
        (run_dir / "summary.json").write_text(damaged)
        assert agent.read().record.exit_code == 75
    (run_dir / "summary.json").write_text('{"exit_code": 3}')
    assert agent.read().record.exit_code == 3
    assert connect(run_dir).read().record.exit_code == 75


def test_a_hand_over_and_an_agents_leave_can_be_repeated(run_dir):
    holder, record = start_run(run_dir)
    released = replace(record, exit_code=75, is_handed_over=True)
    for _ in range(2):
        holder.renew(released)
        holder.remove_agent(record.launch, "agent")
    assert holder.read().record == released


def test_a_lease_that_was_never_renewed_is_not_handed_over(run_dir, monkeypatch):
    holder, record = start_run(run_dir)
    holder.renew(replace(record, exit_code=75, is_handed_over=True))
    monkeypatch.setattr(DirectoryStorage, "renew", Mock(side_effect=OSError))
    acquire(connect(run_dir))
    assert connect(run_dir).read().record.exit_code is None


def test_a_missing_directory_is_an_outage_for_an_agent(run_dir):
    holder, record = start_run(run_dir)
    agent = connect(run_dir)
    agent.renew_agent(record.launch, "agent")
    assert list(agent.read().agents) == ["agent"]
    run_dir.rename(run_dir.with_name("unmounted"))
    with pytest.raises(OSError, match="unavailable"):
        agent.read()
    assert not agent.has_lease(record.launch)
    holder.renew(replace(record, exit_code=2))  # which has nothing left to remove


def test_one_listing_that_misses_the_lease_does_not_end_the_run(run_dir, monkeypatch):
    holder, record = start_run(run_dir)
    listings, listdir = [[failover.LOCK_FILE]], os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: listings.pop() if listings else listdir(path))
    assert holder.read().record == record


def test_a_supervisors_worker_kills_itself_after_a_takeover(run_dir, monkeypatch):
    raise_signal = Mock(side_effect=SystemExit)
    monkeypatch.setattr(signal, "raise_signal", raise_signal)
    assert failover.find_lease() == ""
    holder, record = start_run(run_dir)
    monkeypatch.setenv(LEASE_VARIABLE, str(holder.find_lease_path(record.launch)))
    failover.check_lease()
    acquire(connect(run_dir))
    with pytest.raises(SystemExit):
        failover.check_lease()
    raise_signal.assert_called_once_with(signal.SIGKILL)


def test_only_the_holder_publishes_to_a_bucket(bucket):
    with pytest.raises(LeaseLost):
        check_holder(bucket, "nobody")
    first, second = (acquire(BucketLease(bucket)) for _ in range(2))
    check_holder(bucket, second.launch)
    with pytest.raises(LeaseLost):
        check_holder(bucket, first.launch)


def test_a_renewal_whose_reply_was_lost_keeps_the_lease(bucket):
    holder = BucketLease(bucket)
    record = acquire(holder)
    BucketLease(bucket).acquire(replace(record, renewal=1), holder.read())
    holder.renew(replace(record, renewal=2))
    assert holder.read().record.renewal == 2


def test_a_lease_of_another_version_is_read(bucket):
    bucket.write("lease.json", b'{"launch": "a", "seconds": 5, "unknown": 1}')
    assert BucketLease(bucket).read().record == LeaseRecord(launch="a", seconds=5)


@pytest.mark.parametrize("content", [b"", b"[]", b'{"seconds": 5}'])
def test_a_foreign_object_is_not_taken_for_a_lease(bucket, content):
    bucket.write("lease.json", content)
    with pytest.raises(UsageError, match="not a shoal lease"):
        BucketLease(bucket).read()
