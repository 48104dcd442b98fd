"""Keep a worker whose GPU or driver has failed from training on the CPU unnoticed."""

from __future__ import annotations

import logging
import os
from pathlib import Path

import torch

from shoal.errors import UNUSABLE_DEVICE, UsageError

_log = logging.getLogger(__name__)
_DEVICE_FILES = Path("/dev")


def check_cpu_is_meant(*, is_automatic: bool) -> None:
    """Check a worker that is about to train on the CPU, and warn if a GPU seems to have failed.

    Raises:
        UsageError: In addition, the choice ``is_automatic`` and a launcher has started this worker.
    """
    sign = _find_sign_of_gpu()
    if not sign or torch.cuda.is_available():
        return
    problem = f"{sign}, but CUDA is unavailable"
    advice = "Check the driver with nvidia-smi, or set CUDA_VISIBLE_DEVICES= to use the CPU."
    if is_automatic and "LOCAL_RANK" in os.environ:
        raise UsageError(f"{UNUSABLE_DEVICE} {problem}. {advice}")
    # The script or its framework may have fallen back by itself.
    _log.warning("%s, so this worker trains on the CPU. %s", problem, advice)


def _find_sign_of_gpu() -> str:
    if torch.version.cuda is None or os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return ""
    if "SLURM_JOB_ID" in os.environ:  # The node's GPUs may belong to other jobs.
        count = os.environ.get("SLURM_GPUS_ON_NODE", "0")
        return "" if count == "0" else f"Slurm gave this job {count} GPU(s) here"
    files = sorted(_DEVICE_FILES.glob("nvidia[0-9]*"))
    return f"This machine has the GPU {files[0]}" if files else ""
