"""Find the script's line for a message. Nothing else depends on the result."""

from __future__ import annotations

import os
import sys
from types import FrameType

import torch

_LIBRARY_DIRECTORIES = (
    os.path.dirname(torch.__file__) + os.sep,
    os.path.dirname(os.path.dirname(os.path.dirname(__file__))) + os.sep,
)


def list_frames() -> list[FrameType]:
    """Return the frames from the caller's to the innermost one outside torch and shoal."""
    frames = [sys._getframe(1)]
    while (outer := frames[-1].f_back) and frames[-1].f_code.co_filename.startswith(
        _LIBRARY_DIRECTORIES
    ):
        frames.append(outer)
    return frames


def describe_frame(frame: FrameType) -> str:
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def find_caller() -> str:
    """Return the file and line of the innermost frame outside torch and shoal."""
    return describe_frame(list_frames()[-1])
