"""Background threads at interpreter exit."""

import subprocess
import sys
from pathlib import Path

import pytest

import shoal

SCRIPT = """
import runpy, sys, time
from pathlib import Path

start = runpy.run_path(sys.argv[1])["start"]
start(lambda: (time.sleep(0.3), Path(sys.argv[2]).touch()), "ends")
start(lambda: time.sleep(300), "stuck")
"""


@pytest.mark.slow
def test_exit_joins_threads_but_not_stuck_ones(tmp_path: Path) -> None:
    source = Path(shoal.__file__).parent / "distributed/elastic/threads.py"
    command = [sys.executable, "-c", SCRIPT, str(source), str(tmp_path / "done")]
    assert subprocess.run(command, timeout=60, check=False).returncode == 0
    assert (tmp_path / "done").exists()


ASKING = """
import builtins, sys, time
from datetime import timedelta
from torchft.coordination import LighthouseClient, LighthouseServer
from shoal.errors import ResumableStop
from shoal.testing.links import Board, BoardLink
from shoal.distributed.base import Position
from shoal.distributed.elastic.quorum import QuorumRequest, QuorumClient
from shoal.distributed.elastic.timeouts import WaitDeadline, ElasticTimeouts

class Lasting:
    def __del__(self):
        time.sleep(3.0)  # other threads run on while the interpreter ends

builtins.lasting = Lasting()
server = LighthouseServer(
    bind="127.0.0.1:0", min_replicas=2, join_timeout_ms=60000, quorum_tick_ms=20, heartbeat_timeout_ms=300
)
port = server.address().rpartition(":")[2]
Board.create(sys.argv[1], workers=1, coordinator=f"http://127.0.0.1:{port}")
link = BoardLink(sys.argv[1], slot=0)
timing = ElasticTimeouts(quorum_request_seconds=3.0, announce_seconds=0.1)
coordinator = QuorumClient(link, timing)
coordinator.start()
request = QuorumRequest(
    name="w0", position=Position(-1, ""), nonce="n", store="", state="", active="", last="",
    shrink_only=False, trained=False, versions={},
)

def asked_to_leave(waited):
    if waited:
        raise ResumableStop("asked to leave while waiting for other workers")

try:
    coordinator.request_quorum(request, WaitDeadline(60.0, lambda: False), asked_to_leave, announce=False)
except ResumableStop:
    coordinator.close()
    print("left", flush=True)
"""


@pytest.mark.slow
def test_leaving_during_a_quorum_exits_cleanly(tmp_path: Path) -> None:
    """A torchft reply during interpreter shutdown would abort the process."""
    pytest.importorskip("torchft")
    command = [sys.executable, "-c", ASKING, str(tmp_path / "board")]
    done = subprocess.run(command, timeout=200, check=False, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "left\n"), done.stderr
