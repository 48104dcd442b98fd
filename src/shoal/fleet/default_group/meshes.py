"""Under ``--replica-size K``, give ``fully_shard`` a mesh of K ranks that outlasts every membership.

The script's own meshes keep their shape and cover all workers, so a loss that it averages over one is the
global mean. Whichever of them it passes to ``fully_shard``, the parameters get the *replica mesh*, in which
this worker's coordinate is its shard.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from shoal._support import start_seeds, torch_internals
from shoal._support.dtensors import replica_meshes
from shoal._support.patches import Patch, Undo
from shoal._support.worker_env import worker_env
from shoal.errors import UsageError
from shoal.fleet.default_group.backend import ElasticDefaultGroup
from shoal.fleet.default_group.peers import Peers
from shoal.fleet.default_group.replica_group import ReplicaGroup, ReplicaPeers
from shoal.fleet.default_group.subgroups import register_group
from shoal.fleet.default_group.sum_warnings import SumWarnings
from shoal.fleet.script.caller import find_caller

MESH = Patch(
    "The functions with which `fully_shard` reads `mesh` and `reshard_after_forward`, and with which "
    "`DeviceMesh` creates groups",
    active="under `--replica-size`, from `shoal.init_process_group()` to `destroy_process_group()`",
    purpose="A model is sharded over one replica, whose workers change.",
)
SHARD_DRAWS = Patch(
    "DTensor's tracker of random state",
    active="under `--replica-size` on CPUs, from an unseeded script's first `fully_shard`",
    purpose="The launcher gives all workers one seed, so the shards of a weight would start out equal.",
)


class _DimensionPeers:
    """The workers along one dimension of a script's mesh. All workers make its collectives together.

    The outermost dimension grows and shrinks with the fleet.
    """

    def __init__(self, find_all: Callable[[], Peers], ranks: Sequence[int]) -> None:
        self._find_all = find_all
        self._stride = ranks[1] - ranks[0] if len(ranks) > 1 else 1
        self._block = self._stride * len(ranks)
        self._is_outermost = self._block == find_all().position()[1]

    @property
    def is_in_step(self) -> bool:
        return self._find_all().is_in_step

    def list_ranks(self) -> range:
        rank, size = self._find_all().position()
        block = size if self._is_outermost else self._block
        first = rank - rank % block
        return range(first + rank % self._stride, min(first + block, size), self._stride)

    def position(self) -> tuple[int, int]:
        ranks = self.list_ranks()
        return ranks.index(self._find_all().position()[0]), len(ranks)

    def gather(self, call: str, payload: bytes) -> list[bytes]:
        if self._block == 1:
            return [payload]
        parts = self._find_all().gather(call, payload)
        row = self._stride if self._is_outermost else self._block
        if len(parts) % row:
            raise UsageError(
                f"The script's mesh has rows of {row} ranks, which {len(parts)} workers do not fill. Pass "
                f"--replica-size {row}, or make this collective on the default group."
            )
        return [parts[rank] for rank in self.list_ranks()]

    def sum(self, call: str, tensor: Tensor) -> None:
        return None


class _GroupRanks(dict[int, int]):
    """torch's table from global ranks to a group's. This worker's global rank can change."""

    def __init__(self, group: ElasticDefaultGroup, list_ranks: Callable[[], range]) -> None:
        super().__init__()
        self._group = group
        self._list_ranks = list_ranks

    def __contains__(self, rank: object) -> bool:
        return True

    def __missing__(self, rank: int) -> int:
        ranks = self._list_ranks()
        return ranks.index(rank) if rank in ranks else self._group.rank()

    def keys(self) -> Any:
        return list(self._list_ranks())

    def items(self) -> Any:
        return [(rank, index) for index, rank in enumerate(self._list_ranks())]


class _Meshes:
    """The replacements of torch's functions."""

    def __init__(self, default: ElasticDefaultGroup, shard: int, replica_size: int) -> None:
        self._default = default
        self._shard = shard
        self._replica_size = replica_size
        self._new_group = dist.new_group
        self._read_mesh = getattr(
            torch_internals.find_fully_shard_module(), torch_internals.MESH_READER
        )
        self._group = ReplicaGroup(ReplicaPeers(default.peers, shard, replica_size))
        self.warnings = SumWarnings(replica_size)
        default.on_sum = self.warnings.check_sum
        self._group.on_sum = self.warnings.note_replica_sum
        register_group(self._group, _GroupRanks(self._group, self._list_replica), self._new_group)

    def _list_replica(self) -> range:
        first = self._default.peers().position()[0] - self._shard
        return range(first, first + self._replica_size)

    def create_group(self, ranks: Sequence[int], **options: Any) -> Any:
        if self._default.peers().position()[0] not in ranks:
            return dist.GroupMember.NON_GROUP_MEMBER
        peers = _DimensionPeers(self._default.peers, ranks)
        if list(peers.list_ranks()) != list(ranks):
            raise UsageError(
                f"{find_caller()}: with --replica-size, a mesh lists all ranks in order, but one of its "
                f"dimensions has the ranks {list(ranks)}. Use init_device_mesh."
            )
        group = ElasticDefaultGroup(lambda: peers, self._default.on_read)
        is_replica = list(ranks) == list(self._list_replica())
        if len(ranks) == self._default.peers().position()[1] or not is_replica:
            group.on_sum = self._default.on_sum
        else:
            group.on_sum = self._group.on_sum
        return register_group(group, _GroupRanks(group, peers.list_ranks), self._new_group)

    def read_mesh(self, mesh: Any, dp_mesh_dims: Any = None) -> Any:
        if dp_mesh_dims is not None or mesh.size() < torch_internals.count_root_ranks(mesh):
            raise UsageError(
                f"{find_caller()}: fully_shard got only some dimensions of a mesh, as under tensor, "
                "pipeline or expert parallelism, which shoal cannot train elastically. Pass a mesh of "
                "all ranks and no dp_mesh_dims, or run the script unedited."
            )
        if mesh.device_type not in replica_meshes:
            created = torch_internals.create_mesh(mesh.device_type, self._group, "shoal_replica")
            replica_meshes[mesh.device_type] = created
            SHARD_DRAWS.undo()  # A GPU needs torch's own tracker.
            if list(replica_meshes) == ["cpu"] and _has_launchers_seed():
                module = importlib.import_module(torch_internals.DTENSOR_RANDOM_MODULE)
                tracker = torch_internals.create_rng_tracker(self._drawing_shard)
                SHARD_DRAWS.set(module, torch_internals.RNG_TRACKER, tracker)
        return self._read_mesh(replica_meshes[mesh.device_type])

    @contextmanager
    def _drawing_shard(self, spec: Any, generator: object = None) -> Iterator[None]:
        """Give each shard its own draws, and leave the generator equal on all workers."""
        if not (spec.is_sharded() and _has_launchers_seed()):
            yield
            return
        seeds = torch.randint(2**32, (self._replica_size,), device="cpu")
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(int(seeds[self._shard]))
            yield


def _has_launchers_seed() -> bool:
    seed = worker_env.start_seed
    return seed is not None and torch.initial_seed() == start_seeds.derive_seeds(seed).torch


def _read_reshard_setting(reshard_after_forward: bool | int, mesh_info: Any) -> Any:
    """A number of workers reshards fully, which gives the same results. torch takes 1 for False."""
    return mesh_info if reshard_after_forward is True or reshard_after_forward > 1 else None


def install_meshes(default: ElasticDefaultGroup) -> list[Undo]:
    """Call this while ``new_group`` is still torch's."""
    from torch.distributed import device_mesh

    replica_meshes.clear()
    meshes = _Meshes(default, default.shard, default.replica_size)
    module = torch_internals.find_fully_shard_module()
    return [
        SHARD_DRAWS.undo,
        meshes.warnings.watch_local_reads(),
        MESH.set(device_mesh, "new_group", meshes.create_group),
        MESH.set(module, torch_internals.MESH_READER, meshes.read_mesh),
        MESH.set(module, torch_internals.RESHARD_READER, _read_reshard_setting),
    ]
