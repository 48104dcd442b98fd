"""Make a framework's files follow the run when it goes back to a checkpoint, or to its start.

The trainer's state names its last and best files, and holds the moment at which it was read. Before training
continues from that state, the primary undoes the saves that came later.
"""

from __future__ import annotations

import itertools
import json
import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from shoal._support.fs import write_json
from shoal._support.setup_end import end_setup
from shoal.distributed.control.checkpoint_store import list_checkpoints
from shoal.fleet.fleet import Fleet
from shoal.fleet.session import Lifecycle
from shoal.fleet.state import bucket_files
from shoal.integrations.save_journal import (
    Moment,
    SaveJournal,
    name_version,
    resolve_entry,
    shorten,
)

_START = Moment(-1, 0)
_START_FILE = "start.json"


class FrameworkFiles:
    """One worker's view of the framework's saves. Create it before the fleet joins.

    A run without a directory never goes back, so nothing is recorded.

    Args:
        may_continue: whether the saves that the run directory lists are this run's.
    """

    def __init__(self, fleet: Fleet, *, may_continue: bool) -> None:
        self._fleet = fleet
        self._session = fleet._session
        self._may_continue = may_continue
        self._journal: SaveJournal | None = None
        # Only these can be undone. A peer may save again as soon as this worker has joined.
        self._earlier: list[Moment] = []
        self._moment: Moment | None = _START
        self._first_step = 0
        self._checkpoint_steps: set[int] = set()
        self._is_training = False
        self._run_dir = Path(self._session.recorder.run_dir or "").resolve()
        if (checkpoints := self._session.checkpoints) is not None:
            directory = self._run_dir / ".saves" / checkpoints.directory.name
            self._journal = SaveJournal(directory)
            self._earlier = self._journal.list_saves()

    def read_moment(self) -> list[int] | None:
        """Return the entry for the trainer's state. Before training, that is the one that has arrived."""
        if self._journal is None or not self._is_training:
            return self._moment and list(self._moment)
        if not self._session.is_saving_checkpoint:  # A joiner or a retry undoes no save.
            return [sys.maxsize, 0]
        self._journal.note_checkpoint()
        self._checkpoint_steps.add(self._session.progress.step)
        return list(self._now())

    def load_moment(self, moment: Sequence[int] | None) -> None:
        if not self._is_training:
            self._moment = None if moment is None else Moment(*moment)

    def start_at(self, step: int) -> None:
        """Leave the saves up to ``step`` alone, because the script has loaded one of them."""
        self._first_step = step
        self._spare_saves(step)

    def _spare_saves(self, step: int) -> None:
        if self._moment == _START:
            self._moment = Moment(step, sys.maxsize)

    def start_from(self, directory: Path) -> None:
        """Do the same for a checkpoint whose step only the journal knows."""
        for moment in reversed(self._earlier):
            if any(path.is_relative_to(directory.resolve()) for path in self._read([moment])):
                return self._spare_saves(moment.step)

    def read_start(self) -> Any:
        """Return what an earlier attempt has passed to :meth:`write_start` at this step, or None."""
        if self._journal is not None and self._may_continue:
            with suppress(FileNotFoundError):
                step, value = json.loads((self._journal.directory / _START_FILE).read_bytes())
                return value if step == self._fleet.step_count else None
        return None

    def write_start(self, value: Any) -> None:
        """Store the names that the framework has chosen, for a restart that finds no checkpoint."""
        if self._journal is not None:
            write_json(self._journal.directory / _START_FILE, [self._fleet.step_count, value])

    def has_created(self, path: Path) -> bool:
        """Whether a recent save of this run has created the file, or is doing so now."""
        saves = [] if self._journal is None else self._journal.list_saves()
        return self._read(saves).get(resolve_entry(path), {}).get("is_new", False)

    @property
    def has_gone_back(self) -> bool:
        """Whether the run has made no step since it started or resumed."""
        return self._session.replica.is_resumed or self._fleet.step_count == self._first_step

    def begin(self) -> None:
        """Undo the saves that the run's state does not know, and record those that follow. Idempotent."""
        if self._is_training or self._session.has_left:
            return
        self._is_training = True
        end_setup()  # Otherwise the changes would count as set-up's, and be reverted.
        if not self.has_gone_back:
            self._earlier = []
        if self._fleet.is_primary:
            self._rewind()

    @contextmanager
    def recording(self, root: Path, spare: Path) -> Iterator[None]:
        """Enclose a save on the primary. See :meth:`SaveJournal.recording`."""
        if self._journal is None or not self._is_training:
            yield
            return
        self._rewind()  # The first primary may have died before it was done.
        self._prune()
        with self._journal.recording(self._now(), root, spare):
            yield
        if self._session.lifecycle is Lifecycle.FINISHED:
            self.end()

    def end(self) -> None:
        """Stop recording. A finished run does not go back, so it frees the kept files."""
        if self._journal is None:
            return
        self._journal.close()
        if self._session.lifecycle is Lifecycle.FINISHED and self._session.is_writer:
            self._journal.release(self._journal.list_saves())

    def copy_aside(self, path: Path) -> None:
        """Keep a log's present version, before the rows that the run will repeat are taken out."""
        shutil.copy2(path, name_version(path.resolve(), self._other_versions))

    def _now(self) -> Moment:
        return Moment(self._session.progress.step, time.time_ns())

    def _read(self, saves: list[Moment]) -> dict[Path, dict[str, Any]]:
        return {} if self._journal is None else self._journal.list_changes(saves)

    @cached_property
    def _other_versions(self) -> Path:
        places = (self._run_dir / "other_versions" / f"rewind-{n}" for n in itertools.count(1))
        return next(place for place in places if not place.exists())

    def _rewind(self) -> None:
        earlier, self._earlier = self._earlier, []
        if self._journal is None or not earlier:
            return
        if self._moment is None or not (self._may_continue or self._session.replica.is_resumed):
            return self._journal.forget(earlier)
        with self._fleet.long_operation():
            later = [moment for moment in earlier if moment > self._moment]
            undone = self._journal.undo(later, self._other_versions)
        for path in undone.restored:
            bucket_files.keep(path)
        if undone.withdrawn or undone.restored:
            text = f"The framework's checkpoints are back at step {max(0, self._moment.step)} too."
            for place in sorted(undone.places):
                text += f" Later ones are in {shorten(place)}."
            self._session.recorder.notify({"kind": "note", "text": text}, text)

    def _prune(self) -> None:
        """Keep files only for the newest checkpoint. The older ones serve only if it is damaged."""
        assert self._journal is not None and self._session.checkpoints is not None
        checkpoints = list_checkpoints(self._session.checkpoints.directory)
        steps = [int(path.name.removeprefix("step-")) for path in checkpoints]
        if not steps:  # Those of a sharded run may be on the supervisor's disk.
            steps = list(filter(self._session.checkpoints.has_step, self._checkpoint_steps))
        saves = self._journal.list_saves()
        self._journal.forget(save for save in saves if save.step < min(steps, default=0))
        self._journal.release(save for save in saves if save.step < max(steps, default=0))
