"""Let a test hold a script at a step, through files in the folder ``control``."""

import atexit
import os
import time
from pathlib import Path


def begin(step, rank):
    """Call it before a step, with the number of steps so far."""
    # At the top of this file, the call would make the scripts' further imports late ones.
    atexit.unregister(wait_for_gloo)
    atexit.register(wait_for_gloo)
    Path(f"control/step-{step}-rank-{rank}").write_text(str(os.getpid()))
    while Path(f"control/hold-{step}").exists():
        time.sleep(0.02)
    # shoal needs further steps to act on a request, but all that remain would take milliseconds.
    deadline = time.monotonic() + max(step - 9, 0)
    while Path("control/slow").exists() and time.monotonic() < deadline:
        time.sleep(0.02)


def wait_for_gloo():
    """Gloo's thread needs the GIL to free the last collective's tensors, and cannot be waited for.

    If DDP is freed or the interpreter ends before that, torch deadlocks or aborts, also without shoal.
    """
    time.sleep(0.5)
