"""The stack of a hung worker."""

import os
import subprocess
import sys

import pytest

from shoal._support.processes import STACK_SIGNAL
from shoal.launcher.forking.client import ChildProcess
from tests.launcher.supervised import until

pytestmark = pytest.mark.processes

# Like a main thread that waits for a busy CPU, this one takes the signal later than another thread could.
LATE_MAIN_THREAD = """
import signal, threading, time
from shoal._support.processes import STACK_SIGNAL
from shoal.launcher.worker.stacks import print_stack_on_signal

def wait_for_stuck_device():
    signal.pthread_sigmask(signal.SIG_BLOCK, [STACK_SIGNAL])
    print("ready", flush=True)
    while STACK_SIGNAL not in signal.sigpending():
        time.sleep(0.01)
    time.sleep(0.2)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [STACK_SIGNAL])
    time.sleep(60)

print_stack_on_signal()
threading.Thread(target=time.sleep, args=(60,), daemon=True).start()
signal.alarm(60)
wait_for_stuck_device()
"""


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has tgkill.")
def test_the_stack_is_that_of_the_main_thread(tmp_path):
    log = tmp_path / "worker.log"
    with log.open("ab") as output:
        command = [sys.executable, "-c", LATE_MAIN_THREAD]
        worker = ChildProcess(command, dict(os.environ), subprocess.DEVNULL, output.fileno())
        worker.spawn()
    try:
        until(lambda: "ready" in log.read_text(), "the worker's start")
        worker.send(STACK_SIGNAL)
        until(lambda: log.read_text().endswith((" <module>\n", " _bootstrap\n")), "a whole stack")
    finally:
        worker.kill()
        worker.wait()
    assert "in wait_for_stuck_device" in log.read_text()
