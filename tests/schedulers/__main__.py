"""Run the recipes under real schedulers: ``python -m tests.schedulers SCHEDULER [SCENARIO...]``.

It needs root. The programs are unpacked into a cache, and nothing is installed. Each scenario has its own
cluster, in namespaces that have no route out and end with it. pytest collects nothing here.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.schedulers import kubernetes, slurm
from tests.schedulers.training import MODES

SCHEDULERS = {"slurm": slurm, "kubernetes": kubernetes}
# The shell is the namespace's init, and reaps the orphans.
ISOLATE = ["unshare", "--net", "--uts", "--pid", "--kill-child", "--mount-proc"]
ISOLATE += ["bash", "-c", '"$@" & wait $!', "bash"]


def run_isolated(scheduler, scenario, mode):
    directory = tempfile.mkdtemp(prefix=f"shoal-{scheduler}-")
    program = (
        f"from tests.schedulers.{scheduler} import *; {scenario}(Cluster({directory!r}, {mode!r}))"
    )
    started = time.monotonic()
    has_passed = subprocess.run([*ISOLATE, sys.executable, "-c", program]).returncode == 0
    if has_passed:
        shutil.rmtree(directory)
    for log in sorted(Path(directory).glob("*.out")):
        print(f"The end of {log}:\n{log.read_text()[-4000:]}")
    verdict = "passed" if has_passed else f"FAILED, see {directory}"
    print(
        f"{scheduler} {scenario}, {mode} ({time.monotonic() - started:.0f} s): {verdict}",
        flush=True,
    )
    return has_passed


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scheduler", choices=SCHEDULERS)
    parser.add_argument("scenarios", nargs="*", help="by default all")
    parser.add_argument("--mode", choices=MODES, help="by default both")
    arguments = parser.parse_args()
    scheduler = SCHEDULERS[arguments.scheduler]
    known = [scenario.__name__ for scenario in scheduler.SCENARIOS]
    if not set(arguments.scenarios) <= set(known):
        parser.error(f"The scenarios are: {', '.join(known)}.")
    if os.geteuid() or not all(map(shutil.which, ("ip", "unshare", "nsenter"))):
        parser.error(
            "These tests create namespaces. Run them as root, with iproute2 and util-linux."
        )
    scheduler.download()
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    modes = [arguments.mode] if arguments.mode else MODES
    names = arguments.scenarios or known
    results = [run_isolated(arguments.scheduler, name, mode) for mode in modes for name in names]
    return not all(results)


if __name__ == "__main__":
    sys.exit(main())
