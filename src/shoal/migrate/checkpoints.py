"""Find and read a released checkpoint, on disks that the ranks need not share."""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Protocol

from shoal._support import file_events
from shoal.distributed.control import checkpoint_store as store
from shoal.errors import UsageError
from shoal.frameworks.output_directory import identify_command

_RELEASED = "released-"


class Ranks(Protocol):
    """The ranks of a restarted trainer."""

    rank: int
    size: int
    disks: list[int]

    @property
    def is_first_on_disk(self) -> bool: ...
    def gather[T](self, value: T) -> list[T]: ...
    def send_directory(self, source_rank: int, directory: Path, is_receiver: bool) -> None: ...


@dataclass(frozen=True)
class Position:
    """Where a training goes on.

    Attributes:
        batches: Those of the epoch that all ranks together have trained.
        is_whole: They are all of the epoch's, and only the hooks of its end are left.
        is_validation_pending: The last step has left its validation to the epoch's end.
    """

    epoch: int
    batches: int = 0
    is_whole: bool = False
    is_validation_pending: bool = False


@dataclass(frozen=True)
class ReleasedTraining:
    """The stored state of one ``train`` or ``fit`` call.

    Attributes:
        name: That of its directory of checkpoints, and of its journal of saves.
        is_past: A later training of the script has begun.
    """

    state: dict[str, Any]
    name: str
    is_past: bool

    @property
    def parts(self) -> dict[str, Any]:
        return self.state["extra"]

    @property
    def adapter(self) -> dict[str, Any]:
        """What the adapter has stored for any framework."""
        return self.parts["trainer"]

    @property
    def rounds(self) -> dict[str, Any] | None:
        """The state of its sync rule."""
        return self.parts.get("shoal.sync", {}).get("rounds")

    def read_framework(self, framework: str, key: str) -> dict[str, Any]:
        """Return a new copy of the framework's own state, which has the entry ``key``."""
        from shoal.fleet.state.packing import unpack

        stored = unpack(self.adapter["trainer"])
        if key not in stored:
            raise UsageError(
                f"The run's checkpoint is not that of a {framework} Trainer. Resume it with the script "
                "that has started it, or start a new run in another --run-dir."
            )
        return stored

    @cached_property
    def position(self) -> Position:
        from shoal.fleet.state.progress import TrainingProgress

        progress = TrainingProgress()
        progress.load_state_dict(self.state["progress"])
        stored = self.adapter["position"]
        epoch, is_pending = stored["epoch"], stored.get("is_validation_pending", False)
        if progress.epoch <= epoch:
            return Position(epoch, stored["batches"], is_validation_pending=is_pending)
        if stored.get("has_ended") or progress.completed_epochs > epoch:
            return Position(epoch + 1)
        return Position(epoch, stored["batches"], is_whole=True, is_validation_pending=is_pending)

    @property
    def is_stopped(self) -> bool:
        """Whether a hook has ended the training. With another command, a resume trains on."""
        stop = self.adapter.get("stop", {})
        return bool(stop.get("is_due")) or stop.get("command", False) == identify_command()


def open_released(
    stack: ExitStack, ranks: Ranks, root: Path, training: int, *, is_past: bool
) -> ReleasedTraining | None:
    """Return the newest released state of a training that any disk has. Collective.

    Args:
        root: The run's directory of checkpoints. A copy from another disk is there until ``stack`` closes.
        is_past: A later training has a checkpoint in today's format.

    Raises:
        UsageError: The run has such checkpoints, and none can continue a trainer.
    """
    directory = root / f"fleet-{training}" if training else root
    own, is_damaged, has_groups, has_later = None, False, False, False
    if ranks.is_first_on_disk:
        with file_events.unobserved():
            own, is_damaged = _find_intact(directory)
            has_groups = any(root.glob("group-*/**/step-*"))
            has_later = bool(_list_released(root / f"fleet-{training + 1}"))
    names, damaged, grouped, later = zip(
        *ranks.gather((own and own.name, is_damaged, has_groups, has_later)), strict=True
    )
    if any(grouped):
        raise UsageError(
            "The run was started with --groups, which needs a port since shoal 0.9. Its checkpoints are "
            "unchanged. Finish it with shoal 0.8, or start a new run from the trainer's own checkpoint."
        )
    if not any(names):
        if any(damaged):
            raise store.NoReadableCheckpoint(directory)
        return None
    newest = max(filter(None, names), key=_read_step)
    has_own = names[ranks.disks[ranks.rank]] == newest
    path = directory / newest if has_own else root / f".step-released-{training}.part"
    ranks.send_directory(names.index(newest), path, ranks.is_first_on_disk and not has_own)
    state = _read(path)
    if ranks.is_first_on_disk and not has_own:
        stack.callback(shutil.rmtree, path, ignore_errors=True)
    if "trainer" not in state["extra"]:
        raise UsageError(
            f"{directory / newest} is the checkpoint of a port, which a trainer cannot continue. Resume "
            "the run with the script that has started it, or start a new run in another --run-dir."
        )
    return ReleasedTraining(state, directory.name, is_past or any(later))


def is_released(checkpoint: Path) -> bool:
    """Return whether a checkpoint has a fleet's manifest."""
    try:
        return "trainer" not in store.read_manifest(checkpoint)
    except store.DAMAGE:
        return False


def move_aside(checkpoint: Path) -> None:
    """Free a released checkpoint's name. If the writer of its successor dies, it is found there."""
    checkpoint.rename(checkpoint.with_name(_RELEASED + checkpoint.name))


def _read_step(name: str) -> int:
    return int(name.rpartition("-")[2])


def _list_released(directory: Path) -> list[Path]:
    found = [*store.list_checkpoints(directory), *directory.glob(f"{_RELEASED}step-*")]
    return sorted(filter(is_released, found), key=lambda path: _read_step(path.name))


def _find_intact(directory: Path) -> tuple[Path | None, bool]:
    """Return the newest intact one, and whether a later one is damaged."""
    is_damaged = False
    for path in reversed(_list_released(directory)):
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
