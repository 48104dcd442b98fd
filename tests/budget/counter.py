"""Count the CPU time of a process and of all that it starts.

``python -m tests.budget.counter TARGET COMMAND...`` runs the command and notes its time for that target.
It needs only the standard library, because one of the targets creates the environment.

The tests kill launchers, whose workers are then reaped by init and missing from ``getrusage``. Linux's
task clock is inherited by every thread and child, so it counts them too.
"""

import ctypes
import os
import platform
import struct
import subprocess
import sys
from pathlib import Path

# The times of the last runs in this checkout, in one file per suite and one for the targets.
MEASURED = Path("build/cpu-seconds")
TARGETS = "target"

PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
PERF_TYPE_SOFTWARE = 1
PERF_COUNT_SW_TASK_CLOCK = 1
PERF_FLAG_FD_CLOEXEC = 8
INHERIT = 1 << 1
# Any user may open a counter with this flag. The task clock counts the kernel's time regardless.
EXCLUDE_KERNEL = 1 << 5


class CpuCounter:
    """Counts this thread, and the threads and processes that it starts from now on.

    Raises:
        OSError: This system has no such counter, or does not allow it.
    """

    def __init__(self):
        if sys.platform != "linux" or platform.machine() not in PERF_EVENT_OPEN:
            raise OSError(f"perf_event_open is unknown on {sys.platform} {platform.machine()}")
        flags = INHERIT | EXCLUDE_KERNEL
        attributes = struct.pack(
            "IIQ24xQ16x", PERF_TYPE_SOFTWARE, 64, PERF_COUNT_SW_TASK_CLOCK, flags
        )
        this_thread, any_cpu, no_group = 0, -1, -1
        self._descriptor = ctypes.CDLL(None, use_errno=True).syscall(
            PERF_EVENT_OPEN[platform.machine()],
            ctypes.create_string_buffer(attributes),
            *map(ctypes.c_long, (this_thread, any_cpu, no_group, PERF_FLAG_FD_CLOEXEC)),
        )
        if self._descriptor < 0:
            raise OSError(f"perf_event_open failed: {os.strerror(ctypes.get_errno())}")

    def read_seconds(self):
        (nanoseconds,) = struct.unpack("Q", os.read(self._descriptor, 8))
        return nanoseconds / 1e9


def note_seconds(path, seconds):
    """Append times by name. A later line replaces an earlier one of the same name."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.writelines(f"{time:.3f} {name}\n" for name, time in seconds.items())


def read_seconds(path):
    rows = (line.split(" ", 1) for line in path.read_text().splitlines())
    return {name: float(time) for time, name in rows}


def main(target, *command):
    try:
        counter = CpuCounter()
    except OSError as error:
        print(f"The CPU time of {target} is not measured: {error}.", flush=True)
        return subprocess.call(command, close_fds=False)
    # make passes its job server in open files.
    code = subprocess.call(command, close_fds=False)
    note_seconds(MEASURED / TARGETS, {target: counter.read_seconds()})
    return code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
