"""Expiry, takeover and fencing of a run's lease."""

import os
import signal

import pytest
import torch

from shoal.control.failover import LEASE_VARIABLE, LOCK_FILE, is_revoked
from shoal.fleet.checkpoint import Checkpointer
from shoal.fleet.weights import write_weights
from shoal.launcher.lease import FileHeartbeat, LeaseLost, LeaseObserver, RunLease
from shoal.testing.processes import WorkerProcesses

SECONDS = 10_000.0  # long enough that only the tests renew


@pytest.fixture
def lease(tmp_path):
    (tmp_path / LOCK_FILE).touch()
    lease = RunLease(tmp_path, SECONDS, None)
    yield lease
    lease.release()


def test_only_one_launcher_takes_over(tmp_path, lease):
    winner = RunLease(tmp_path, SECONDS, lease.path)
    with pytest.raises(LeaseLost):
        RunLease(tmp_path, SECONDS, lease.path)
    lease.release()
    assert (lease.is_held, winner.is_held) == (False, True)
    winner.release()
    assert not lease.is_held


def test_lease_expires_after_the_supervisor_and_all_agents(tmp_path, lease):
    clock = [0.0]
    observer = LeaseObserver(tmp_path, SECONDS, lambda: clock[0])
    agent = FileHeartbeat.for_agent(lease.path, SECONDS)

    def poll(seconds, renewed="none"):
        clock[0] += seconds
        for path in lease.path.glob(renewed):
            os.utime(path, (clock[0], clock[0]))  # the file system's clock is decades behind
        observer.poll()
        return observer.is_renewed, observer.is_supervisor_lost, observer.is_expired

    assert poll(0) == (False, False, False)
    assert poll(2 * SECONDS, "supervisor") == (True, False, False)
    assert poll(SECONDS - 1) == (False, False, False)
    assert poll(1, "agent-*") == (False, True, False)
    agent.close()
    assert poll(0) == (False, True, True)


def test_a_killed_agent_is_no_successor(lease):
    assert lease.has_agents() is False
    agent = FileHeartbeat.for_agent(lease.path, SECONDS)
    assert lease.has_agents()
    (path,) = lease.path.glob("agent-*")
    os.utime(path, (path.stat().st_mtime - SECONDS - 1,) * 2)
    assert lease.has_agents() is False
    agent.close()


def test_unavailable_directory_revokes_nothing(tmp_path):
    assert not is_revoked(tmp_path / ".lease-0")
    assert not is_revoked(tmp_path / "missing" / ".lease-0")


def write_checkpoint(directory):
    Checkpointer(directory, every_seconds=1).write(lambda: {"x": torch.ones(1)}, 1, wait=True)


def write_model(directory):
    write_weights(torch.nn.Linear(1, 1), directory / "model.safetensors")


@pytest.mark.processes
@pytest.mark.parametrize("write", [write_checkpoint, write_model])
def test_worker_publishes_nothing_after_a_takeover(tmp_path, lease, write):
    with WorkerProcesses(tmp_path, {LEASE_VARIABLE: str(lease.path)}) as herd:
        assert herd.start(write, tmp_path / "before").wait() == 0
        RunLease(tmp_path, SECONDS, lease.path).abandon()
        assert herd.start(write, tmp_path / "after").wait() == -signal.SIGKILL
    assert [len(list(tmp_path.glob(f"{when}/[!.]*"))) for when in ("before", "after")] == [1, 0]
