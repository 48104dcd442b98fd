"""Which workers a quorum waits for."""

import json
import os
import signal
import subprocess

import pytest

from shoal.distributed.control.client import ControlClient
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.membership.table import REMOTE_SILENCE_SECONDS
from shoal.launcher.membership.watchdog import is_running
from shoal.launcher.supervisor.server import ControlHandlers, ControlServer


def test_a_stopped_or_exited_child_is_not_running():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert is_running(child.pid)
        for signum, state in (
            (signal.SIGSTOP, os.WSTOPPED),
            (signal.SIGCONT, os.WCONTINUED),
            (signal.SIGKILL, os.WEXITED),
        ):
            os.kill(child.pid, signum)
            os.waitid(os.P_PID, child.pid, state | os.WNOWAIT)
            assert is_running(child.pid) == (signum == signal.SIGCONT)
    assert child.returncode == -signal.SIGKILL


def test_only_remote_workers_need_heartbeats():
    now = 100.0
    registry = WorkerRegistry(start=1, clock=lambda: now)
    registry.add()
    registry.admit(2, "other")
    now += 1.0
    assert registry.live_workers() == {"w0"}
    registry.routes.on_heartbeat({"x1": True, "x2": False})
    now += 0.2
    assert registry.live_workers() == {"w0", "x1"}
    registry.record_exit("w0", 1)
    now += 0.2
    assert registry.live_workers() == set()


@pytest.mark.parametrize("end", ["exit", "stop", "disconnect"])
def test_a_quorum_waits_for_a_silent_worker_until_it_is_known_to_be_gone(end):
    now = 100.0
    registry = WorkerRegistry(start=2, clock=lambda: now)
    server = ControlServer("127.0.0.1", 0, "token", ControlHandlers(registry, dict, dict))
    server.start()
    asking, busy = (ControlClient(f"127.0.0.1:{server.port}", "token") for _ in range(2))
    for client in (asking, busy):
        client.call("attend", {"quorum": "q", "name": registry.add().name})
    now += 1000.0
    body = {"quorum": "q", "name": "w0", "members": [], "entry": {"name": "w0"}}
    assert asking.call("quorum", body | {"seconds": 0.01}) == {}
    ends = {
        "exit": lambda: registry.record_exit("w1", 1),
        "stop": lambda: registry.routes.on_heartbeat({"w1": False}),
        "disconnect": busy.close,
    }
    reply = asking.call("quorum", body | {"seconds": 60}, on_sent=ends[end])
    assert reply == {"entries": [{"name": "w0"}]}
    asking.close()
    busy.close()
    server.close()


def test_a_new_worker_does_not_start_beside_one_whose_heartbeat_is_late():
    """x0 has a quorum and loads its checkpoint, so it has not reported a trained state yet."""
    now = 100.0
    registry = WorkerRegistry(start=0, clock=lambda: now)
    registry.admit(2, "other")

    def ask(name):
        return json.loads(registry.quorums.on_quorum("q", name, [], {"name": name}, seconds=0))

    registry.routes.on_heartbeat({"x0": True, "x1": True})
    assert ask("x0") == {"entries": [{"name": "x0"}]}
    now += 1.0
    registry.routes.on_heartbeat({"x1": True})
    assert ask("x1") == {}
    now += REMOTE_SILENCE_SECONDS
    registry.routes.on_heartbeat({"x1": True})
    assert ask("x1") == {"entries": [{"name": "x1"}]}
