"""Keep each rank's replica of a sync rule through a restart, on that rank's own disk.

A checkpoint has only one replica, with which any rank can continue. These files are never sent or uploaded.
Each is named by its checkpoint's step and by the rounds that it has had, since it suits only that center.
"""

from __future__ import annotations

import shutil
from typing import Any

import torch

from shoal._support import file_events
from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import worker_env
from shoal.trainers.peers import Peers


class ReplicaFiles:
    """Those of one of the script's trainings."""

    def __init__(self, training: int, peers: Peers) -> None:
        self._directory = worker_env.require_run_dir() / "checkpoints" / f".replicas-{training}"
        self._peers = peers

    def write(self, step: int, rounds: int, replica: dict[str, Any]) -> None:
        """Replace this rank's. Any thread may call it."""
        rank = self._peers.rank
        draft = self._directory / f".{rank}.part"
        trainer_link.progress.is_saving = True
        try:
            with file_events.unobserved():
                self._directory.mkdir(parents=True, exist_ok=True)
                # The script may have replaced `torch.save`, as to write only on rank 0.
                torch.serialization.save(replica, draft)
                for earlier in self._directory.glob(f"*-{rank}.pt"):
                    earlier.unlink()
                draft.rename(self._directory / f"{step}-{rounds}-{rank}.pt")
        finally:
            trainer_link.progress.is_saving = False

    def take(self, step: int, rounds: int) -> dict[str, Any] | None:
        """Return the replica that had this rank, or else one that no other rank on this disk takes."""
        peers = self._peers
        files = {
            int(file.stem.rpartition("-")[2]): file
            for file in self._directory.glob(f"{step}-{rounds}-*.pt")
        }
        here = [rank for rank, disk in enumerate(peers.disks) if disk == peers.disks[peers.rank]]
        others = [files.pop(rank) for rank in sorted(files.keys() - set(here))]
        files |= zip((rank for rank in here if rank not in files), others, strict=False)
        file = files.get(peers.rank)
        return file and torch.load(file, "cpu", weights_only=True)

    def remove(self) -> None:
        if self._peers.is_first_on_disk:
            with file_events.unobserved():
                shutil.rmtree(self._directory, ignore_errors=True)
