"""The checkpoints of a restarted trainer, on disks that the ranks need not share.

They have the layout of shoal's other checkpoints, so a bucket stores them in the same way: a directory
``step-N`` with a manifest and flat files. A file's name is its quoted path in the tree of one training, after
that training's number. So each checkpoint also has the final state of the script's earlier trainings.

Invariant: ``step-N`` appears by one rename, under the disk's lock.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

from shoal._support import file_events
from shoal._support.fs import sync_path, write_json
from shoal._support.locks import holding_lock
from shoal._support.parallel import map_in_threads
from shoal._support.progress import note_progress
from shoal.distributed.control import checkpoint_store as store
from shoal.errors import UsageError
from shoal.trainers.converted.checkpoints import is_from_fleet, move_aside
from shoal.trainers.peers import Peers

FORMAT = 1
KEPT = 2
_THREADS = 4

Order = tuple[int, int, int]
"""A training's number, the steps of all trainings, and the place after the last of them."""


class TrainerCheckpoints:
    """The checkpoints in ``directory`` that name the run ``run_id``."""

    def __init__(self, directory: Path, run_id: str) -> None:
        self._directory = directory
        self._run_id = run_id

    def _list(self) -> list[Path]:
        """Return them with the newest first."""
        found = []
        for path in reversed(store.list_checkpoints(self._directory)):
            with suppress(*store.DAMAGE):
                if store.read_manifest(path)["trainer"]["run"] == self._run_id:
                    found.append(path)
        return found

    def read_newest(self) -> dict[str, Any] | None:
        """Return the entry ``trainer`` of its manifest."""
        return next((store.read_manifest(path)["trainer"] for path in self._list()), None)

    def has(self, order: Order) -> bool:
        """Return whether this disk has that checkpoint, or a later one."""
        newest = self.read_newest()
        return newest is not None and tuple(newest["order"]) >= order

    @contextmanager
    def locked(self) -> Iterator[None]:
        with file_events.unobserved():
            self._directory.mkdir(parents=True, exist_ok=True)
            with holding_lock(self._directory / ".step-lock", required=False):
                yield

    # A restart

    def share_newest(self, peers: Peers) -> None:
        """Give all disks the newest intact checkpoint that any of them has. Collective.

        Raises:
            UsageError: There are checkpoints, but none that this version can read.
        """
        own, damaged = None, []
        if peers.is_first_on_disk:
            with self.locked():
                for pattern in (".step-*.links", ".step-*.part"):  # of ranks that have exited
                    for tree in self._directory.glob(pattern):
                        shutil.rmtree(tree, ignore_errors=True)
                own, damaged = self._find_intact()
        orders = peers.gather(own)
        if not any(orders):
            if any(peers.gather(bool(damaged))):
                raise store.NoReadableCheckpoint(self._directory)
            return
        with file_events.unobserved():
            for path in damaged:  # Otherwise its step would not be saved again.
                shutil.rmtree(aside := path.with_name(f".{path.name}.damaged"), ignore_errors=True)
                path.rename(aside)
        newest = max(filter(None, orders))
        is_receiver = peers.is_first_on_disk and own != newest
        path = self._directory / store.name_step(newest[1])
        with file_events.unobserved():
            if is_receiver and is_from_fleet(path):
                move_aside(path)
        peers.gather(None)
        peers.send_directory(orders.index(newest), path, is_receiver)

    def _find_intact(self) -> tuple[tuple[int, ...] | None, list[Path]]:
        """Return the newest intact one's order and size, and the later ones that are damaged."""
        damaged = []
        for path in reversed(store.list_checkpoints(self._directory)):
            try:
                described = store.read_manifest(path).get("trainer")
                if described is None or described["run"] != self._run_id:
                    continue
                store.check_files(path)
            except store.DAMAGE as error:
                store.warn_about_damage(path, error)
                damaged.append(path)
                continue
            if described["format"] > FORMAT:
                raise UsageError(f"{path} needs a newer version of shoal. Upgrade it.")
            return (*described["order"], described["size"]), damaged
        return None, damaged

    @contextmanager
    def reserving_tree(self, worker: str) -> Iterator[Path]:
        """Yield a place for :meth:`link_tree`. After an exit in the block, the next start clears it."""
        tree = self._directory / f".step-{worker}.links"
        try:
            yield tree
        finally:
            with file_events.unobserved():
                shutil.rmtree(tree, ignore_errors=True)

    def link_tree(self, training: int, tree: Path) -> bool:
        """Fill ``tree`` with links to a training's newest files. Return whether it has any."""
        newest = next(iter(self._list()), None)
        prefix = f"{training}-"
        files = list(newest.glob(f"{prefix}*")) if newest else []
        with file_events.unobserved():
            for file in files:
                link = tree / unquote(file.name.removeprefix(prefix))
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to(file)
        return bool(files)

    # Writing

    def locate_draft(self, order: Order, writer: str) -> Path:
        """Each writer has its own, since some file systems have no locks."""
        return self._directory / f".{store.name_step(order[1])}.{writer}.part"

    def publish(self, order: Order, size: int, tree: Path) -> None:
        """Move the files of ``tree``, which is in a draft, into a new checkpoint. Call it under the lock."""
        training, step, _ = order
        draft = tree.parent
        whole = draft / "whole"
        whole.mkdir()
        for file in filter(Path.is_file, list(tree.rglob("*"))):
            file.rename(whole / f"{training}-{quote(str(file.relative_to(tree)), safe='')}")
        files = _describe_files(list(whole.iterdir())) | self._link_earlier(training, whole)
        described: dict[str, Any] = {
            "format": FORMAT,
            "run": self._run_id,
            "order": order,
            "size": size,
        }
        described["losses"] = {}
        write_json(whole / store.MANIFEST, {"step": step, "trainer": described, "files": files})
        final = self._directory / store.name_step(step)
        if is_from_fleet(final):
            move_aside(final)
        elif final.exists():
            final.rename(draft / "replaced")
        whole.rename(final)
        sync_path(self._directory)
        for path in (draft, *self._list()[KEPT:]):
            shutil.rmtree(path, ignore_errors=True)

    def _link_earlier(self, training: int, whole: Path) -> dict[str, Any]:
        files = {}
        for newest in self._list()[:1]:
            for name, entry in store.read_manifest(newest)["files"].items():
                if int(name.partition("-")[0]) < training:
                    _link_or_copy(newest / name, whole / name)
                    files[name] = entry
        return files

    def add_losses(self, order: Order, size: int, losses: dict[str, list[float]]) -> None:
        """Note the losses of the step after a checkpoint, unless they are known. Call it under the lock."""
        for newest in self._list()[:1]:
            manifest = store.read_manifest(newest)
            described = manifest["trainer"]
            # As text, because JSON has no NaN.
            new = {rank: list(map(repr, values)) for rank, values in losses.items() if values}
            is_same_step = (tuple(described["order"]), described["size"]) == (order, size)
            if is_same_step and new.keys() - described["losses"]:
                described["losses"] = new | described["losses"]
                write_json(newest / store.MANIFEST, manifest)


def _describe_files(files: list[Path]) -> dict[str, Any]:
    """Return the manifest's entries, once the files are on the disk."""
    entries: dict[str, Any] = {}

    def describe(file: Path) -> None:
        with file.open("rb") as stream:
            digest = hashlib.file_digest(stream, "sha256").hexdigest()
        entries[file.name] = {"bytes": file.stat().st_size, "sha256": digest}

    def run(task: tuple[Callable[[Path], None], Path]) -> None:
        task[0](task[1])
        note_progress()

    map_in_threads(
        run, [(work, file) for file in files for work in (describe, sync_path)], _THREADS
    )
    return dict(sorted(entries.items()))


def _link_or_copy(file: Path, target: Path) -> None:
    try:
        os.link(file, target)
    except OSError:  # Some file systems have no hard links.
        shutil.copyfile(file, target)
