"""Disturb a run once, in a hook of its script. The file ``plan`` has the event, the hook and the step."""

import os
import signal
import time
from pathlib import Path


def reach(hook, step):
    plan = Path("plan")
    if os.environ["RANK"] != "0" or not plan.exists():
        return
    event, planned_hook, planned_step = plan.read_text().split()
    if hook != planned_hook or step < int(planned_step):
        return
    plan.unlink()
    if event == "kill_primary":
        os.kill(os.getpid(), signal.SIGKILL)
    Path("ready for SIGTERM").touch()
    while not signal.getsignal(signal.SIGTERM).__self__.wants_leave:
        time.sleep(0.01)
