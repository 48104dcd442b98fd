"""Which device trains a study: noted when it begins, since its curves have that device's rounding."""

from __future__ import annotations

import os
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, Literal, get_args

import torch

from shoal._support.cpu import available_cpus
from shoal.errors import UsageError
from shoal.study.directory import StudyDirectory

DeviceName = Literal["auto", "cpu", "cuda"]


def settled(asked: str | None, directory: StudyDirectory) -> Literal["cpu", "cuda"]:
    """``"cpu"`` or ``"cuda"``: what a study goes on with, or begins with.

    Args:
        asked: by the user; ``"auto"`` is a GPU where there is one, None the processor. A study that was begun
            keeps what it has with either.
        directory: of the study; it need not exist.

    Raises:
        UsageError: another device than the study began with, or one that this machine does not have.
    """
    if asked is not None and asked not in get_args(DeviceName):
        raise UsageError(
            f"device = {asked!r}; known are {', '.join(get_args(DeviceName))}; choose one"
        )
    began = noted(directory) if (directory.path / "study.json").exists() else None
    if began is None:
        has_gpu = asked == "auto" and torch.cuda.is_available()
        chosen = "cuda" if has_gpu or asked == "cuda" else "cpu"
    elif asked in (None, "auto", began):
        chosen = "cuda" if began == "cuda" else "cpu"
    else:
        raise UsageError(
            f"device = {asked}; the study in {directory.path} was begun on {began}, whose rounding its curves "
            "have; leave the device out, or take another directory"
        )
    if chosen == "cuda" and not torch.cuda.is_available():
        raise UsageError(
            "device = cuda, and torch finds no GPU here; use cpu for a new study, or go on where there is one"
        )
    return chosen


def noted(directory: StudyDirectory) -> str:
    """What a study was begun on."""
    content: Any = directory.spec()
    return str(content.get("device", "cpu"))


def places(device: str) -> int:
    """How many runner processes this machine has room for: one for each core it may use, or each GPU."""
    if device == "cuda":
        return torch.cuda.device_count()
    return available_cpus()


@contextmanager
def computing_on(device: torch.device) -> Generator[None, None, None]:
    """Within it a GPU computes as a processor does: in whole single precision, each time the same.

    By default torch lets convolutions round to 10 bits there, and matrix products where the environment says
    so (``TORCH_ALLOW_TF32_CUBLAS_OVERRIDE``); no stack would be equal to the plain loop. And some kernels add
    in any order; where there is no other one, torch warns.
    """
    if device.type != "cuda":
        yield
        return
    # torch looks for it once, at the process's first matrix product there.
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    exact = torch.backends.cudnn.flags(enabled=True, deterministic=True, allow_tf32=False)
    before = torch.get_float32_matmul_precision(), torch.get_deterministic_debug_mode()
    torch.set_float32_matmul_precision("highest")
    torch.set_deterministic_debug_mode("warn")
    try:
        with torch.cuda.device(device), exact:
            yield
    finally:
        torch.set_float32_matmul_precision(before[0])
        torch.set_deterministic_debug_mode(before[1])
