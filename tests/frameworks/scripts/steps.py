"""Let a test hold a script at a step, through files in the folder ``control``."""

import os
import time
from pathlib import Path


def begin(step, rank):
    """Call it before a step, with the number of steps so far."""
    Path(f"control/step-{step}-rank-{rank}").write_text(str(os.getpid()))
    while Path(f"control/hold-{step}").exists():
        time.sleep(0.02)
    # shoal acts on a request in the background, and the remaining steps would take milliseconds.
    if Path("control/slow").exists():
        time.sleep(1)
