"""Run the script in the first argument unchanged, and kill worker w1 at its first optimizer step.

With ``--stop``, w1's replacement then stops the run, as Ctrl-C would.
"""

import os
import runpy
import signal
import sys
import time

import shoal
from shoal._support.worker_env import worker_env
from shoal.distributed.control.client import ControlClient

step = shoal.Fleet.step


def step_and_die(fleet):
    if step(fleet):
        os.kill(os.getpid(), signal.SIGKILL)


def step_and_stop(fleet):
    is_committed = step(fleet)
    os.kill(os.getppid(), signal.SIGTERM)
    supervisor = ControlClient(worker_env.control_address, worker_env.token)
    while not supervisor.call("status")["stopping"]:
        time.sleep(0.05)
    time.sleep(0.05)  # Keeps the remaining steps slow, until the workers have the request.
    return is_committed


if __name__ == "__main__":
    if os.environ["SHOAL_WORKER"] == "w1":
        shoal.Fleet.step = step_and_die
    if os.environ["SHOAL_WORKER"] == "w2" and "--stop" in sys.argv:
        shoal.Fleet.step = step_and_stop
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
