"""All-gather bytes using all-reduce, the one collective that every world has."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from shoal.distributed.base import Membership, World


def all_gather_bytes(
    world: World,
    membership: Membership,
    mine: Sequence[bytes],
    device: torch.device,
    *,
    defers_flags: bool = False,
) -> tuple[list[bytes], torch.Tensor]:
    """Gather one payload from each rank.

    Args:
        mine: The payload of each rank in ``membership.ranks``.
        defers_flags: Keep this worker's leave, and any other planned change, out of this exchange.

    Returns:
        The payloads in rank order, and the world's summed flags for ``world.finish_step``.

    Raises:
        ExchangeFailed: A peer was lost.
    """
    workers, slots = membership.workers, world.flag_slots
    flags = torch.zeros(slots)
    if slots and not defers_flags:
        world.write_flags(flags)
    lengths = torch.zeros(workers + slots, dtype=torch.float64)
    for rank, payload in zip(membership.ranks, mine, strict=True):
        lengths[rank] = len(payload)
    lengths[workers:] = flags
    lengths = lengths.to(device)
    world.all_reduce(lengths).wait()
    sizes = [int(size) for size in lengths[:workers].tolist()]
    words = max(1, (max(sizes) + 7) // 8)
    table = torch.zeros(workers, words, dtype=torch.int64)
    raw = table.view(torch.uint8).view(workers, words * 8)
    for rank, payload in zip(membership.ranks, mine, strict=True):
        if payload:
            raw[rank, : len(payload)] = torch.frombuffer(bytearray(payload), dtype=torch.uint8)
    table = table.to(device)
    world.all_reduce(table).wait()
    raw = table.cpu().view(torch.uint8).view(workers, words * 8)
    payloads = [bytes(raw[rank, :size].numpy()) for rank, size in enumerate(sizes)]
    return payloads, lengths[workers:].float().cpu()
