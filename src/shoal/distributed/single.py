"""A world of one worker: no network, no threads, no copies."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from shoal.distributed.base import Change, Membership, StateHolder, SyncMetadata, SyncPoint
from shoal.distributed.released import alias_released_methods
from shoal.errors import ShoalError


class CompletedWork:
    """An operation that is already complete."""

    def wait(self) -> None:
        pass


DONE = CompletedWork()


@alias_released_methods
class SingleWorld:
    """The ``SyncPointWorld`` that :func:`shoal.init` uses without a launcher."""

    def __init__(self, name: str = "alone", *, started: bool = False) -> None:
        self._membership = Membership(names=(name,), ranks=(0,), token=name)
        self._holder: StateHolder | None = None
        self._started = started
        self._leaving = False
        self._left = False

    @property
    def flag_slots(self) -> int:
        return 0

    @property
    def left(self) -> bool:
        return self._left

    @property
    def survivors(self) -> int:
        return 0

    def attach(self, holder: StateHolder) -> None:
        self._holder = holder

    def start_step(self, *, shrink_only: bool = False) -> Membership:
        assert self._holder is not None, "attach() comes first"
        if not self._started:
            self._started = True
            self._holder.bootstrap()
        return self._membership

    def all_reduce(self, tensor: Tensor) -> CompletedWork:
        return DONE

    def write_flags(self, slots: Tensor) -> None:
        pass

    def finish_step(self, flags: Tensor | None) -> None:
        self._left = self._leaving

    def start_sync_point(self, note: SyncMetadata, *, shrink_only: bool = False) -> SyncPoint:
        membership = self.start_step(shrink_only=shrink_only)
        leaving = frozenset(membership.names if self._leaving else ())
        return SyncPoint(membership, {membership.names[0]: note}, leaving)

    def finish_sync_point(self) -> None:
        self.finish_step(None)

    def is_awaited(self) -> bool:
        return False

    def send(self, tensor: Tensor, rank: int) -> CompletedWork:
        raise ShoalError(f"Cannot send to rank {rank} in a single-worker world.")

    def receive(self, tensor: Tensor, rank: int) -> CompletedWork:
        raise ShoalError(f"Cannot receive from rank {rank} in a single-worker world.")

    def request_leave(self) -> None:
        self._leaving = True

    def rejoin(self) -> None:
        """Undo a leave, so that the process can train again."""
        self._leaving = False
        self._left = False

    def take_changes(self) -> list[Change]:
        return []

    def report(self, progress: Mapping[str, float | int | str]) -> None:
        pass

    def event(self, row: Mapping[str, object]) -> None:
        pass

    def close(self) -> None:
        pass
