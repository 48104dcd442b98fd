"""Broadcast weights along a chain of workers, over the process group or over HTTP."""

from __future__ import annotations

import platform
from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor

from shoal.distributed.base import Meeting, MeetingWorld
from shoal.errors import ExchangeFailed

CHUNK_BYTES = 1 << 20


class LeaderLost(ExchangeFailed):
    """The source ``rank`` of a broadcast failed before any peer had all of its weights."""

    def __init__(self, rank: int, why: str) -> None:
        super().__init__(f"Could not receive the weights of rank {rank}: {why}")
        self.rank = rank


class Carrier(Protocol):
    """Broadcasts rows. Each worker has one instance."""

    @property
    def address(self) -> str:
        """Where peers fetch this worker's weights: ``HOST:PORT``, or only the host."""
        ...

    @property
    def received_bytes(self) -> int:
        """Payload received, including through shared memory."""
        ...

    @property
    def shared_bytes(self) -> int:
        """Payload received through shared memory."""
        ...

    @property
    def sent_bytes(self) -> int:
        """Payload sent so far."""
        ...

    @property
    def socket_sent_bytes(self) -> int:
        """Bytes sent on the transport's own sockets, as counted by the kernel."""
        ...

    @property
    def passed(self) -> Tensor | None:
        """A read-only copy of the row published at this sync point, if one was made."""
        ...

    def begin_meeting(self) -> None:
        """Release the buffers of the previous sync point."""
        ...

    def broadcast(self, row: Tensor, line: Sequence[int], meeting: Meeting, key: str) -> Tensor:
        """Pass the contiguous ``[d]`` row of rank ``line[0]`` along ``line``, and return it.

        ``key`` is a unique name for the broadcast, equal on all workers.

        Raises:
            LeaderLost: The source failed. The rule may follow another worker.
            ExchangeFailed: The whole sync point failed.
        """
        ...

    def close(self) -> None:
        """Free sockets and threads. Harmless when called twice."""
        ...


class ChainCarrier:
    """A pipelined send/receive chain of (p - 1) N bytes. Any failure aborts the sync point."""

    def __init__(self, world: MeetingWorld) -> None:
        self._world = world
        self.received_bytes = 0
        self.sent_bytes = 0

    @property
    def address(self) -> str:
        """The hostname. The process group handles addressing."""
        return platform.node()

    @property
    def shared_bytes(self) -> int:
        """Always 0."""
        return 0

    @property
    def socket_sent_bytes(self) -> int:
        """It has no connections of its own."""
        return 0

    @property
    def passed(self) -> Tensor | None:
        """Always None, because rows are sent without a copy."""
        return None

    def begin_meeting(self) -> None:
        """Do nothing, because no buffers are kept."""

    def broadcast(self, row: Tensor, line: Sequence[int], meeting: Meeting, key: str) -> Tensor:
        """Forward the row chunk by chunk."""
        place = list(line).index(meeting.membership.ranks[0])
        before = line[place - 1] if place else None
        after = line[place + 1] if place + 1 < len(line) else None
        held = row if before is None else torch.empty_like(row)
        size = max(1, CHUNK_BYTES // row.element_size())
        sending = []
        for start in range(0, len(held), size):
            piece = held[start : start + size]
            if before is not None:
                self._world.receive(piece, before).wait()
                self.received_bytes += piece.numel() * piece.element_size()
            if after is not None:
                sending.append(self._world.send(piece, after))
                self.sent_bytes += piece.numel() * piece.element_size()
        for work in sending:
            work.wait()
        return held

    def close(self) -> None:
        """Nothing to free."""
