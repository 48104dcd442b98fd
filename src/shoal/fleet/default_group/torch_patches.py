"""Replace the parts of ``torch.distributed`` that assume a fixed set of workers.

torch runs an object collective as two collectives, sizes and then bytes, and would unpickle garbage if
a worker were lost between them. Subgroups, ``DistributedDataParallel`` and ``DistributedSampler`` keep the
ranks that they were created with.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Sequence
from functools import partial, partialmethod
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from shoal._support import private_names
from shoal._support.patches import Patch, Undo
from shoal._support.tensors import is_dense
from shoal._support.torch_internals import ignored_by_ddp
from shoal._support.trees import checksum
from shoal.data.fingerprint import Fingerprint
from shoal.data.sampler_shares import Position, follow_workers
from shoal.distributed.control.overrides import RunOverrides
from shoal.errors import UsageError
from shoal.fleet.default_group.backend import ElasticDefaultGroup
from shoal.fleet.default_group.peers import FleetPeers
from shoal.fleet.default_group.subgroups import create_subgroup
from shoal.fleet.default_group.wrappers import adopt
from shoal.fleet.script.caller import find_caller
from shoal.fleet.session import Lifecycle, WorkerSession

FUNCTIONS = Patch(
    "`init_process_group`, `new_group`, `get_backend`, `get_process_group_ranks`, `monitored_barrier` and "
    "the four object collectives of `torch.distributed`; `DistributedDataParallel.__init__`",
    active="from `shoal.init_process_group()` to `destroy_process_group()`",
    purpose="They assume a fixed set of workers.",
)

_DDP_ARGUMENTS = list(inspect.signature(DistributedDataParallel).parameters)


def _wrap_module(wrapper: Any, group: ElasticDefaultGroup, *args: Any, **kwargs: Any) -> None:
    options = dict(zip(_DDP_ARGUMENTS, args, strict=False)) | kwargs
    module = options["module"]
    own_group = options.get("process_group")
    if own_group is not None and dist.get_world_size(own_group) != group.peers().position()[1]:
        raise UsageError(
            f"{find_caller()}: DistributedDataParallel got a group of only some ranks, but shoal "
            "averages over all workers. Omit process_group, or run the script unedited."
        )
    buffers = options.get("broadcast_buffers") is not False
    # This newer argument takes precedence, and leaves the first broadcast on.
    if (in_forward := options.get("forward_sync_buffers")) is None:
        in_forward = buffers
    else:
        buffers = True
    adopt(wrapper, module, options, broadcasts_buffers=in_forward)
    if options.get("init_sync", True):
        broadcast_module(group, module, buffers=buffers)


def broadcast_module(group: ElasticDefaultGroup, module: nn.Module, *, buffers: bool) -> None:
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
        self._new_group = dist.new_group
        self._list_ranks = dist.get_process_group_ranks

    def init_process_group(self, backend: str | None = None, *args: Any, **kwargs: Any) -> None:
        """Create nothing, so that the script's own call can stay."""
        if backend is None and (device := kwargs.get("device_id")) is not None:
            backend = dist.Backend.default_device_backend_map.get(torch.device(device).type)
        self._group.requested_backend = dist.Backend(backend or dist.Backend.UNDEFINED)

    def new_group(
        self,
        ranks: Sequence[int] | None = None,
        timeout: Any = None,
        backend: str | None = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        group = create_subgroup(self._group, ranks, self._new_group)
        if backend and isinstance(group, ElasticDefaultGroup):
            group.requested_backend = dist.Backend(backend)
        return group

    def get_process_group_ranks(self, group: Any = None) -> list[int]:
        if group is None or group is self._group:
            return list(range(self._group.size()))
        return self._list_ranks(group)

    def monitored_barrier(self, group: Any = None, *args: Any, **kwargs: Any) -> None:
        if (members := self._select(group)) is not None:
            members.barrier()

    def all_gather_object(
        self, object_list: list[Any], obj: Any, group: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        if (members := self._select(group)) is not None:
            object_list[:] = members.gather_objects("all_gather_object()", obj)

    def gather_object(
        self,
        obj: Any,
        object_gather_list: list[Any] | None = None,
        dst: int | None = None,
        group: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        if (members := self._select(group)) is None:
            return
        values = members.gather_objects("gather_object()", obj)
        if object_gather_list:
            object_gather_list[:] = values

    def broadcast_object_list(
        self,
        object_list: list[Any],
        src: int | None = None,
        group: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        if (members := self._select(group)) is None:
            return
        source = src or kwargs.get("group_src") or 0
        object_list[:] = members.broadcast_object("broadcast_object_list", object_list, source)

    def scatter_object_list(
        self,
        scatter_object_output_list: list[Any],
        scatter_object_input_list: list[Any] | None = None,
        src: int | None = None,
        group: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        if (members := self._select(group)) is None:
            return
        source = src or kwargs.get("group_src") or 0
        values = members.broadcast_object("scatter_object_list", scatter_object_input_list, source)
        if values:
            # In set-up, an additional worker may share the rank of another shard's holder. It needs its
            # own shard's value, such as the plan of a checkpoint's load.
            rank = members.rank()
            index = rank - rank % members.replica_size + members.shard
            scatter_object_output_list[0] = values[index]

    def _select(self, group: Any) -> ElasticDefaultGroup | None:
        """Return the group of a call, or None if this worker is not in it."""
        if isinstance(group, ElasticDefaultGroup):
            return group
        return None if group == dist.GroupMember.NON_GROUP_MEMBER else self._group


def _get_backend(default: ElasticDefaultGroup, group: Any = None) -> str:
    """Answer a script with the backend that it has asked for.

    torch's own modules get the true name, because they would call that backend's methods.
    """
    actual = dist.distributed_c10d.get_backend(group)
    caller = sys._getframe(1).f_globals.get("__name__", "")
    asked = default if group is None else group
    if caller.startswith("torch.") or not isinstance(asked, ElasticDefaultGroup):
        return actual
    return asked.requested_backend or default.requested_backend or actual


def _find_sampler_position(group: ElasticDefaultGroup, sampler: Any) -> Position | None:
    peers = group.peers()
    if not isinstance(peers, FleetPeers):
        return peers.position()
    if _may_be_for_training(peers.session, sampler):
        return None
    rank, size = peers.position()
    peers.session.steps.record_sampler(size)
    return rank, size


def _may_be_for_training(session: WorkerSession, sampler: Any) -> bool:
    """Until a worker has begun its batches, it knows at most the length of the run's training set."""
    if session.epochs.source is not None or session.member.lifecycle is not Lifecycle.ACTIVE:
        return False
    if not session.progress.fingerprint:
        return True
    trained = Fingerprint.decode(session.progress.fingerprint)
    return trained.unit != "samples" or trained.length == len(sampler.dataset)


def patch_torch(group: ElasticDefaultGroup) -> list[Undo]:
    """Install the replacements, and return the functions that remove them."""
    private_names.PROCESS_GROUP.check()
    functions = _Functions(group)
    ranks = RunOverrides.from_environment().world_size
    return [
        FUNCTIONS.set(module, name, getattr(functions, name))
        for module in (dist, dist.distributed_c10d)
        for name in vars(_Functions)
        if not name.startswith("_")
    ] + [
        FUNCTIONS.set(dist, "get_backend", partial(_get_backend, group)),
        FUNCTIONS.set(DistributedDataParallel, "__init__", partialmethod(_wrap_module, group)),
        follow_workers(
            lambda: group.peers().position(), partial(_find_sampler_position, group), ranks
        ),
    ]
