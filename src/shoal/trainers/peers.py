"""The ranks' own Gloo group, beside the script's. What a rank has sent over it outlasts its machine."""

from __future__ import annotations

import os
import pickle
import secrets
import shutil
import struct
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from shoal._support import file_events
from shoal._support.progress import note_progress
from shoal._support.torch_internals import c10d
from shoal._support.worker_env import worker_env
from shoal.distributed.elastic.process_group import GlooEndpoint
from shoal.distributed.transfer.sockets import any_closed

# A rank may wait here while another evaluates or saves. The supervisor detects hangs.
_LIMIT = timedelta(days=7)
# Most values fit in the first round of a gather, which also tells the length of the others.
_FIRST_BYTES = 1 << 11
_LENGTH = struct.Struct("<Q")
_PIECE_BYTES = 1 << 24
# A process's connections close one after the other.
_CLOSE_SECONDS = 0.5


class Peers:
    """Creating it is collective, as are its methods. They raise ``RuntimeError`` if a rank is lost.

    Attributes:
        disks: For each rank, the lowest one that sees the same run directory.
    """

    def __init__(self) -> None:
        self.rank = dist.get_rank() if dist.is_initialized() else 0
        self.size = dist.get_world_size() if dist.is_initialized() else 1
        self._connections: dict[int, str] = {}
        if self.size > 1:
            world: Any = dist.group.WORLD
            store = c10d.PrefixStore("shoal", world.get_group_store())
            endpoint = GlooEndpoint(worker_env.advertised_host, _LIMIT.total_seconds())
            self._group: Any = endpoint.connect(store, self.rank, self.size, lambda: None)
            self._connections = endpoint.connections(set(self.gather(endpoint.port)))
        self.disks = self._find_disks()

    def _find_disks(self) -> list[int]:
        """Machines can have the same path on different disks, so each rank looks for the others' files."""
        run_dir = worker_env.require_run_dir()
        own = run_dir / f".probe.{secrets.token_hex(8)}"
        with file_events.unobserved():
            own.touch()
            try:
                names = self.gather(own.name)
                seen = set(os.listdir(run_dir))
                return self.gather(next(rank for rank, name in enumerate(names) if name in seen))
            finally:
                own.unlink()

    @property
    def is_first_on_disk(self) -> bool:
        return self.disks[self.rank] == self.rank

    def has_lost_rank(self) -> bool:
        """Return whether another rank's process has ended. A machine that vanishes does not show here."""
        if self._connections and not any_closed(self._connections):
            time.sleep(_CLOSE_SECONDS)
        return any_closed(self._connections)

    def gather[T](self, value: T) -> list[T]:
        """Return each rank's value."""
        if self.size == 1:
            return [value]
        payload = pickle.dumps(value)
        message = _LENGTH.pack(len(payload)) + payload
        messages = self._gather_bytes(message[:_FIRST_BYTES], _FIRST_BYTES)
        longest = _LENGTH.size + max(_LENGTH.unpack_from(each)[0] for each in messages)
        if longest > _FIRST_BYTES:
            rests = self._gather_bytes(message[_FIRST_BYTES:], longest - _FIRST_BYTES)
            messages = [first + rest for first, rest in zip(messages, rests, strict=True)]
        return [pickle.loads(each[_LENGTH.size :]) for each in messages]

    def start_any(self, flag: bool) -> Callable[[], bool]:
        """Start to find out whether any rank's flag is set, and return the wait for that."""
        if self.size == 1:
            return lambda: flag
        count = torch.tensor([int(flag)], device="cpu")
        work = self._group.allreduce([count])

        def wait() -> bool:
            work.wait()
            return bool(count)

        return wait

    def _gather_bytes(self, own: bytes, length: int) -> list[bytearray]:
        parts = [bytearray(length) for _ in range(self.size)]
        padded = bytearray(own.ljust(length, b"\0"))
        self._group.allgather([list(map(_view, parts))], [_view(padded)]).wait()
        return parts

    def send_directory(self, source_rank: int, directory: Path, is_receiver: bool) -> None:
        """Copy the tree ``directory`` of one rank to that of each receiver, which it replaces as a whole."""
        is_source = self.rank == source_rank
        with file_events.unobserved():
            files = filter(Path.is_file, directory.rglob("*") if is_source else ())
            own_sizes = {str(file.relative_to(directory)): file.stat().st_size for file in files}
            replies = self.gather((own_sizes, is_receiver and not is_source))
            sizes = replies[source_rank][0]
            receivers = [rank for rank, (_, is_wanted) in enumerate(replies) if is_wanted]
            if is_source and receivers:
                for name, size_bytes in sizes.items():
                    self._send_file(directory / name, size_bytes, receivers)
            elif self.rank in receivers:
                draft = directory.with_name(f".{directory.name}.part")
                shutil.rmtree(draft, ignore_errors=True)
                draft.mkdir(parents=True)
                for name, size_bytes in sizes.items():
                    self._receive_file(draft / name, size_bytes, source_rank)
                shutil.rmtree(directory, ignore_errors=True)
                draft.rename(directory)
        if receivers:
            self.gather(None)  # The other ranks of a receiver's disk may now read it.

    def send_file(self, source_rank: int, path: Path, *, is_receiver: bool) -> None:
        """Copy one rank's file to the ``path`` of each receiver."""
        with file_events.unobserved():
            own_bytes = path.stat().st_size if self.rank == source_rank else 0
            replies = self.gather((own_bytes, is_receiver))
            receivers = [rank for rank, (_, is_wanted) in enumerate(replies) if is_wanted]
            if self.rank == source_rank:
                self._send_file(path, own_bytes, receivers)
            elif is_receiver:
                self._receive_file(path, replies[source_rank][0], source_rank)

    def _send_file(self, path: Path, size_bytes: int, receivers: list[int]) -> None:
        with path.open("rb") as file:
            for start in range(0, size_bytes, _PIECE_BYTES):
                piece = bytearray(min(_PIECE_BYTES, size_bytes - start))
                file.readinto(piece)
                for work in [self._group.send([_view(piece)], rank, 0) for rank in receivers]:
                    work.wait()
                note_progress()

    def _receive_file(self, path: Path, size_bytes: int, source_rank: int) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            for start in range(0, size_bytes, _PIECE_BYTES):
                piece = bytearray(min(_PIECE_BYTES, size_bytes - start))
                self._group.recv([_view(piece)], source_rank, 0).wait()
                file.write(piece)
                note_progress()


def _view(data: bytearray) -> Tensor:
    return torch.frombuffer(data, dtype=torch.uint8)
