"""Make the part of an object that has ``state_dict`` and ``load_state_dict``."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch

from shoal.distributed.transfer.serialization import copy_to_host
from shoal.errors import UsageError
from shoal.fleet.checkpoint.resharding import Layout, split_like
from shoal.fleet.optim.scheduler_roles import has_scheduler_members, is_scheduler
from shoal.fleet.optim.schedulers import unwrap_scheduler
from shoal.fleet.state.parts import Origin, Ownership, Part, Stateful
from shoal.fleet.state.scheduler_state import SchedulerState, mark_complete
from shoal.fleet.state.weights import (
    unwrap_compiled,
)
from shoal.fleet.step.executor import StepExecutor


def make_part(
    executor: StepExecutor,
    device: torch.device,
    name: str,
    obj: Stateful,
    *,
    per_rank: bool,
    **options: Any,
) -> Part:
    """Take the arguments of :meth:`.WorkerState.register`."""
    if not (hasattr(obj, "state_dict") and hasattr(obj, "load_state_dict")):
        raise UsageError(
            f"Cannot register {name!r}: {type(obj).__name__} has no state_dict() and "
            f"load_state_dict(). Pass two functions instead: fleet.register({name!r}, save=..., "
            "load=...)."
        )
    if per_rank and isinstance(obj, torch.nn.Module) and executor.other_modules.averages(obj):
        raise UsageError(
            f"Cannot register {name!r} with per_rank=True: DistributedDataParallel averages its "
            "gradients, so every rank needs the same weights. Register it without per_rank."
        )
    if _is_carried_as_scheduler(executor, unwrap_scheduler(obj), per_rank=per_rank):
        # The rates copy a scheduler of the fleet's optimizer together with its groups.
        options["is_copied_each_step"] = not executor.rates.track(name, obj)
        obj = SchedulerState(obj, per_rank=per_rank)
    if name.startswith("shoal."):
        options |= {"origin": Origin.PROTOCOL, "is_undone": False}
    ownership = Ownership.RANK if per_rank else Ownership.SHARED
    part = Part.from_object(name, obj, ownership=ownership, **options)
    if not type(obj).__module__.startswith("shoal."):
        part = _encode_part(executor, device, part)
    if not part.runs_hooks:
        copy_to_host(part.save(), f"register({name!r})", copy=lambda tensor: tensor)
        part = _split_on_load(executor, part)
    return part


def _is_carried_as_scheduler(executor: StepExecutor, obj: Any, *, per_rank: bool) -> bool:
    if has_scheduler_members(obj) and not isinstance(obj, torch.optim.lr_scheduler.LRScheduler):
        # The rates would give every rank the same state.
        is_tracked = obj.optimizer in executor.rates.finder.handles
        if (per_rank and is_tracked) or getattr(obj, "differs_by_worker", False):
            return False
    return is_scheduler(obj)


def _encode_part(executor: StepExecutor, device: torch.device, part: Part) -> Part:
    finder = executor.rates.finder
    model = unwrap_compiled(executor.model)
    if not has_scheduler_members(part.source):
        return part.encoded([model, *finder.handles], device)
    finder.ordinary[part.name] = part.source
    return mark_complete(part.encoded([*model.modules(), *finder.handles], device), part)


def _split_on_load(executor: StepExecutor, part: Part) -> Part:
    """An unsharded run's tensors arrive whole if the part did not have them when they were read."""
    if (sharded := executor.sharded) is None:
        return part
    layout = Layout(sharded.shard, sharded.replica_size)
    return replace(part, load=lambda state: part.load(split_like(state, part.save(), layout)))
