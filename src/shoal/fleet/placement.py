"""Choose a worker's device, and put the model there.

A worker's GPU is the one numbered ``LOCAL_RANK``. shoal moves the model to it, except that a script which
wraps its model in ``DistributedDataParallel`` has already decided what stays on the CPU.
"""

from __future__ import annotations

import logging
import os
from typing import NamedTuple

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from shoal._support.warning_log import EVENT
from shoal._support.worker_env import worker_env
from shoal._support.worker_thread import set_worker_gpu
from shoal.errors import UNUSABLE_DEVICE, UsageError
from shoal.fleet import default_group
from shoal.fleet.checks.missing_gpu import check_cpu_is_meant
from shoal.fleet.step.other_modules import list_wrappers

_log = logging.getLogger(__name__)


class Placement(NamedTuple):
    """A worker's device.

    Attributes:
        moves_model: False if a DDP script has placed the model itself. Its frozen parts may be on the host
            on purpose.
    """

    device: torch.device
    moves_model: bool


def choose_placement(model: nn.Module, name: str | torch.device) -> Placement:
    """Resolve the ``device`` of ``shoal.init`` for ``model``, and make a CUDA device the current one."""
    script_device = find_script_device(model)
    device = resolve_device(name, script_device)
    return Placement(device, moves_model=name != "auto" or device != script_device)


def find_script_device(model: nn.Module) -> torch.device | None:
    """Return the device on which a DDP script has put the trained parameters, or None if it has not."""
    trained = {p for p in model.parameters() if p.requires_grad}
    wrappers = [
        module
        for module in (*model.modules(), *list_wrappers())
        if isinstance(module, DistributedDataParallel)
        and not trained.isdisjoint(module.parameters())
    ]
    devices = {p.device for p in trained}
    if not wrappers or len(devices) != 1:
        return None
    device = devices.pop()
    # torch's DDP refuses a model on the CPU with either of these, so such a script relies on shoal's move.
    expects_gpu = default_group.read_backend() == "nccl" or any(w.device_ids for w in wrappers)
    return None if device.type == "cpu" and expects_gpu else device


def resolve_device(
    name: str | torch.device, script_device: torch.device | None = None
) -> torch.device:
    """Resolve the ``device`` of ``shoal.init``, and make a CUDA device the current one."""
    is_automatic = name == "auto"
    if is_automatic:
        stays_on_cpu = script_device is not None and script_device.type == "cpu"
        name = "cuda" if torch.cuda.is_available() and not stays_on_cpu else "cpu"
        if stays_on_cpu and torch.cuda.is_available() and default_group.read_backend() != "gloo":
            _log.warning(
                "The script has wrapped its model in DDP on the CPU, so it trains there. To use this "
                'machine\'s GPUs, move the model first, or pass device="cuda" to shoal.init.',
                extra=EVENT,
            )
    try:
        device = torch.device(name)
    except RuntimeError as error:
        raise UsageError(
            f'device must be "auto", "cpu", "cuda" or another of torch\'s devices, got {name!r}.'
        ) from error
    if device.type == "cpu":
        check_cpu_is_meant(is_automatic=is_automatic)
    if device.type != "cuda":
        return device
    count = torch.cuda.device_count()
    index = _find_local_gpu(count) if device.index is None else device.index
    if index >= count:
        raise UsageError(
            f"{UNUSABLE_DEVICE} "
            f"Device cuda:{index} does not exist: this machine has {count} CUDA device(s). Start fewer "
            'workers here, pass --share-gpus to `shoal run`, or pass device="cpu".'
        )
    is_on_other_gpu = script_device is not None and script_device.index not in (None, index)
    if is_on_other_gpu and device.index is None:
        # Following the script would break those that choose by rank, and rely on this move after a resize.
        _log.warning(
            "The script has put its model on %s, but this worker's GPU is cuda:%d, so shoal moves the "
            "model there. Choose the GPU by LOCAL_RANK, or pass the script's choice to shoal.init as "
            "its device argument.",
            script_device,
            index,
        )
    torch.cuda.set_device(index)
    set_worker_gpu(index)
    return torch.device("cuda", index)


def _find_local_gpu(count: int) -> int:
    """Return this worker's index among ``count`` visible GPUs."""
    variables = os.environ
    if "RANK" not in variables or worker_env.is_launched or "TORCHELASTIC_RUN_ID" in variables:
        return int(variables.get("LOCAL_RANK", "0"))
    # Other launchers, such as srun, may show each task only its own GPU.
    return (
        0 if count == 1 else int(variables.get("LOCAL_RANK", variables.get("SLURM_LOCALID", "0")))
    )


def move_to_device(
    model: nn.Module, optimizer: torch.optim.Optimizer, device: torch.device
) -> None:
    """Move a model together with any state that its optimizer already has."""
    moves = any(p.device != device for p in model.parameters())
    model.to(device)
    if moves and optimizer.state:
        # Loading applies the optimizer's own rules, which keep step counts on the CPU.
        optimizer.load_state_dict(optimizer.state_dict())
