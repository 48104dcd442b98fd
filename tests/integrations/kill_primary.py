"""``kill_primary.py STEP SCRIPT ARGUMENTS...`` runs a script whose primary dies once, inside STEP."""

import os
import runpy
import signal
import sys
from pathlib import Path

from shoal import Fleet

if __name__ == "__main__":
    _, at_step, *sys.argv = sys.argv
    marker, begin_step = Path(os.environ["SHOAL_RUN_DIR"]) / "killed", Fleet.begin_step

    def begin_step_or_die(fleet, source):
        step = begin_step(fleet, source)
        if step and fleet.is_primary and fleet.step_count == int(at_step) and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if step:
            marker.with_name(f"trained-{os.getpid()}").touch()
        return step

    Fleet.begin_step = begin_step_or_die
    runpy.run_path(sys.argv[0], run_name="__main__")
