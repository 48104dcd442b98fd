"""Lets a script disturb its own run.

Each line of the file ``.plan`` is an event, a rank, a hook and a step, and happens once.
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path


def reach(hook, step):
    plan = Path(".plan")
    for line in plan.read_text().splitlines() if plan.exists() else []:
        event, *place = line.split()
        if place != [os.environ["RANK"], hook, str(step)] or Path(f".done {line}").exists():
            continue
        Path(f".done {line}").touch()
        if event == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if event == "sleep":
            time.sleep(3)
            continue
        if event == "raise":
            raise ValueError("The script has a bug.")
        handler = signal.getsignal(signal.SIGTERM)
        if event == "stop":
            Path("ready for SIGTERM").touch()
        else:
            size = event.removeprefix("resize=")
            subprocess.run([sys.executable, "-m", "shoal", "resize", "run", size], check=True)
        while not handler.__self__.wants_leave:
            time.sleep(0.01)
