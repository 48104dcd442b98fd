"""The protocol of a restarted trainer: marks in every step, and a checkpoint when the ranks change.

A step has three places at which all ranks exchange their marks: its start, just before its update, and after
its hooks. The last place that a rank has passed is its *point*. Data-parallel ranks have the same weights and
optimizer. So any one of them can write a checkpoint of its point, without another rank.

Invariant: no rank updates its weights before all have summed their gradients, since that exchange is a barrier.
A sum that a failure has cut short therefore never reaches the weights. If the exchange fails on only some
ranks, each still has a whole point, and the restart takes the latest.

At a planned change, the ranks write at the start of a step. They then run its passes and exit before its
update, so that the restart can compare its losses. With sharded state they write together, and a failure writes
nothing.
"""

from __future__ import annotations

import enum
import io
import logging
import os
import pickle
import shutil
import sys
import threading
import time
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from shoal._support import file_events
from shoal._support.torch_internals import version_of
from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import worker_env
from shoal._support.worker_thread import WorkerThread
from shoal.errors import ResumableStop
from shoal.fleet.state.unpickler import SafeUnpickler
from shoal.migrate.trainers import ConvertedState
from shoal.trainers.attributes import Attributes
from shoal.trainers.checkpoints import Order, TrainerCheckpoints
from shoal.trainers.converted.checkpoints import open_converted
from shoal.trainers.interrupts import Interrupts
from shoal.trainers.marks import Mark, MarkExchange
from shoal.trainers.peers import Peers
from shoal.trainers.tensors import TensorReader, TensorValues

_log = logging.getLogger(__name__)

FRAMEWORK = "framework"
"""The folder of a training's tree that has the framework's own checkpoint."""
_STATE = "state.pkl"
_TENSORS = "tensors.pt"
_DEFAULT_SECONDS = 60.0
# All ranks wait for a periodic checkpoint. Unless the user has set the interval, that takes at most 2%.
_INTERVAL_PER_WRITE = 50
_UPDATE_SECONDS = 30.0


class Place(enum.IntEnum):
    """In the order in which they follow one update."""

    BEGIN = 0
    """Training has begun, and has changed nothing."""
    UPDATE = 1
    """The optimizer has stepped. The marks are from just before that."""
    END = 2
    """The step's hooks have run. A log, an evaluation, a save or the epoch's end may follow."""
    START = 3
    """The next step has its batches."""
    FINISH = 4
    """The last epoch has ended."""


@dataclass(frozen=True)
class Point:
    """What a checkpoint holds beside the framework's files and the shared tensors. All is plain.

    Attributes:
        step: The updates of all trainings so far.
        marks: Each rank's.
        common: The values that are equal on all ranks, such as the position in the data.
        frozen: A sample of each weight that the checkpoint lacks.
    """

    place: Place
    step: int
    marks: list[Mark]
    common: dict[str, Any]
    frozen: dict[str, bytes] = field(default_factory=dict[str, bytes])


@dataclass(frozen=True)
class Saved:
    """A training's part of the checkpoint from which this process resumes.

    Attributes:
        losses: By rank, those of the step after the point, as far as they are known.
        is_past: A later training of the script has begun.
    """

    point: Point
    tree: Path
    losses: dict[str, list[str]]
    is_past: bool

    def load_tensors(self) -> dict[str, Tensor]:
        path = self.tree / _TENSORS
        return torch.load(path, "cpu", weights_only=True, mmap=True) if path.exists() else {}


class Replica(Protocol):
    """What a sync rule adds to a checkpoint. :class:`~shoal.trainers.rounds.Rounds` explains it."""

    def saving(self) -> AbstractContextManager[None]: ...
    def write_state(self, directory: Path) -> None: ...
    def write_replica(self, step: int) -> None: ...


class _Reached(NamedTuple):
    """A point of this process, with the shared tensors and what they were at that time."""

    point: Point
    shared: Mapping[str, Tensor]
    sampled: TensorValues
    gradients: Mapping[str, Tensor]
    gradient_versions: dict[str, int]


class ScriptRun:
    """What the trainings of one process share. Creating it is collective.

    Attributes:
        trainings, steps: Those that have ended.
        resumed_step: That of the checkpoint with which the process has started.
    """

    def __init__(self) -> None:
        self.peers = Peers()
        self._directory = directory = worker_env.require_run_dir() / "checkpoints"
        self.checkpoints = TrainerCheckpoints(directory, os.environ["TORCHELASTIC_RUN_ID"])
        self.checkpoints.share_newest(self.peers)
        self._newest = self.checkpoints.read_newest()
        self.resumed_step: int = self._newest["order"][1] if self._newest else 0
        self.trainings = 0
        self.steps = 0

    def open_converted(self, stack: ExitStack) -> ConvertedState | None:
        """Return the state that a fleet has stored for the next training. Collective."""
        is_past = self._newest is not None and self._newest["order"][0] > self.trainings
        return open_converted(stack, self.peers, self._directory, self.trainings, is_past=is_past)

    def open_saved(self, tree: Path) -> Saved | None:
        """Return the next training's part of the newest checkpoint, as links in the directory ``tree``."""
        newest = self._newest
        if (
            newest is None
            or newest["order"][0] < self.trainings
            or not self.checkpoints.link_tree(self.trainings, tree)
        ):
            return None
        state = SafeUnpickler(io.BytesIO((tree / _STATE).read_bytes())).load()
        point = Point(**state | {"place": Place[state["place"]]})
        is_past = newest["order"][0] > self.trainings
        # Each disk has its survivors'.
        losses = dict(ChainMap(*self.peers.gather(newest["losses"])))
        return Saved(point, tree, {} if is_past else losses, is_past)


class Recovery:
    """One training on one rank. A framework's hooks call :meth:`exchange` and :meth:`reach` at each place.

    Args:
        write_framework: Writes the framework's checkpoint to a directory. Unless the state is sharded, it must
            not involve another rank.

    Attributes:
        attributes: Set it once the training has begun.
        losses: Those of this rank's passes since the step's start.
        replica: Set it if the ranks' weights differ. A point then stays valid while they change.
    """

    def __init__(
        self,
        run: ScriptRun,
        write_framework: Callable[[Path], None],
        *,
        is_sharded: bool,
    ) -> None:
        self.interrupts = Interrupts()
        self.attributes: Attributes | None = None
        self.losses: list[Tensor] = []
        self.replica: Replica | None = None
        self._run = run
        self._peers = run.peers
        self._number = run.trainings
        self._write_framework = write_framework
        self.is_sharded = is_sharded
        self._exchange = MarkExchange(run.peers)
        self._reader = TensorReader(is_sample=True)
        self._reached: _Reached | None = None
        self._due_at = time.monotonic() + float(worker_env.checkpoint_seconds or _DEFAULT_SECONDS)
        self._is_leaving = False
        self._awaits_losses: Order | None = None
        self._has_published = False  # in the present save
        self._ending = threading.Lock()

    @property
    def is_sharded(self) -> bool:
        return self.interrupts.awaits_boundary

    @is_sharded.setter
    def is_sharded(self, is_sharded: bool) -> None:
        self.interrupts.awaits_boundary = is_sharded

    # The places

    def exchange(self, sections: Mark) -> list[Mark]:
        """Return all ranks' marks, given the sections of this one's that are new. Collective."""
        wishes = {"leave": self.interrupts.wants_leave, "save": time.monotonic() >= self._due_at}
        return self._exchange.exchange(sections | {"wishes": wishes})

    def reach(self, point: Point, gradients: Mapping[str, Tensor] | None = None) -> None:
        """Make ``point`` the one that a checkpoint holds, with the present weights and these gradients."""
        shared = self.attributes.list_shared() if self.attributes else {}
        gradients = {} if gradients is None else gradients
        versions = {name: version_of(gradient) for name, gradient in gradients.items()}
        self._reached = _Reached(point, shared, self._reader.read(shared), gradients, versions)
        trainer_link.progress.step = max(point.step, self._run.resumed_step)

    def forget_point(self) -> None:
        self._reached = None

    def start_step(self, *, is_restart_planned: bool = False) -> bool:
        """After the point of a step's start, write a checkpoint if one is due. Return whether one was."""
        assert self._reached is not None
        point = self._reached.point
        self._is_leaving = any(mark["wishes"]["leave"] for mark in point.marks)
        restarts = is_restart_planned or self._is_leaving
        if not (restarts or point.marks[0]["wishes"]["save"]):
            return False
        if restarts:
            with self.interrupts.deferred():
                self._write_replica(point)
        with nullcontext() if self.replica is None else self.replica.saving():
            # Rank 0's machine may be lost. With a bucket, every machine would upload its copy.
            has_saved = self.save(is_on_all_disks=restarts or not worker_env.bucket_url)
        self._awaits_losses = self._order(point)
        return has_saved

    @property
    def is_leaving(self) -> bool:
        """Whether the ranks have agreed to restart from the start of this step."""
        return self._is_leaving

    def end_passes(self, losses: list[list[float]]) -> None:
        """Take all ranks' losses before the update, and exit if a change is planned."""
        order, self._awaits_losses = self._awaits_losses, None
        if order is not None and self._peers.is_first_on_disk:
            self._add_losses(order, {str(rank): each for rank, each in enumerate(losses)})
        if self._is_leaving:
            self.exit()

    def _order(self, point: Point) -> Order:
        return self._number, point.step, int(point.place)

    # Checkpoints

    def save(self, *, is_on_all_disks: bool) -> bool:
        """Write a checkpoint of the point, and return whether rank 0 has. All ranks must call it."""
        has_saved = True
        if self.is_sharded and self._reached and self._reached.point.place is not Place.BEGIN:
            self._save_together(self._reached)
        elif self._peers.rank == 0 or (is_on_all_disks and self._peers.is_first_on_disk):
            with self.interrupts.deferred():
                has_saved = self._save_alone()
        return self._peers.gather(has_saved)[0]

    def _save_alone(self) -> bool:
        """Return whether this disk now has the point, or a later one."""
        if (reached := self._reached) is None:
            return False
        point = reached.point
        checkpoints, order = self._run.checkpoints, self._order(point)
        draft = checkpoints.locate_draft(order, worker_env.name)
        try:
            with self._saving(point), checkpoints.locked():
                if checkpoints.has(order):
                    return True
                if self.replica is None and _has_moved_on(reached):
                    return False
                tree = draft / "tree"
                if point.place is not Place.BEGIN:
                    self._write_framework(tree / FRAMEWORK)
                    if self.replica is not None:
                        self.replica.write_state(tree / FRAMEWORK)
                self._publish(reached, tree)
        except Exception as error:  # As from a full disk, or a state that pickle refuses.
            _log.warning("Cannot write the checkpoint of step %d: %s", point.step, error)
            shutil.rmtree(draft, ignore_errors=True)
            return False
        return True

    def _write_replica(self, point: Point) -> None:
        if self.replica is not None and point.place is not Place.BEGIN:
            try:
                self.replica.write_replica(point.step)
            except (OSError, RuntimeError) as error:  # torch reports a full disk as the latter.
                _log.warning("This rank will continue with another one's weights: %s", error)

    def _save_together(self, reached: _Reached) -> None:
        point = reached.point
        checkpoints, order, peers = self._run.checkpoints, self._order(point), self._peers
        if all(peers.gather(checkpoints.has(order))):
            return
        draft = checkpoints.locate_draft(order, "all")
        with self._saving(point), file_events.unobserved():
            own = draft / f"disk-{peers.disks[peers.rank]}"
            self._write_framework(own / FRAMEWORK)
            peers.gather(None)
            for source in sorted(set(peers.disks)):  # Each disk has only its own ranks' shards.
                peers.send_directory(source, draft / f"disk-{source}", peers.is_first_on_disk)
            if peers.is_first_on_disk:
                for source in sorted(set(peers.disks), reverse=True):
                    _move_files(draft / f"disk-{source}", draft / "tree")
                with checkpoints.locked():
                    self._publish(reached, draft / "tree")

    def _publish(self, reached: _Reached, tree: Path) -> None:
        point = reached.point
        tree.mkdir(parents=True, exist_ok=True)
        state = vars(point) | {"place": point.place.name}
        if self.attributes is not None and point.place is not Place.BEGIN:
            changed, state["frozen"] = self.attributes.split_shared(reached.shared)
            changed |= reached.gradients
            plain = {name: Tensor.as_subclass(t, Tensor) for name, t in changed.items()}
            # The script may have replaced `torch.save`, as to write only on rank 0.
            torch.serialization.save(plain, tree / _TENSORS)
        (tree / _STATE).write_bytes(pickle.dumps(state, protocol=4))
        self._run.checkpoints.publish(self._order(point), self._peers.size, tree)
        self._has_published = True

    @contextmanager
    def _saving(self, point: Point) -> Iterator[None]:
        progress = trainer_link.progress
        progress.is_saving, self._has_published = True, False
        began_at = time.monotonic()
        try:
            yield
        finally:
            progress.is_saving = False
            seconds = time.monotonic() - began_at
            default = max(_DEFAULT_SECONDS, _INTERVAL_PER_WRITE * seconds)
            self._due_at = time.monotonic() + float(worker_env.checkpoint_seconds or default)
        if self._has_published and point.place is not Place.BEGIN:
            progress.saved_step = point.step
            trainer_link.record("checkpoint", step=point.step, write_seconds=round(seconds, 3))

    def _add_losses(self, order: Order, losses: dict[str, list[float]]) -> None:
        with suppress(OSError), self._run.checkpoints.locked():  # They only serve a comparison.
            self._run.checkpoints.add_losses(order, self._peers.size, losses)

    # A failure

    def save_after_failure(self, *, aborts_sums: bool = False) -> None:
        """Write this rank's point, unless its disk has it. Any thread may call it.

        Args:
            aborts_sums: Abort NCCL's, since no copy from the GPU would pass one that never ends. An abort
                also waits for the other ranks to abort or exit, so the process must end with :meth:`exit`.
        """
        try:
            if not self.is_sharded and self._await_main_thread() and self._reached is not None:
                self._save_survivor(self._reached, aborts_sums=aborts_sums)
        except Exception as error:  # After an error of CUDA's, no tensor can be read.
            _log.warning("This rank cannot write its last step: %s", error)

    def _save_survivor(self, reached: _Reached, *, aborts_sums: bool) -> None:
        world: Any = dist.group.WORLD
        if aborts_sums and world is not None and "nccl" in dist.get_backend():
            WorkerThread(target=world.abort, name="shoal-abort", daemon=True).start()
        reached.sampled.join()  # A rank whose GPU hangs must not keep another from writing.
        has_saved = self._save_alone()
        self._write_replica(reached.point)
        if has_saved and reached.point.place is Place.START and self.replica is None:
            own = {str(self._peers.rank): [float(loss) for loss in self.losses]}
            self._add_losses(self._order(reached.point), own)

    def _await_main_thread(self) -> bool:
        """An optimizer that makes collectives of its own may never end its update."""
        while not self.interrupts.wait_for_main_thread(_UPDATE_SECONDS):
            if not trainer_link.progress.is_saving:
                return False
        return True

    def hand_over(self) -> NoReturn:
        """Write this rank's point, and exit. If another thread is doing that, wait for the exit."""
        self.interrupts.stop()
        self._ending.acquire()
        self.save_after_failure(aborts_sums=True)
        self.exit()

    def exit(self) -> NoReturn:
        """End the process at once, as a signal does under torchrun. No ``finally`` of the script runs."""
        self.interrupts.stop()
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError, RuntimeError):
                stream.flush()
        trainer_link.flush()
        os._exit(ResumableStop.exit_code)


def _has_moved_on(reached: _Reached) -> bool:
    """Return whether a hook has changed the point's weights, or a pass its gradients."""
    present = TensorReader(is_sample=True).read(reached.shared)
    if present.join() != reached.sampled.join():
        return True
    versions, gradients = reached.gradient_versions, reached.gradients
    has_other_gradients = any(
        version_of(each) != versions[name] for name, each in gradients.items()
    )
    return has_other_gradients and reached.point.place is not Place.UPDATE


def _move_files(source: Path, target: Path) -> None:
    for file in filter(Path.is_file, list(source.rglob("*"))):
        moved = target / file.relative_to(source)
        moved.parent.mkdir(parents=True, exist_ok=True)
        file.replace(moved)
