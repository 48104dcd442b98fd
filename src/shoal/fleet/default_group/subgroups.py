"""The groups that ``torch.distributed.new_group`` returns after ``shoal.init_process_group()``.

Each is a process group of its own, which the script can destroy. One of all ranks follows the workers, as
the default group does. A smaller one tells its members their rank and size, and has no transport.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch.distributed as dist
from torch import Tensor

from shoal._support.torch_internals import set_group_ranks
from shoal.errors import UsageError
from shoal.fleet.default_group.backend import ElasticDefaultGroup
from shoal.fleet.default_group.peers import Peers

_BACKEND = "shoal_subgroup"
# torch creates a group through its backend's function, which takes the newest of these.
_pending: list[ElasticDefaultGroup] = []


class _SubsetPeers:
    """Some ranks, as they were when their group was created."""

    is_in_step = False

    def __init__(self, ranks: Sequence[int], own_rank: int) -> None:
        self._ranks = sorted(ranks)
        self._own_rank = own_rank

    def position(self) -> tuple[int, int]:
        return self._ranks.index(self._own_rank), len(self._ranks)

    def gather(self, call: str, payload: bytes) -> list[bytes]:
        if len(self._ranks) > 1:
            raise UsageError(
                f"Its group has only the ranks {self._ranks}, and shoal cannot retry a step for some "
                "ranks. Use the default group, or run the script unedited, without calling shoal."
            )
        return [payload]

    def sum(self, call: str, tensor: Tensor) -> None:
        return None


class _AllRanks(dict[int, int]):
    """Maps each rank of the default group to itself, however many there are."""

    def __init__(self, group: ElasticDefaultGroup) -> None:
        super().__init__()
        self._group = group

    def __contains__(self, rank: object) -> bool:
        return True

    def __missing__(self, rank: int) -> int:
        return rank

    def __iter__(self) -> Iterator[int]:
        return iter(range(self._group.peers().position()[1]))

    def keys(self) -> Any:
        return list(self)

    def items(self) -> Any:
        return [(rank, rank) for rank in self]


def create_subgroup(
    default: ElasticDefaultGroup, ranks: Sequence[int] | None, new_group: Callable[..., Any]
) -> Any:
    """Return the group of ``ranks``, or torch's marker for a worker outside it.

    Args:
        new_group: torch's own function.
    """
    own_rank, size = default.peers().position()
    if ranks is None or sorted(ranks) == list(range(size)):
        group = ElasticDefaultGroup(default.peers, default.on_read)
        group.on_sum = default.on_sum
        group.shard = default.shard
        group.replica_size = default.replica_size
        mapping: dict[int, int] = _AllRanks(group)
    elif not all(0 <= rank < size for rank in ranks):
        raise UsageError(f"Cannot create a group of ranks {list(ranks)} among {size} workers.")
    elif default.rank() not in ranks:  # This notes that the script depends on its rank.
        return dist.GroupMember.NON_GROUP_MEMBER
    else:
        subset: Peers = _SubsetPeers(ranks, own_rank)
        group = ElasticDefaultGroup(lambda: subset, lambda _what: None)
        mapping = {rank: index for index, rank in enumerate(sorted(ranks))}
    return register_group(group, mapping, new_group)


def register_group(
    group: ElasticDefaultGroup, mapping: dict[int, int], new_group: Callable[..., Any]
) -> Any:
    """Make a group known to torch, with the ``mapping`` from the default group's ranks to its own."""
    if _BACKEND not in dist.Backend.backend_list:
        dist.Backend.register_backend(_BACKEND, lambda *_: _pending.pop(), devices=["cpu", "cuda"])
    _pending.append(group)
    created = new_group(backend=_BACKEND)
    set_group_ranks(created, mapping)
    return created
