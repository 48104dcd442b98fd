"""Find and read a fleet's checkpoint, on disks that the ranks need not share."""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Protocol

from shoal._support import file_events
from shoal.distributed.control import checkpoint_store as store
from shoal.errors import UsageError
from shoal.frameworks.output_directory import identify_command
from shoal.migrate.trainers import GROUPS_REFUSAL, SET_ASIDE, ConvertedState, convert_state


class Ranks(Protocol):
    """The ranks of a restarted trainer."""

    rank: int
    size: int
    disks: list[int]

    @property
    def is_first_on_disk(self) -> bool: ...
    def gather[T](self, value: T) -> list[T]: ...
    def send_directory(self, source_rank: int, directory: Path, is_receiver: bool) -> None: ...


def open_converted(
    stack: ExitStack, ranks: Ranks, root: Path, training: int, *, is_past: bool
) -> ConvertedState | None:
    """Return the newest state that a fleet has stored for a training, on any disk. Collective.

    Args:
        root: The run's directory of checkpoints. A copy from another disk is there until ``stack`` closes.
        is_past: A later training has a checkpoint of the trainer's own.

    Raises:
        UsageError: The run has such checkpoints, and none can continue a trainer.
    """
    directory = root / f"fleet-{training}" if training else root
    own, is_damaged, has_groups, has_later = None, False, False, False
    if ranks.is_first_on_disk:
        with file_events.unobserved():
            own, is_damaged = _find_intact(directory)
            has_groups = any(root.glob("group-*/**/step-*"))
            has_later = bool(_list_from_fleets(root / f"fleet-{training + 1}"))
    names, damaged, grouped, later = zip(
        *ranks.gather((own and own.name, is_damaged, has_groups, has_later)), strict=True
    )
    if any(grouped):
        raise UsageError(GROUPS_REFUSAL)
    if not any(names):
        if any(damaged):
            raise store.NoReadableCheckpoint(directory)
        return None
    newest = max(filter(None, names), key=_read_step)
    has_own = names[ranks.disks[ranks.rank]] == newest
    path = directory / newest if has_own else root / f".step-converted-{training}.part"
    ranks.send_directory(names.index(newest), path, ranks.is_first_on_disk and not has_own)
    state = _read(path)
    if ranks.is_first_on_disk and not has_own:
        stack.callback(shutil.rmtree, path, ignore_errors=True)
    return _convert(state, directory / newest, is_past=is_past or any(later))


def _convert(state: dict[str, Any], checkpoint: Path, *, is_past: bool) -> ConvertedState:
    from shoal.fleet.state.packing import unpack
    from shoal.fleet.state.progress import TrainingProgress

    progress = TrainingProgress()
    progress.load_state_dict(state["progress"])
    return convert_state(
        state,
        checkpoint,
        epoch=progress.epoch,
        completed_epochs=progress.completed_epochs,
        is_past=is_past,
        command=identify_command(),
        unpack=unpack,
    )


def is_from_fleet(checkpoint: Path) -> bool:
    """Return whether a checkpoint has a fleet's manifest."""
    try:
        return "trainer" not in store.read_manifest(checkpoint)
    except store.DAMAGE:
        return False


def move_aside(checkpoint: Path) -> None:
    """Free the name of a fleet's checkpoint. If the writer of its successor dies, it is found there."""
    checkpoint.rename(checkpoint.with_name(SET_ASIDE + checkpoint.name))


def _read_step(name: str) -> int:
    return int(name.rpartition("-")[2])


def _list_from_fleets(directory: Path) -> list[Path]:
    found = [*store.list_checkpoints(directory), *directory.glob(f"{SET_ASIDE}step-*")]
    return sorted(filter(is_from_fleet, found), key=lambda path: _read_step(path.name))


def _find_intact(directory: Path) -> tuple[Path | None, bool]:
    """Return the newest intact one, and whether a later one is damaged."""
    is_damaged = False
    for path in reversed(_list_from_fleets(directory)):
        try:
            store.check_files(path)
        except store.DAMAGE as error:
            store.warn_about_damage(path, error)
            is_damaged = True
        else:
            return path, is_damaged
    return None, is_damaged


def _read(path: Path) -> dict[str, Any]:
    """A sharded run's tensors are read whole. Every start imports this module, but few need these."""
    from shoal.fleet.checkpoint.dcp_files import open_checkpoint
    from shoal.fleet.checkpoint.resharding import Layout, read_state

    with file_events.unobserved():
        return read_state(
            open_checkpoint(store.CheckpointDirectory(path.parent), path.name), Layout()
        )
