"""The timer that ends a process without the GIL."""

import signal
import subprocess
import sys

import pytest

# A function of a PyDLL keeps the GIL.
SCRIPT = """
import ctypes
from pathlib import Path
from shoal._support.processes import kill_after

with kill_after(600):
    pass
print(repr(Path("/proc/self/timers").read_text()), flush=True)
with kill_after(0.01):
    with kill_after(600):
        pass
    ctypes.PyDLL(None).pause()
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs POSIX timers")
def test_a_block_that_holds_the_gil_is_killed_and_one_that_ends_leaves_no_timer():
    result = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, timeout=60)
    assert (result.returncode, result.stdout) == (-signal.SIGKILL, b"''\n"), result.stderr
