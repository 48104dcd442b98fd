"""Make the files of Accelerate's saves follow the run when it goes back to a checkpoint, or to its start.

The run's state holds the moment at which it was read. Before training continues from that state, the primary
undoes the saves that came later.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

from shoal._support.fs import write_json
from shoal._support.setup_end import end_setup
from shoal._support.worker_env import worker_env
from shoal.distributed.control.checkpoint_store import list_checkpoints
from shoal.fleet.checkpoint import bucket_files
from shoal.fleet.fleet import Fleet
from shoal.fleet.session import Lifecycle, WorkerSession
from shoal.frameworks.save_journal import (
    Moment,
    Row,
    SaveJournal,
    Undone,
    move_aside,
    name_rewind,
)

_START = Moment(-1, 0)
_AFTER_ALL_SAVES = Moment(sys.maxsize, 0)


class AcceleratorFiles:
    """One worker's view of Accelerate's saves. Create it before the fleet joins.

    A run without a directory never goes back, so nothing is recorded.

    Args:
        may_continue: whether the saves that the run directory lists are this run's.
    """

    def __init__(self, fleet: Fleet, session: WorkerSession, *, may_continue: bool) -> None:
        self._fleet = fleet
        self._session = session
        self._may_continue = may_continue
        self._journal: SaveJournal | None = None
        # Only these can be undone. A peer may save again as soon as this worker has joined.
        self._earlier: list[Moment] = []
        # That of the state that has arrived. None if its place in the journal is unknown.
        self._moment: Moment | None = _START
        self._owes_rewind = False
        self._first_step = 0
        self._checkpoint_moments: dict[int, Moment] = {}
        self._has_begun = False
        # A worker that passes through a finished fleet has a recorder without a directory.
        run_dir = self._session.recorder.run_dir or worker_env.run_dir or ""
        self._run_dir = Path(run_dir).resolve()
        if (checkpoints := self._session.checkpoints) is not None:
            directory = self._run_dir / ".saves" / checkpoints.directory.name
            self._journal = SaveJournal(directory)
            self._earlier = self._journal.list_saves()

    def mark_moment(self) -> list[int] | None:
        """Return the entry for the run's state, and keep the present files if it is for a checkpoint.

        Before training, the entry is the one that has arrived.
        """
        if self._journal is None or not self._has_begun:
            return self._moment and list(self._moment)
        if not self._session.saver.is_saving_checkpoint:  # A joiner or a retry undoes no save.
            return list(_AFTER_ALL_SAVES)
        self._journal.note_checkpoint()
        now = self._now()
        self._checkpoint_moments[now.step] = now
        return list(now)

    def load_moment(self, moment: Sequence[int] | None) -> None:
        if not self._has_begun:
            self._moment = None if moment is None else Moment(*moment)

    def start_at(self, step: int) -> None:
        """Leave the saves up to ``step`` alone, because the script has loaded one of them."""
        self._first_step = step
        self._keep_saves_until(step)

    def _keep_saves_until(self, step: int) -> None:
        if self._moment == _START:
            self._moment = Moment(step, sys.maxsize)

    def start_from(self, directory: Path) -> None:
        """Do the same for a checkpoint whose step only the journal knows."""
        for moment in reversed(self._earlier):
            if any(path.is_relative_to(directory.resolve()) for path in self._read([moment])):
                return self._keep_saves_until(moment.step)

    def read_choice(self, name: str) -> Any:
        """Return what an earlier worker has passed to :meth:`write_choice` at this step, or None."""
        if self._journal is None or not self._may_continue:
            return None
        with self._session.recorder.busy():
            content = bucket_files.read_record(self._journal.directory / f"{name}.json")
        step, value = json.loads(content) if content else (None, None)
        return value if step == self._fleet.step_count else None

    def write_choice(self, name: str, value: Any) -> None:
        """Store what a later worker must choose equally at this step, and no checkpoint holds."""
        if self._journal is not None:
            path = self._journal.directory / f"{name}.json"
            write_json(path, [self._fleet.step_count, value])
            with self._session.recorder.busy():
                bucket_files.store_record(path)

    @property
    def _is_before_first_step(self) -> bool:
        """Whether the run has made no step since it started or resumed."""
        return self._session.worker_state.is_resumed or self._fleet.step_count == self._first_step

    def begin(self) -> None:
        """Undo the saves that the run's state does not know, and record those that follow. Idempotent."""
        if self._has_begun or self._session.member.has_left:
            return
        self._has_begun = True
        end_setup()  # Otherwise the changes would count as set-up's, and be reverted.
        if not self._is_before_first_step:
            self._earlier = []
        step = self._fleet.step_count

        def note_takeover() -> None:
            # A step that commits with another primary shows that it has finished the rewind.
            self._owes_rewind |= (
                self._session.member.is_writer and self._session.progress.step == step
            )

        self._session.on_membership_change.append(note_takeover)
        if self._fleet.is_primary:
            self._owes_rewind = True
            self._rewind()

    def withdraw(self, paths: Sequence[Path], fallback: Path) -> None:
        """Move aside files whose names show that they are later than the resumed state."""
        if paths and self._fleet.is_primary and self._session.worker_state.is_resumed:
            with self._fleet.long_operation():
                places = {move_aside(path, self._other_versions, fallback) for path in paths}
            self._report(Undone(withdrawn=list(paths), places=places))

    @contextmanager
    def recording(self, root: Path, fallback: Path) -> Iterator[None]:
        """Enclose a save on the primary. See :meth:`SaveJournal.recording`.

        A save after the loop is a result, which a longer run leaves alone.
        """
        is_training = self._has_begun and self._session.member.lifecycle is not Lifecycle.FINISHED
        if self._journal is None or not is_training:
            yield
            return
        self._rewind()  # The first primary may have died before it was done.
        self._prune()
        with self._journal.recording(self._now(), root, fallback):
            yield

    def end(self) -> None:
        """Stop recording. A finished run keeps only the files that its final checkpoint names."""
        if self._journal is None:
            return
        self._journal.close()
        if self._session.member.lifecycle is Lifecycle.FINISHED and self._session.member.is_writer:
            # After a stop in mid-epoch, that checkpoint precedes the saves of the epoch's end.
            final = max(self._checkpoint_moments.values(), default=self._moment or _START)
            self._journal.release(save for save in self._journal.list_saves() if save < final)

    def _now(self) -> Moment:
        return Moment(self._session.progress.step, time.time_ns())

    def _read(self, saves: list[Moment]) -> dict[Path, Row]:
        return {} if self._journal is None else self._journal.list_changes(saves)

    @cached_property
    def _other_versions(self) -> Path:
        return name_rewind(self._run_dir)

    def _rewind(self) -> None:
        earlier, self._earlier = self._earlier, []
        if self._journal is None or not earlier:
            return
        if self._moment is None or not (
            self._may_continue or self._session.worker_state.is_resumed
        ):
            return self._journal.forget(earlier)
        later = [moment for moment in earlier if moment > self._moment]
        if not self._owes_rewind:  # Another primary may have written the same names since then.
            return self._journal.forget(later)
        with self._fleet.long_operation():
            undone = self._journal.undo(later, self._other_versions)
        for path in undone.restored:
            bucket_files.keep(path)
        self._report(undone)

    def _report(self, undone: Undone) -> None:
        if text := undone.describe():
            self._session.recorder.notify({"kind": "note", "text": text}, text)

    def _prune(self) -> None:
        """Keep files only for the newest checkpoint. The older ones serve only if it is damaged."""
        assert self._journal is not None and self._session.checkpoints is not None
        checkpoints = list_checkpoints(self._session.checkpoints.directory)
        steps = [int(path.name.removeprefix("step-")) for path in checkpoints]
        if not steps:  # Those of a sharded run may be on the supervisor's disk.
            steps = list(filter(self._session.checkpoints.has_step, self._checkpoint_moments))
        saves = self._journal.list_saves()
        self._journal.forget(save for save in saves if save.step < min(steps, default=0))
        self._journal.release(save for save in saves if save.step < max(steps, default=0))
