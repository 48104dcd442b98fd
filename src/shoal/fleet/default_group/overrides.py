"""Replace the parts of ``torch.distributed`` that assume a fixed set of workers.

torch runs an object collective as two collectives, sizes and then bytes, and would unpickle garbage if
a worker were lost between them. Subgroups and ``DistributedDataParallel`` keep the ranks that they were
created with.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partialmethod
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from shoal._support.patches import Patch, Undo
from shoal._support.tensors import is_dense
from shoal._support.torch_internals import ignored_by_ddp
from shoal._support.trees import checksum
from shoal.errors import UsageError
from shoal.fleet.default_group.backend import ElasticDefaultGroup
from shoal.fleet.default_group.wrappers import adopt
from shoal.fleet.script.caller import find_caller

FUNCTIONS = Patch(
    "`init_process_group`, `new_group`, `get_process_group_ranks`, `monitored_barrier` and the four object "
    "collectives of `torch.distributed`; `DistributedDataParallel.__init__`",
    active="from `shoal.init_process_group()` to `destroy_process_group()`",
    purpose="They assume a fixed set of workers.",
)


def _wrap_module(
    wrapper: Any, group: ElasticDefaultGroup, module: nn.Module, *_: Any, **options: Any
) -> None:
    if type(wrapper) is not DistributedDataParallel:
        raise UsageError(
            f"{type(wrapper).__name__} is a DistributedDataParallel, which cannot follow workers that "
            "join and leave. Pass the plain model to shoal.init."
        )
    buffers = options.get("broadcast_buffers") is not False
    adopt(wrapper, module, broadcasts_buffers=buffers)
    if options.get("init_sync", True):
        _broadcast_module(group, module, buffers=buffers)


def _broadcast_module(group: ElasticDefaultGroup, module: nn.Module, *, buffers: bool) -> None:
    """Give all workers rank 0's tensors. Only those that differ travel, since the supervisor keeps them."""
    ignored = ignored_by_ddp(module)
    named = [*module.named_parameters(), *(module.named_buffers() if buffers else ())]
    tensors = [tensor for name, tensor in named if is_dense(tensor) and name not in ignored]
    own = [checksum(tensor) for tensor in tensors]
    rows = group.gather_objects(f"DistributedDataParallel({len(own)} tensors)", own)
    for tensor, *checksums in zip(tensors, *rows, strict=True):
        if len(set(checksums)) > 1:
            dist.broadcast(tensor.detach(), 0, group)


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


def override_torch(group: ElasticDefaultGroup) -> list[Undo]:
    """Install the replacements, and return the functions that remove them."""
    functions = _Functions(group)
    return [
        FUNCTIONS.set(module, name, getattr(functions, name))
        for module in (dist, dist.distributed_c10d)
        for name in vars(_Functions)
        if not name.startswith("_")
    ] + [FUNCTIONS.set(DistributedDataParallel, "__init__", partialmethod(_wrap_module, group))]
