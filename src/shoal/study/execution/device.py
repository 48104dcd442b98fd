"""Choose a study's device and its arithmetic. The choice is recorded, because devices round differently."""

from __future__ import annotations

import os
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Literal, get_args

import torch

from shoal._support.config import check_choice
from shoal._support.limits import available_cpus
from shoal.errors import UsageError
from shoal.study.directory import StudyDirectory

DeviceName = Literal["auto", "cpu", "cuda"]
CPU = torch.device("cpu")


def resolve_device(
    asked: str | None, directory: StudyDirectory, *, has_gpu: Callable[[], bool] | None = None
) -> Literal["cpu", "cuda"]:
    """Choose the device for a new or resumed study.

    For a new study, "auto" prefers a GPU and None means the CPU. With either, a resumed study keeps
    its device. ``has_gpu`` answers for runners on other machines.

    Raises:
        UsageError: The device is unknown, unavailable, or differs from the recorded one.
    """
    check_choice("auto" if asked is None else asked, get_args(DeviceName), "device")
    has_gpu = has_gpu or torch.cuda.is_available
    began = read_device(directory) if (directory.path / "study.json").exists() else None
    if began is None:
        chosen = "cuda" if asked == "cuda" or (asked == "auto" and has_gpu()) else "cpu"
    elif asked in (None, "auto", began):
        chosen = "cuda" if began == "cuda" else "cpu"
    else:
        raise UsageError(
            f"Cannot use {asked}: the study in {directory.path} was started on {began}, which "
            "rounds differently. Omit the device or choose another directory."
        )
    if chosen == "cuda" and not has_gpu():
        raise UsageError(
            "CUDA is not available. Use a machine with a GPU, or start a new study on the CPU."
        )
    return chosen


def read_device(directory: StudyDirectory) -> str:
    """Return the device on which a study began."""
    content: Any = directory.spec()
    return str(content.get("device", "cpu"))


def count_runner_slots(device: str) -> int:
    """Return the number of usable cores or GPUs."""
    if device == "cuda":
        return torch.cuda.device_count()
    return available_cpus()


@contextmanager
def exact_arithmetic(
    device: torch.device, setup: Callable[[], object] = lambda: None
) -> Generator[None]:
    """Use full float32 precision and deterministic kernels on CUDA.

    With TF32, stacked trials would not match the plain training loop. torch enables it for
    convolutions by default, and for matrix products under ``TORCH_ALLOW_TF32_CUBLAS_OVERRIDE``. An
    operation without a deterministic kernel only warns.
    """
    if device.type != "cuda":
        yield
        return
    # torch reads this once, at the first CUDA matrix product.
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    # Loading a workload runs user code, which may enable TF32, so it comes first.
    with torch.cuda.device(device):
        setup()
    cudnn: Any = torch.backends.cudnn
    backends: Any = torch.backends
    with ExitStack() as restore:
        operations = (backends.cuda.matmul, backends.mkldnn.matmul, cudnn.conv, cudnn.rnn)
        for operation in operations:
            restore.callback(setattr, operation, "fp32_precision", operation.fp32_precision)
        # torch's older getters raise if user code has set fp32_precision to something else.
        precision, allow_tf32 = "highest", True
        with suppress(RuntimeError):
            precision = torch.get_float32_matmul_precision()
        with suppress(RuntimeError):
            allow_tf32 = cudnn.allow_tf32
        restore.callback(torch.set_float32_matmul_precision, precision)
        restore.callback(setattr, cudnn, "allow_tf32", allow_tf32)
        restore.callback(torch.set_deterministic_debug_mode, torch.get_deterministic_debug_mode())
        for name, value in {"enabled": True, "benchmark": False, "deterministic": True}.items():
            restore.callback(setattr, cudnn, name, getattr(cudnn, name))
            setattr(cudnn, name, value)
        torch.set_float32_matmul_precision("highest")
        cudnn.allow_tf32 = False
        for operation in operations:
            operation.fp32_precision = "ieee"
        torch.set_deterministic_debug_mode("warn")
        with torch.cuda.device(device):
            yield


@contextmanager
def flushed_denormals() -> Generator[None]:
    """Flush denormal floats to zero inside the block, if torch uses one thread.

    The momentum of a weight without gradient (a dead unit, a constant pixel) decays to a denormal
    and stays there, which doubles the step time. Flushing does not affect weights of normal size.
    The setting is per thread, so with several threads it would make results depend on scheduling.
    """
    is_flushing = float(torch.tensor(1e-40, dtype=torch.float32).mul(1.0)) == 0.0
    if torch.get_num_threads() != 1 or is_flushing:
        yield
        return
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(False)
