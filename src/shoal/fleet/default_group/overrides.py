"""Replace the parts of ``torch.distributed`` that assume a fixed set of workers.

torch runs an object collective as two collectives, sizes and then bytes, and would unpickle garbage if
a worker were lost between them. Subgroups and ``DistributedDataParallel`` keep the ranks that they were
created with.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from shoal.errors import UsageError
from shoal.fleet.default_group.backend import ElasticDefaultGroup
from shoal.fleet.default_group.peers import find_caller


class PassThroughDataParallel(DistributedDataParallel):
    """What ``DistributedDataParallel(module)`` returns. The fleet averages the gradients instead."""

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self.module(*args, **kwargs)

    def no_sync(self) -> AbstractContextManager[None]:  # pyright: ignore[reportIncompatibleMethodOverride]
        return nullcontext()

    def register_comm_hook(self, state: object, hook: Callable[..., Any]) -> None:
        raise UsageError(
            "shoal averages the gradients itself, so the communication hook would not run. Remove "
            "the call to register_comm_hook()."
        )

    train = nn.Module.train  # pyright: ignore[reportAssignmentType]
    __getstate__ = nn.Module.__getstate__  # pyright: ignore[reportAssignmentType]
    __setstate__ = nn.Module.__setstate__


def disable_ddp(model: nn.Module) -> None:
    """Stop a model that was wrapped under torchrun from averaging its gradients a second time."""
    for module in model.modules():
        if type(module) is DistributedDataParallel:
            module.__class__ = PassThroughDataParallel


def _wrap_module(wrapper: Any, module: nn.Module, *_args: Any, **_kwargs: Any) -> None:
    if type(wrapper) is not DistributedDataParallel:
        raise UsageError(
            f"{type(wrapper).__name__} is a DistributedDataParallel, which cannot follow workers that "
            "join and leave. Pass the plain model to shoal.init."
        )
    wrapper.__class__ = PassThroughDataParallel
    nn.Module.__init__(wrapper)
    wrapper.module = module
    wrapper.require_backward_grad_sync = True


class _Functions:
    """The replacements, with torch's names and arguments."""

    def __init__(self, group: ElasticDefaultGroup) -> None:
        self._group = group

    def init_process_group(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing, so that the script's own call can stay."""

    def new_group(self, ranks: Sequence[int] | None = None, *args: Any, **kwargs: Any) -> Any:
        if ranks is not None and sorted(ranks) != self.get_process_group_ranks():
            raise UsageError(
                f"{find_caller()}: cannot create a group of ranks {list(ranks)}, because ranks change "
                "when workers join or leave. Use the default group. shoal does not support FSDP, or "
                "tensor or pipeline parallelism."
            )
        return self._group

    def get_process_group_ranks(self, group: Any = None) -> list[int]:
        return list(range(self._group.size()))

    def monitored_barrier(self, *args: Any, **kwargs: Any) -> None:
        self._group.barrier()

    def all_gather_object(
        self, object_list: list[Any], obj: Any, *args: Any, **kwargs: Any
    ) -> None:
        object_list[:] = self._group.gather_objects("all_gather_object()", obj)

    def gather_object(
        self, obj: Any, object_gather_list: list[Any] | None = None, *args: Any, **kwargs: Any
    ) -> None:
        values = self._group.gather_objects("gather_object()", obj)
        if object_gather_list:
            object_gather_list[:] = values

    def broadcast_object_list(
        self, object_list: list[Any], src: int | None = None, *args: Any, **kwargs: Any
    ) -> None:
        source = src or kwargs.get("group_src") or 0
        object_list[:] = self._group.broadcast_object("broadcast_object_list", object_list, source)

    def scatter_object_list(
        self,
        scatter_object_output_list: list[Any],
        scatter_object_input_list: list[Any] | None = None,
        src: int | None = None,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        source = src or kwargs.get("group_src") or 0
        values = self._group.broadcast_object(
            "scatter_object_list", scatter_object_input_list, source
        )
        if values:
            scatter_object_output_list[0] = values[self._group.rank()]


def override_torch(group: ElasticDefaultGroup) -> list[Callable[[], object]]:
    """Install the replacements, and return the functions that remove them."""
    functions = _Functions(group)
    replacements: list[tuple[Any, str, Any]] = [
        (module, name, getattr(functions, name))
        for module in (dist, dist.distributed_c10d)
        for name in vars(_Functions)
        if not name.startswith("_")
    ]
    replacements.append((DistributedDataParallel, "__init__", _wrap_module))
    undo = [partial(setattr, owner, name, getattr(owner, name)) for owner, name, _ in replacements]
    for owner, name, replacement in replacements:
        setattr(owner, name, replacement)
    return list(undo)
