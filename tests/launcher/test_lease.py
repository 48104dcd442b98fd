"""The conformance suite of the lease's stores, and the fencing of workers."""

import json
import os
import signal
import sys
import time

import pytest
import torch

from shoal._support.bucket import Bucket
from shoal._support.worker_env import LEASE_VARIABLE, SUPERVISOR_FILE_VARIABLE
from shoal.distributed.control import failover
from shoal.distributed.control.failover import is_revoked
from shoal.fleet.checkpoint.checkpointer import Checkpointer
from shoal.fleet.checkpoint.model_file import write_weights
from shoal.launcher.membership.watchdog import is_running
from shoal.launcher.storage.bucket.lease import BucketLease
from shoal.launcher.storage.directory import DirectoryStorage
from shoal.launcher.storage.lease import HeldLease, LeaseLost, LeaseObserver, LeaseRecord
from shoal.launcher.worker.processes import ProcessManager
from tests.launcher.bucket.conftest import memory_url, s3, url  # noqa: F401
from tests.launcher.supervised import until
from tests.support.processes import WorkerProcesses

SECONDS = 10_000.0  # long enough that only the tests renew
AGENT = "0123456789abcdef"


@pytest.fixture(params=["directory", "memory_url", pytest.param("url", marks=pytest.mark.slow)])
def connect(request, tmp_path):
    """Return a function that gives one more launcher's view of the same store."""
    if request.param == "directory":
        return lambda: DirectoryStorage(tmp_path / "run", SECONDS)
    address = request.getfixturevalue(request.param)
    return lambda: BucketLease(Bucket(address))


def acquire(store, previous=None):
    record = LeaseRecord(seconds=SECONDS, address="10.0.0.1:7000")
    store.acquire(record, previous or store.read())
    return record


def renew_visibly(store, renew):
    """Renew until the store shows it. A file system's clock ticks only every few milliseconds."""
    before = store.read()
    until(lambda: renew() or store.read() != before, "a new version")


def test_others_read_what_the_holder_publishes(connect):
    assert connect().read().record.has_ended
    record = acquire(connect())
    assert connect().read().record == record


@pytest.mark.parametrize("is_first", [True, False], ids=["first", "takeover"])
def test_one_of_two_launchers_gets_the_lease(connect, is_first):
    if not is_first:
        acquire(connect())
    seen = connect().read()
    winner = acquire(connect(), seen)
    with pytest.raises(LeaseLost):
        acquire(connect(), seen)
    assert connect().read().record.launch == winner.launch


def test_a_replaced_holder_can_neither_renew_nor_release(connect):
    store = connect()
    lease = HeldLease(store, LeaseRecord(seconds=SECONDS, address="a:1"), store.read())
    lease.check()
    successor = acquire(connect())
    with pytest.raises(LeaseLost):
        store.renew(lease.record)
    lease.release(0, hands_over=False)
    with pytest.raises(LeaseLost):
        lease.check()
    assert connect().read().record == successor


@pytest.mark.parametrize("hands_over", [True, False], ids=["hand-over", "end"])
def test_a_released_lease_is_free_at_once(connect, hands_over):
    store, observer = connect(), LeaseObserver(connect())
    lease = HeldLease(store, LeaseRecord(seconds=SECONDS, address="a:1"), store.read())
    assert observer.poll().free_since is None
    lease.release(75, hands_over=hands_over)
    view = observer.poll()
    assert view.free_since is not None and view.stored.record.has_ended != hands_over
    acquire(connect(), view.stored)
    assert observer.poll().free_since is None


def test_the_holder_and_each_agent_expire_on_the_observers_clock(connect):
    now = 0.0
    store = connect()
    record = acquire(store)
    observer = LeaseObserver(connect(), lambda: now)

    def poll(seconds):
        nonlocal now
        now += seconds
        view = observer.poll()
        return view.is_renewed, view.free_since is not None, view.agents

    store.renew_agent(record.launch, AGENT)
    assert poll(0) == (False, False, {AGENT})
    renewed = LeaseRecord(**vars(record) | {"renewal": 1})
    renew_visibly(store, lambda: store.renew(renewed))
    assert poll(2 * SECONDS) == (True, False, set())
    renew_visibly(store, lambda: store.renew_agent(record.launch, AGENT))
    assert poll(SECONDS - 1) == (True, False, {AGENT})
    assert poll(1) == (True, True, {AGENT})
    store.remove_agent(record.launch, AGENT)
    assert poll(0) == (True, True, set())


def test_a_reset_frees_the_lease_early_only_if_its_renewals_stop(connect):
    now = 0.0
    store = connect()
    record = acquire(store)
    observer = LeaseObserver(connect(), lambda: now)
    observer.poll()
    now = 5.0
    assert observer.poll().free_since is None, "a frozen holder"
    assert observer.poll(0.0, "an earlier launch").free_since is None
    assert observer.poll(now, record.launch).free_since is None, "it may still renew"
    renew_visibly(store, lambda: store.renew(LeaseRecord(**vars(record) | {"renewal": 1})))
    assert observer.poll(0.0, record.launch).free_since is None, "a holder behind a firewall"
    now = 7.0
    view = observer.poll(0.0, record.launch)
    assert (view.free_since, view.is_early) == (7.0, True)
    now += SECONDS
    assert not observer.poll(0.0, record.launch).is_early


def test_an_early_lease_is_valid_only_after_the_one_that_it_replaced(connect):
    first = HeldLease(connect(), LeaseRecord(seconds=SECONDS, address="a:1"), connect().read())
    assert first.count_valid_seconds() > 0
    record = LeaseRecord(seconds=SECONDS, address="b:1")
    second = HeldLease(connect(), record, connect().read(), is_early=True)
    assert second.count_valid_seconds() == 0 and second.valid_from > first.valid_until
    first.release(0, hands_over=False)
    second.release(75, hands_over=True)
    assert LeaseObserver(connect()).poll().free_since is None, "nor does it pass validity on"


def test_a_new_launch_starts_without_agents(connect):
    store = connect()
    store.renew_agent(acquire(store).launch, AGENT)
    acquire(connect())
    assert not store.read().agents


def test_an_outage_expires_nothing(connect, monkeypatch):
    now = 0.0
    store = connect()
    acquire(connect())
    observer = LeaseObserver(store, lambda: now)
    observer.poll()
    with monkeypatch.context() as outage:
        outage.setattr(store, "read", lambda: open("/"))  # noqa: SIM115
        now += 2 * SECONDS
        assert observer.poll().error and observer.view.free_since is None
    assert observer.poll().free_since is None


def test_the_holder_knows_why_it_cannot_renew(connect, monkeypatch):
    store = connect()
    lease = HeldLease(store, LeaseRecord(seconds=0.05, address="10.0.0.1:7000"), store.read())
    with monkeypatch.context() as outage:
        outage.setattr(store, "renew", lambda _: open("/"))  # noqa: SIM115
        until(lambda: "Is a directory" in lease.renewal_error, "the failed renewal")
    until(lambda: not lease.renewal_error, "the next renewal")
    lease.release(0, hands_over=False)


def test_unavailable_directory_revokes_nothing(tmp_path):
    assert not is_revoked(tmp_path / ".lease-0")
    assert not is_revoked(tmp_path / "missing" / ".lease-0")


def write_checkpoint(directory):
    Checkpointer(directory, every_seconds=1).write(lambda: {"x": torch.ones(1)}, 1, wait=True)


def write_model(directory):
    write_weights(torch.nn.Linear(1, 1), directory / "model.safetensors")


def take_lease(run_dir):
    store = DirectoryStorage(run_dir, SECONDS)
    return str(store.find_lease_path(acquire(store).launch))


@pytest.mark.processes
@pytest.mark.parametrize("write", [write_checkpoint, write_model])
def test_a_supervisors_worker_publishes_nothing_after_a_takeover(tmp_path, write):
    with WorkerProcesses(tmp_path, {LEASE_VARIABLE: take_lease(tmp_path)}) as herd:
        assert herd.start(write, tmp_path / "before").wait() == 0
        take_lease(tmp_path)
        assert herd.start(write, tmp_path / "after").wait() == -signal.SIGKILL
    assert [len(list(tmp_path.glob(f"{when}/[!.]*"))) for when in ("before", "after")] == [1, 0]


def test_an_agents_worker_publishes_only_once_it_is_adopted(tmp_path, monkeypatch):
    file, model = tmp_path / "supervisor.json", tmp_path / "model.safetensors"
    file.write_text(json.dumps({"lease": take_lease(tmp_path)}))
    monkeypatch.setenv(SUPERVISOR_FILE_VARIABLE, str(file))
    successor, waits = take_lease(tmp_path), []

    def adopt_later(_seconds):
        waits.append(model.exists())
        if len(waits) == 3:
            file.write_text(json.dumps({"lease": successor}))

    monkeypatch.setattr(failover.time, "sleep", adopt_later)
    write_model(tmp_path)
    assert waits == [False] * 3 and model.exists()


def test_the_guard_suspends_workers_until_the_launcher_extends_their_time(tmp_path):
    (tmp_path / "idle.py").write_text("import signal; signal.pause()")
    manager = ProcessManager(sys.executable)
    try:
        directory = manager.directory
        environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
        child = manager.start("-m", ["idle"], environment, tmp_path / "log")
        manager.allow_until(time.monotonic())
        until(lambda: not is_running(child.pid), "the suspension")
        manager.allow_until(time.monotonic() + SECONDS)
        until(lambda: is_running(child.pid), "the continuation")
    finally:
        manager.close()
    assert not directory.exists()
