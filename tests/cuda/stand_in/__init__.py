"""A stand-in for CUDA's runtime and driver, NVML and NCCL, on which torch's CUDA build runs without a GPU.

The C++ files form one library, which ``LD_PRELOAD`` puts in front of the real ones. Each names the part of
NVIDIA's documentation that it follows. ``tests/startup/sitecustomize.py`` loads ``kernels.py`` when a process
starts CUDA. ``docs/gpu.md`` says what the stand-in shows, and what it does not.

These variables describe the machine:

- ``CUDA_STAND_IN_GPUS``: the number of GPUs.
- ``CUDA_STAND_IN_MEMORY_BYTES``: what one process can allocate on each. The default is 16 GiB.
- ``CUDA_STAND_IN_MACHINE``: a number from 0 to 7. Machines with different ones have different GPUs.
- ``CUDA_STAND_IN_REMOTE_ERRORS``: with 1, NCCL reports a dead peer, as it may over a network.

A *fault* is a race between streams, or a call that ends its process, such as a second abort of a communicator.
Each is printed, and appended to the file that ``CUDA_STAND_IN_FAULTS`` names. ``plugin.py`` fails the test.
"""

import contextlib
import ctypes
import functools
import hashlib
import os
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import NamedTuple
from unittest import mock

SOURCE = Path(__file__).parent
STARTUP = SOURCE.parents[1] / "startup"
PACKAGES = Path(sysconfig.get_path("platlib"))
# These come with torch. CUDA's own headers include some that only Triton's package has.
HEADERS = [
    PACKAGES / "nvidia" / "cu13" / "include",
    PACKAGES / "nvidia" / "nccl" / "include",
    PACKAGES / "triton" / "backends" / "nvidia" / "include",
]


@functools.cache
def build():
    """Compile the library once for each version of its source, inside this Python environment."""
    if not all(directory.is_dir() for directory in HEADERS):
        raise RuntimeError(f"{sys.prefix} has no CUDA 13 build of torch. Use `make test-cuda`.")
    files = sorted([*SOURCE.glob("*.cpp"), *SOURCE.glob("*.h"), SOURCE / "exports.map"])
    digest = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()
    directory = Path(sys.prefix, "cuda-stand-in", digest[:16])
    library = directory / "libcuda.so.1"
    if library.exists():
        return library
    directory.mkdir(parents=True, exist_ok=True)
    # Another process may build it at the same time.
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        built, link = Path(scratch, library.name), Path(scratch, "libnvidia-ml.so.1")
        command = ["g++", "-std=c++20", "-O1", "-Wall", "-shared", "-fPIC", "-pthread"]
        command += [f"-Wl,--version-script={SOURCE / 'exports.map'}"]
        command += [f"-isystem{headers}" for headers in HEADERS]
        command += [file for file in files if file.suffix == ".cpp"]
        subprocess.run([*command, "-o", built], check=True)
        link.symlink_to(library.name)
        link.replace(directory / link.name)
        built.replace(library)
    return library


def create_environment(gpus, **variables):
    """Return the variables of a process that has ``gpus`` GPUs, and finds this environment's commands."""
    library = build()
    environment = {**os.environ, "LD_PRELOAD": str(library), "CUDA_STAND_IN_GPUS": str(gpus)}
    first_entries = {
        "LD_LIBRARY_PATH": library.parent,
        "PYTHONPATH": STARTUP,
        "PATH": Path(sys.executable).parent,
    }
    for name, first in first_entries.items():
        environment[name] = os.pathsep.join(filter(None, [str(first), os.environ.get(name)]))
    environment.pop("CUDA_VISIBLE_DEVICES", None)
    return environment | {name: str(value) for name, value in variables.items()}


@contextlib.contextmanager
def collect_faults():
    """Keep the faults of this process, and of those that it starts in the block, for :func:`take_faults`."""
    with (
        tempfile.NamedTemporaryFile(prefix="cuda-stand-in-faults-") as file,
        mock.patch.dict(os.environ, CUDA_STAND_IN_FAULTS=file.name),
    ):
        yield


def take_faults():
    """Return the faults since the last call. A process reports a race between the same two lines once."""
    with open(os.environ["CUDA_STAND_IN_FAULTS"], "r+") as file:
        faults = file.read().splitlines()
        if faults:
            file.truncate(0)
    return faults


class Counts(NamedTuple):
    """What all threads of this process have asked of its GPUs.

    Attributes:
        waits: Synchronizations of a stream, an event or a device, whether or not they had to block.
            A blocking copy and an operator whose result has a size that depends on the data are one each.
        polls: Queries of a stream or an event. Their number depends on timing.
    """

    waits: int
    polls: int
    copies_to_device: int
    bytes_to_device: int
    copies_to_host: int
    bytes_to_host: int


def read_counts():
    values = (ctypes.c_long * len(Counts._fields))()
    ctypes.CDLL(None).stand_in_read_counts(values)
    return Counts(*values)


def is_waiting_for_device(index):
    """Return whether a thread of this process waits for the whole device, so that polls block."""
    return ctypes.CDLL(None).stand_in_count_device_waits(index) > 0


def count_communicators():
    """Return how many NCCL communicators this process has neither aborted nor destroyed."""
    return ctypes.CDLL(None).stand_in_count_communicators()
