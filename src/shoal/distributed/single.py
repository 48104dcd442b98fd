"""A world of one worker: no network, no threads, no copies."""

from __future__ import annotations

from torch import Tensor

from shoal.distributed.base import (
    DONE,
    Membership,
    SyncMetadata,
    SyncPoint,
    UnsupervisedWorld,
    Work,
)
from shoal.errors import ShoalError


class SingleWorld(UnsupervisedWorld):
    """The ``SyncPointWorld`` that :func:`shoal.init` uses without a launcher."""

    def __init__(self, name: str = "alone", *, started: bool = False) -> None:
        super().__init__()
        self._membership = Membership(names=(name,), ranks=(0,), token=name)
        self._started = started

    def start_step(self, *, shrink_only: bool = False) -> Membership:
        self._bootstrap_once()
        return self._membership

    def all_reduce(self, tensor: Tensor) -> Work:
        return DONE

    def finish_step(self, flags: Tensor | None) -> None:
        self.left = self._is_leaving

    def start_sync_point(self, note: SyncMetadata, *, shrink_only: bool = False) -> SyncPoint:
        membership = self.start_step(shrink_only=shrink_only)
        leaving = frozenset(membership.names if self._is_leaving else ())
        return SyncPoint(membership, {membership.names[0]: note}, leaving)

    def finish_sync_point(self) -> None:
        self.finish_step(None)

    def is_awaited(self) -> bool:
        return False

    def send(self, tensor: Tensor, rank: int) -> Work:
        raise ShoalError(f"Cannot send to rank {rank} in a single-worker world.")

    def receive(self, tensor: Tensor, rank: int) -> Work:
        raise ShoalError(f"Cannot receive from rank {rank} in a single-worker world.")

    def rejoin(self) -> None:
        """Undo a leave, so that the process can train again."""
        self._is_leaving = False
        self.left = False
