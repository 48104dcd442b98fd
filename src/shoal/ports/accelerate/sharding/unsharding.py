"""Give the script its whole model back when training ends, if the port has sharded it.

Every worker then has an ordinary module, so that any of them can save, merge or run it alone.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from shoal._support.dtensors import is_sharded, local_part
from shoal._support.limits import available_memory_bytes
from shoal._support.torch_internals import own_parameters, remove_fsdp
from shoal.distributed.control.checkpoint_store import CheckpointDirectory, name_step
from shoal.fleet.checkpoint.dcp_files import open_checkpoint
from shoal.fleet.sequence import FinishedWorld
from shoal.fleet.session import Lifecycle, WorkerSession
from shoal.fleet.sharding.model import reshard_models
from shoal.fleet.state.weights import unwrap_compiled
from shoal.ports.accelerate.run import AcceleratorRun
from shoal.ports.accelerate.sharding.mixed_tensors import MIXED_TENSORS, allow_mixed_tensors
from shoal.ports.accelerate.sharding.model import (
    mark_replaced,
    revive_original,
    shard_optimizer,
    sharded_by_adapter,
)
from shoal.ports.accelerate.sharding.shard_saves import DURING_TRAINING, has_shards, shard_saves
from shoal.ports.accelerate.sharding.whole_state import forget_hook, select_part

# The rest is left for an evaluation, a merge, or the copy that a save makes.
_MEMORY_SHARE = 0.5
_HOOK_MODULES = (
    "shoal.ports.accelerate.sharding.model",
    "shoal.ports.accelerate.sharding.whole_state",
)


def unshard(run: AcceleratorRun, optimizers: Sequence[Optimizer]) -> ExitStack:
    """Make the model whole where it fits, and the optimizers' state in host memory. A collective.

    Returns:
        A stack that shards them again when it is closed, for more training in the same fleet.
    """
    undo = ExitStack()
    session = run.interface.session
    models = nn.ModuleList(m for m in session.executor.model.modules() if m in sharded_by_adapter)
    is_passing = isinstance(session.world, FinishedWorld)
    if not models or not (is_passing or session.member.lifecycle is Lifecycle.FINISHED):
        return undo
    reshard_models()
    parameters: list[Any] = [p for p in models.parameters() if is_sharded(p)]
    if not parameters:
        return undo
    # The order of an optimizer's state depends on whether this worker has loaded it.
    moments = [
        (optimizer.state[p], p, key)
        for optimizer in optimizers
        for p in parameters
        for key, value in sorted(optimizer.state.get(p, {}).items())
        if is_sharded(value) and value.shape == p.shape
    ]
    model_bytes = sum(map(_count_bytes, parameters))
    host_bytes = sum(_count_bytes(state[key]) for state, _, key in moments)
    subject = "The optimizer's state"
    if session.device.type == "cpu":
        host_bytes += model_bytes
        subject = "The model with its optimizer's state"
    # A later worker has other free memory, but must get the model that its peers got.
    recorded = run.files.read_choice("room") if is_passing else None
    room_bytes, host_room_bytes, has_copies = recorded or _agree_on_room(run)
    undo.callback(setattr, shard_saves, "reason", DURING_TRAINING)
    if has_copies:  # Each worker can then copy them into the parameters without a gather.
        shard_saves.reason = (
            "The model stays sharded after training, because a registered object holds "
            "sharded tensors too."
        )
        return undo
    if model_bytes > room_bytes:
        shard_saves.reason = _describe_shortage("The whole model", model_bytes, room_bytes)
        return undo
    shard_saves.reason = "They were taken from the model during training."
    if host_bytes > host_room_bytes:
        shard_saves.reason = _describe_shortage(subject, host_bytes, host_room_bytes)
        moments = []
    read = _open_final_state(session) if is_passing else None
    with run.fleet.long_operation():
        values = {p: read(p, None).to(session.device) if read else _gather(p) for p in parameters}
        for state, parameter, key in moments:
            state[key] = read(parameter, key) if read else _gather(state[key]).cpu()
    whole = {sharded: revive_original(sharded, value) for sharded, value in values.items()}
    _replace(models, optimizers, whole, undo)
    names = session.executor.managed_optimizer.names  # The open fleet can still read its state.
    for sharded, parameter in whole.items():
        names[parameter] = names[sharded]
        undo.callback(names.pop, parameter)
    allow_mixed_tensors(parameters[0].device_mesh)
    undo.callback(MIXED_TENSORS.undo)
    return undo


def _agree_on_room(run: AcceleratorRun) -> tuple[float, float, bool]:
    """Return the least room on a device and on a host, and whether the run's state has sharded copies."""
    devices = run.interface.session.device, torch.device("cpu")
    own = *map(_measure_room_bytes, devices), has_shards(run.read_script_states())
    rooms, host_rooms, have_copies = zip(*run.workers.gather(own), strict=True)
    agreed = min(rooms), min(host_rooms), any(have_copies)
    if run.fleet.is_primary:
        with suppress(OSError):  # A full run directory must not cost the script its final save.
            run.files.write_choice("room", agreed)
    return agreed


def _replace(
    models: nn.Module, optimizers: Sequence[Optimizer], whole: dict[Any, Any], undo: ExitStack
) -> None:
    for optimizer in optimizers:
        undo.callback(shard_optimizer, optimizer)
        for group in optimizer.param_groups:
            group["params"][:] = [whole.get(p, p) for p in group["params"]]
        for sharded in [p for p in optimizer.state if p in whole]:
            optimizer.state[whole[sharded]] = optimizer.state.pop(sharded)
    for sharded, parameter in whole.items():
        undo.callback(_copy_to_shard, parameter, sharded)
    for module in models.modules():
        undo.callback(remove_fsdp(module, _HOOK_MODULES))
        forget_hook(module)
        for name, sharded in list(own_parameters(module).items()):
            if sharded in whole:
                undo.callback(setattr, module, name, sharded)
                setattr(module, name, whole[sharded])


def _copy_to_shard(parameter: nn.Parameter, sharded: nn.Parameter) -> None:
    local_part(sharded.detach()).copy_(select_part(parameter.detach(), sharded))
    sharded.requires_grad_(parameter.requires_grad)
    mark_replaced(parameter, sharded)


def _gather(tensor: Any) -> Tensor:
    # The result can be a view of a padded buffer, which safetensors would refuse.
    return tensor.detach().full_tensor().clone()


def _open_final_state(session: WorkerSession) -> Callable[[Any, str | None], Tensor]:
    """A worker that passes through a finished fleet has no replica to gather from."""
    assert session.checkpoints is not None
    store = CheckpointDirectory(session.checkpoints.directory)
    stored = open_checkpoint(store, name_step(session.progress.step))[0]
    entries = unwrap_compiled(session.executor.model).state_dict(keep_vars=True)
    names = {id(value): name for name, value in entries.items()}
    optimizer = stored["optimizer"]
    numbers = {
        name: number
        for group, own in zip(optimizer["param_groups"], optimizer["parameter_names"], strict=True)
        for name, number in zip(own, group["params"], strict=True)
    }

    def read(parameter: Any, moment: str | None) -> Tensor:
        if moment is None:
            return stored["model"][names[id(parameter)]].read()
        number = numbers[session.executor.managed_optimizer.names[parameter]]
        return optimizer["state"][number][moment].read()

    return read


def _count_bytes(tensor: Tensor) -> int:
    return tensor.numel() * tensor.element_size()


def _measure_room_bytes(device: torch.device) -> float:
    if device.type == "cuda":
        torch.cuda.empty_cache()
        return _MEMORY_SHARE * torch.cuda.mem_get_info(device)[0]
    return _MEMORY_SHARE * available_memory_bytes() / int(os.environ.get("LOCAL_WORLD_SIZE", "1"))


def _describe_shortage(subject: str, needed_bytes: float, room_bytes: float) -> str:
    return (
        f"{subject} needs {needed_bytes / 1e9:.1f} GB, and a worker has room for "
        f"{room_bytes / 1e9:.1f} GB."
    )
