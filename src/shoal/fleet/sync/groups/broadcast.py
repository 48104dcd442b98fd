"""Poll the pending inter-group sync and, once it finishes, broadcast its result within the group.

A poll sums who runs the operation and the size of its result, passes the result along a chain, and ends in
a vote. If a member dies, the survivors all take the result or all repeat the poll, since the representative
keeps its result.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from shoal._support.trees import read_bytes
from shoal.distributed.base import Membership, SyncPoint, SyncPointWorld
from shoal.distributed.transfer.serialization import ChunkReader, decode, encode
from shoal.fleet.sync.groups.messages import OperationResult
from shoal.fleet.sync.rounds.transport import ChainTransport


@dataclass(frozen=True, kw_only=True)
class OperationStatus:
    """The group's combined view of an inter-group operation.

    Attributes:
        running: The ranks running it; normally at most one.
        blob: Its serialized result, once finished.
    """

    running: tuple[int, ...]
    blob: Tensor | None


def poll_operation(
    world: SyncPointWorld,
    membership: Membership,
    *,
    running: bool,
    blob: Tensor | None,
) -> tuple[OperationStatus, Tensor]:
    """Share each member's status and any result. Also return the world's summed flags.

    Raises:
        ExchangeFailed: A member failed.
    """
    workers = membership.workers
    rank = membership.ranks[0]
    flags = torch.zeros(world.flag_slots)
    world.write_flags(flags)
    head = torch.zeros(2 * workers + len(flags), dtype=torch.float64)
    head[rank] = float(running)
    head[workers + rank] = 0.0 if blob is None else float(len(blob))
    head[2 * workers :] = flags
    world.all_reduce(head).wait()
    holders = tuple(r for r in range(workers) if head[r] > 0)
    source = holders[0] if holders else 0
    size = int(head[workers + source])
    found: Tensor | None = None
    if size:
        held = blob if source == rank and blob is not None else None
        row = torch.empty(size, dtype=torch.uint8) if held is None else held
        line = [source, *(r for r in range(workers) if r != source)]
        transport = ChainTransport(world)
        found = transport.broadcast(row, line, SyncPoint(membership, {}), membership.token)
        world.vote()
    status = OperationStatus(running=holders, blob=found)
    return status, head[2 * workers :].float()


def serialize_result(result: OperationResult) -> Tensor:
    """Serialize a result into a byte tensor."""
    return torch.frombuffer(bytearray(b"".join(encode(vars(result)).chunks())), dtype=torch.uint8)


def deserialize_result(blob: Tensor) -> OperationResult:
    """Invert :func:`serialize_result`."""
    return OperationResult(**decode(ChunkReader([read_bytes(blob)]).read_into, len(blob)))
