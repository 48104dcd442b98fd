"""Run a command on the stand-in. It fails if any of its processes has had a race or misused NCCL."""

import argparse
import signal
import subprocess
import sys

from tests.cuda.stand_in import collect_faults, create_environment, take_faults

parser = argparse.ArgumentParser(prog="python -m tests.cuda.stand_in", description=__doc__)
parser.add_argument("--gpus", type=int, default=2, help="the number of GPUs")
parser.add_argument("--cwd", default=".", help="the command's working directory")
parser.add_argument("command", nargs=argparse.REMAINDER)
arguments = parser.parse_args()
if not arguments.command:
    parser.error("expected a command")
with collect_faults():
    environment = create_environment(arguments.gpus)
    process = subprocess.Popen(arguments.command, cwd=arguments.cwd, env=environment)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # A terminal sends it to the command too.
    signal.signal(signal.SIGTERM, lambda number, _: process.send_signal(number))
    exit_code = process.wait()
    faults = take_faults()
if faults:
    sys.exit("\n".join(["The CUDA stand-in has reported:", *faults]))
sys.exit(exit_code if exit_code >= 0 else 128 - exit_code)
