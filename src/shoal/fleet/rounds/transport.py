"""How a leader's weights come to those that follow it."""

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
    """The worker whose weights were to come is gone, and nobody else had all of them.

    Args:
        rank: of that worker.
    """

    def __init__(self, rank: int, why: str) -> None:
        super().__init__(f"rank {rank}: its weights did not come ({why})")
        self.rank = rank


class Carrier(Protocol):
    """Broadcasts rows; one instance per worker."""

    @property
    def address(self) -> str:
        """Where others get this worker's weights, in its note: ``HOST:PORT``, or its host alone."""
        ...

    @property
    def received_bytes(self) -> int:
        """Payload received so far, that read in shared memory included."""
        ...

    @property
    def shared_bytes(self) -> int:
        """Of it, what was read in shared memory and crossed no socket."""
        ...

    @property
    def sent_bytes(self) -> int:
        """Payload sent so far."""
        ...

    @property
    def socket_sent_bytes(self) -> int:
        """What the kernel counted as sent on its connections; 0 where others than it send."""
        ...

    @property
    def passed(self) -> Tensor | None:
        """``[d]``, the copy of its own row that this worker gave to the others in this meeting, if it made
        one; nobody writes into it."""
        ...

    def begin_meeting(self) -> None:
        """A new meeting: all of its members have what they were to get in the one before."""
        ...

    def broadcast(self, row: Tensor, line: Sequence[int], meeting: Meeting, key: str) -> Tensor:
        """Pass a row along a line of ranks that holds this worker's.

        Args:
            row: ``[d]``, this worker's own, contiguous; that of the first in the line is passed.
            line: the source first, then those that listen.
            meeting: who is there.
            key: names the broadcast; the same on all, never used before.

        Returns:
            ``[d]``, the source's row.

        Raises:
            LeaderLost: it did not come, and the source is to blame; a rule may follow another one.
            ExchangeFailed: the whole meeting has failed.
        """
        ...

    def close(self) -> None:
        """Free sockets and threads. Harmless when called twice."""
        ...


class ChainCarrier:
    """A pipelined chain of messages through the world: exactly (p - 1) N bytes.

    A worker that dies in it ends the meeting for all.

    Args:
        world: in which the workers meet.
    """

    def __init__(self, world: MeetingWorld) -> None:
        self._world = world
        self.received_bytes = 0
        self.sent_bytes = 0

    @property
    def address(self) -> str:
        """The host's name alone: the world knows its members."""
        return platform.node()

    @property
    def shared_bytes(self) -> int:
        """All of it goes by messages."""
        return 0

    @property
    def socket_sent_bytes(self) -> int:
        """It has no connections of its own."""
        return 0

    @property
    def passed(self) -> Tensor | None:
        """It makes none."""
        return None

    def begin_meeting(self) -> None:
        """Nothing is kept."""

    def broadcast(self, row: Tensor, line: Sequence[int], meeting: Meeting, key: str) -> Tensor:
        """See :class:`Carrier`."""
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
