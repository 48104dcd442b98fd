"""Keep replicas equal although the user's loop can change them.

*Catch-up.* A worker without samples in a step does not run the loop body, so it misses gradient edits,
EMA updates, clamping and the like. After the body it takes the state of a peer that ran it.

*Checksums.* Some steps carry a checksum of the trained parameters in the gradient all-reduce. If the
checksums differ, the workers find the first parameter that differs and raise an error.
"""

from __future__ import annotations

import io
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from shoal._support.tensors import byte_view
from shoal.distributed.base import Membership, World
from shoal.errors import UsageError
from shoal.fleet.gather import all_gather_bytes
from shoal.fleet.progress import GatherMessage
from shoal.fleet.session import WorkerSession
from shoal.fleet.step.checksum import encode_checksum
from shoal.fleet.weights import unwrap_compiled
from shoal.transfer.serialization import decode, encode

CHECKSUM_EVERY_STEPS = 256
# Different processors round an optimizer step differently. That drift is corrected, not reported.
_ROUNDING_TOLERANCE = 1e-5


def gather_messages(
    session: WorkerSession, messages: Sequence[GatherMessage]
) -> tuple[list[GatherMessage], Tensor]:
    """All-gather one message per local rank. Also return the flags for ``end_collective``."""
    assert session.membership is not None
    session.enter_collective()
    encoded = [message.encode() for message in messages]
    gathered, flags = all_gather_bytes(session.world, session.membership, encoded, session.device)
    return [GatherMessage.decode(data) for data in gathered], flags


def update_stale_workers(
    session: WorkerSession,
    stale: Sequence[bool],
    save: Callable[[], Any],
    load: Callable[[Any], None],
) -> None:
    """Copy ``save()`` from the first current rank to the stale ranks whose state differs from it.

    Raises:
        ExchangeFailed: a peer was lost. Nothing was loaded.
    """
    if not any(stale):
        return
    world, membership = session.world, session.membership
    assert membership is not None
    rank, source = membership.ranks[0], 0 if all(stale) else stale.index(False)
    chunks = list(encode(save()).chunks()) if stale[rank] or rank == source else []
    crc = zlib.crc32(chunks[0]) if chunks else 0  # the manifest, which has the data's checksums
    rows = _all_gather_ints(world, membership, [sum(map(len, chunks)), crc])
    differs = [is_stale and row != rows[source] for is_stale, row in zip(stale, rows, strict=True)]
    if not any(differs):
        return
    # All-reduce is the one collective that every world has.
    size = rows[source][0]
    data = bytearray().join(chunks) if rank == source else bytearray(size)
    del chunks
    data.extend(bytes(-size % 8))
    world.all_reduce(torch.frombuffer(data, dtype=torch.int64)).wait()
    if differs[rank]:
        load(decode(io.BytesIO(data).readinto, size))
        session.notify_state_loaded()


def is_checksum_step(step: int) -> bool:
    """Check after 1, 2, 4, ... steps, so that short runs are covered, and then periodically."""
    return step > 0 and (step & (step - 1) == 0 or step % CHECKSUM_EVERY_STEPS == 0)


def checksum_signals(model: nn.Module) -> list[float]:
    """Return the digits of the model's checksum and their squares, to be summed over workers."""
    return encode_checksum(zlib.crc32(repr(_checksums(model)).encode()))


@torch.no_grad()
def compare_replicas(session: WorkerSession) -> None:
    """Compare the trained parameters with rank 0's, and remove differences due to rounding.

    Raises:
        UsageError: on all workers, naming the first parameter that differs by more.
        ExchangeFailed: a peer was lost.
    """
    world, membership = session.world, session.membership
    assert membership is not None
    model = unwrap_compiled(session.executor.model)
    rows = _all_gather_ints(world, membership, _checksums(model))
    for index, (name, parameter) in enumerate(model.named_parameters()):
        if len({row[index] for row in rows}) == 1:
            continue
        values = torch.view_as_real(parameter) if parameter.is_complex() else parameter
        own = values.to("cpu", torch.float64).contiguous()
        first = own.clone() if membership.ranks[0] == 0 else torch.zeros_like(own)
        world.all_reduce(first).wait()
        gaps = torch.zeros(membership.workers, dtype=torch.float64)
        gaps[membership.ranks[0]] = (own - first).abs().max()
        world.all_reduce(gaps).wait()
        tolerance = max(_ROUNDING_TOLERANCE, torch.finfo(values.dtype).eps)
        if not gaps.max() <= tolerance * first.abs().max():
            raise UsageError(
                f"Replicas differ at step {session.progress.step}: parameter {name!r} differs by up to "
                f"{float(gaps.max()):.3g} between {membership.names[0]} and "
                f"{membership.names[int(gaps.argmax())]}. Something changes it or its gradient "
                "differently on each worker, such as nn.Embedding(max_norm=...), random noise, or code "
                "under `if fleet.is_primary`. Make the same change on every worker after fleet.step()."
            )
        values.copy_(first)


def _checksums(model: nn.Module) -> list[int]:
    """Sum each trained parameter's bits, on its device. Integer sums do not depend on their order."""
    sums = []
    for parameter in model.parameters():
        flat = parameter.detach().reshape(-1) if parameter.requires_grad else parameter.new_empty(0)
        bits = torch.int32 if flat.element_size() % 4 == 0 else torch.uint8
        sums.append(byte_view(flat).view(bits).sum(dtype=torch.int32))
    return torch.stack(sums).tolist()


def _all_gather_ints(world: World, membership: Membership, row: list[int]) -> list[list[int]]:
    table = torch.zeros(membership.workers, len(row), dtype=torch.int64)
    table[membership.ranks[0]] = torch.tensor(row)
    world.all_reduce(table).wait()
    return table.tolist()
