"""Run the script in the first argument unchanged, and kill worker w1 at its first optimizer step."""

import os
import runpy
import signal
import sys

import shoal

step = shoal.Fleet.step


def step_and_die(fleet):
    if step(fleet):
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    if os.environ["SHOAL_WORKER"] == "w1":
        shoal.Fleet.step = step_and_die
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
