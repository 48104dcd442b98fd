"""A fixed-size world over ``torch.distributed``.

Used under launchers, such as torchrun, that set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT. Losing a
worker ends the run, which can then resume from its last checkpoint.
"""

from __future__ import annotations

import json
import os
import secrets
import signal
import threading
from collections.abc import Callable, Iterator
from dataclasses import astuple, replace
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from shoal._support.loader_signals import patch_terminate
from shoal._support.torch_internals import c10d, default_store
from shoal.distributed.base import (
    Membership,
    PendingWork,
    Position,
    SelectiveHolder,
    StateHolder,
    SyncMetadata,
    SyncPoint,
    UnsupervisedWorld,
    Work,
    receive_on_host,
)
from shoal.distributed.control.failover import handle_signal
from shoal.distributed.election import elect
from shoal.distributed.gather import all_gather_bytes
from shoal.distributed.static_rank_store import StaticRankStore
from shoal.distributed.transfer.serialization import (
    ChunkReader,
    EncodedState,
    decode,
    encode,
    read_exactly,
)
from shoal.errors import ShoalError, UsageError

_CHUNK_BYTES = 16 * 2**20
_VARIABLES = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")


class StaticWorld(UnsupervisedWorld):
    """A ``SyncPointWorld`` of all ranks of a process group.

    If one worker leaves, all stop. A lost worker raises ``ShoalError`` on the others.

    Args:
        group: An initialized process group, or None for the default group.
        device: The device used for reductions and broadcasts.
    """

    flag_slots = 1  # counts the workers that want to stop

    def __init__(
        self, group: dist.ProcessGroup | None = None, *, device: torch.device | str = "cpu"
    ):
        super().__init__()
        # After shoal.init_process_group(), the default group sends its calls through this world.
        host = None if group else getattr(dist.group.WORLD, "host_transport", None)
        self._group = group = group or getattr(dist.group.WORLD, "transport", dist.group.WORLD)
        self._device = torch.device(device)
        # Flags and messages are CPU tensors, which NCCL cannot handle.
        self._host = host or group
        if self._device.type == "cuda" and "gloo" not in dist.get_backend_config(self._host):
            ranks = None if group is None else dist.get_process_group_ranks(group)
            host = dist.new_group(ranks, backend="gloo")
            assert isinstance(host, dist.ProcessGroup), "this rank is in the group"
            self._host = host
        self._rank = dist.get_rank(group)
        self._size = dist.get_world_size(group)
        self._owns_group = False
        self._membership: Membership | None = None
        self._closed = False
        self._stop_flag = 0.0

    @classmethod
    def from_environment(
        cls, device: torch.device | str = "cpu", *, timeout_seconds: float | None = None
    ) -> StaticWorld:
        """Create a world from RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT.

        Args:
            device: CUDA devices use NCCL. Others use Gloo.
            timeout_seconds: Timeout of a collective, by default torch's. Gloo detects a dead local
                worker immediately, but NCCL may need this timeout.

        Raises:
            UsageError: A variable is missing or the rendezvous failed.
        """
        if dist.is_initialized():
            return cls(device=device)
        missing = [name for name in _VARIABLES if name not in os.environ]
        if missing:
            raise UsageError(
                f"Missing environment variables: {', '.join(missing)}. Start the script with "
                "torchrun, or unset RANK to train on one worker."
            )
        on = torch.device(device)
        timeout = None if timeout_seconds is None else timedelta(seconds=timeout_seconds)
        # Report a lost worker from wait(). Otherwise NCCL's watchdog kills the process.
        os.environ.setdefault("TORCH_NCCL_BLOCKING_WAIT", "1")
        try:
            dist.init_process_group("nccl" if on.type == "cuda" else "gloo", timeout=timeout)
        except (RuntimeError, ValueError) as error:
            raise UsageError(
                f"Rank {os.environ['RANK']} of {os.environ['WORLD_SIZE']} failed to rendezvous "
                f"at {os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']} ({error}). Start "
                "all workers with the same address and a free port."
            ) from error
        world = cls(device=on)
        world._owns_group = True
        return world

    def start_step(self, *, shrink_only: bool = False) -> Membership:
        if self.left or self._closed:
            raise ShoalError("Cannot start a step: this worker has left the fleet.")
        if self._membership is None:
            names = tuple(f"rank{rank}" for rank in range(self._size))
            members = Membership(names=names, ranks=(self._rank,))
            self._membership = replace(members, token=self._synchronize_state(members))
            store = c10d.PrefixStore(f"shoal/ranks/{self._membership.token}", default_store())
            self.rank_store = StaticRankStore(store, self._rank, self._size)
        return self._membership

    def all_reduce(self, tensor: Tensor) -> Work:
        group = self._group if tensor.device.type == self._device.type else self._host
        return _start_work(lambda: dist.all_reduce(tensor, group=group, async_op=True))

    def start_sync_point(self, note: SyncMetadata, *, shrink_only: bool = False) -> SyncPoint:
        membership = self.start_step(shrink_only=shrink_only)
        gathered = self._gather(membership, {"note": dict(note), "leaving": self._is_leaving})
        self._stop_flag = float(any(one["leaving"] for one in gathered))
        notes = {name: one["note"] for name, one in zip(membership.names, gathered, strict=True)}
        leaving = frozenset(membership.names if self._stop_flag else ())
        return SyncPoint(membership, notes, leaving)

    def finish_sync_point(self) -> None:
        self.finish_step(torch.tensor([self._stop_flag]))

    def is_awaited(self) -> bool:
        """Always False, because the others cannot continue without this worker anyway."""
        return False

    def send(self, tensor: Tensor, rank: int) -> Work:
        held = tensor.detach().cpu()
        return _start_work(lambda: dist.isend(held, group=self._host, group_dst=rank))

    def receive(self, tensor: Tensor, rank: int) -> Work:
        return receive_on_host(
            lambda held: _start_work(lambda: dist.irecv(held, group=self._host, group_src=rank)),
            tensor,
        )

    def write_flags(self, slots: Tensor) -> None:
        slots[0] = float(self._is_leaving)

    def finish_step(self, flags: Tensor | None) -> None:
        if flags is None:
            raise _worker_lost_error(None)
        if float(flags[0]) > 0:
            self.left = True

    def request_leave(self) -> None:
        """One worker's leave stops all of them."""
        super().request_leave()
        self.wants_to_leave = True
        self.is_run_stopping = True

    def leave_on_sigterm(self) -> None:
        """Treat the first SIGTERM as a leave request, unless the script handles that signal."""
        patch_terminate()
        is_main = threading.current_thread() is threading.main_thread()
        if not is_main or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
            return
        pid = os.getpid()

        def handle(number: int, _frame: object) -> None:
            signal.signal(number, signal.SIG_DFL)
            if self._closed or self._membership is None or os.getpid() != pid:
                signal.raise_signal(number)
            self.request_leave()

        handle_signal(signal.SIGTERM, handle)

    def close(self) -> None:
        """Destroy the process group if this world created it. Idempotent."""
        if not self._closed:
            self._closed = True
            if self._owns_group and dist.is_initialized():
                dist.destroy_process_group()

    def _synchronize_state(self, members: Membership) -> str:
        """Give all ranks the elected state and return the membership token."""
        holder = self._holder
        assert holder is not None, "attach() comes before start_step()"
        try:
            own = [secrets.token_hex(8), *astuple(holder.position())]
            gathered = self._gather(members, own)
            positions = {f"{rank:09d}": Position(*row[1:]) for rank, row in enumerate(gathered)}
            election = elect(positions)
            source = int(election.owner)
            if election.starter is not None and source == self._rank:
                holder.bootstrap()
            if election.sources:
                receivers = [positions[name] for name in election.sources]
                self._broadcast_state(
                    holder, source, receivers, lagging=f"{self._rank:09d}" in election.sources
                )
        except RuntimeError as error:
            raise _worker_lost_error(error) from error
        return gathered[0][0]

    def _gather(self, members: Membership, own: object) -> list[Any]:
        """All-gather a JSON value."""
        payloads, _ = all_gather_bytes(self, members, [json.dumps(own).encode()], self._device)
        return [json.loads(payload) for payload in payloads]

    def _broadcast_state(
        self, holder: StateHolder, source: int, receivers: list[Position], *, lagging: bool
    ) -> None:
        """Broadcast the state of ``source``. Ranks that already have it discard the data."""
        root = dist.get_global_rank(self._group, source) if self._group is not None else source
        length = torch.zeros(1, dtype=torch.int64, device=self._device)
        payload: EncodedState | None = None
        if source == self._rank:
            if isinstance(holder, SelectiveHolder):
                payload = encode(holder.snapshot_for(receivers))
            else:
                payload = encode(holder.snapshot())
            length[0] = payload.length_bytes
        dist.broadcast(length, root, group=self._group)
        total = int(length.item())
        pieces = self._pieces(payload, total, root)
        if lagging:
            holder.restore(decode(ChunkReader(pieces).read_into, total))
        else:
            for _ in pieces:
                pass

    def _pieces(self, payload: EncodedState | None, total: int, root: int) -> Iterator[memoryview]:
        """Broadcast in chunks. Every rank must consume all of them."""
        outgoing = ChunkReader(() if payload is None else payload.chunks())
        buffer = torch.empty(min(total, _CHUNK_BYTES), dtype=torch.uint8)
        view = memoryview(buffer.numpy())  # pyright: ignore - an array is a buffer
        for sent in range(0, total, _CHUNK_BYTES):
            size = min(total - sent, _CHUNK_BYTES)
            if payload is not None:
                read_exactly(outgoing.read_into, view[:size])
            piece = buffer[:size].to(self._device)
            dist.broadcast(piece, root, group=self._group)
            if payload is None:
                buffer[:size].copy_(piece)
            yield view[:size]


def _start_work(start: Callable[[], dist.Work | None]) -> Work:
    try:
        work = start()
    except RuntimeError as error:
        raise _worker_lost_error(error) from error
    assert work is not None
    return PendingWork(work.wait, _worker_lost_error)


def _worker_lost_error(error: BaseException | None) -> ShoalError:
    return ShoalError(
        f"A worker was lost{f' ({error})' if error else ''}, and a fixed-size fleet "
        "cannot continue without it. Restart all workers with --resume (or resume=True)"
        " to continue from the last checkpoint."
    )
