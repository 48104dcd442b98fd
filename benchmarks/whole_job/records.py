"""What rank 0 of a job writes into its working directory."""

from __future__ import annotations

import ctypes
import os
import time
from pathlib import Path

_MALLINFO = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"


class _MallocInfo(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_size_t) for name in _MALLINFO.split())


def record_step() -> None:
    _append("step_times", time.time())


def record_live_bytes(*_: object) -> None:
    """Call this before the model is built, and after each forward pass.

    It asks glibc, because Python sees neither DDP's buckets nor what autograd has saved.
    """
    read = ctypes.CDLL(None).mallinfo2
    read.restype = _MallocInfo
    info = read()
    _append("live_bytes", info.hblkhd + info.uordblks)


def _append(name: str, value: float) -> None:
    if os.environ["RANK"] == "0":
        with Path(name).open("a") as file:
            print(value, file=file)
