"""Make a script's files follow the run when its ranks restart from a mark.

The logs go back to the mark, and the framework's later saves are undone. In a bucket, rank 0 is the primary,
and first fetches what earlier primaries have written. Nothing here knows a framework.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from shoal._support.file_events import unobserved
from shoal._support.fs import write_json
from shoal._support.locks import holding_lock
from shoal._support.saved_files import find_saved_files
from shoal._support.setup_end import end_setup
from shoal._support.trainer_progress import trainer_link
from shoal._support.worker_env import worker_env
from shoal.fleet.checkpoint import bucket_files
from shoal.fleet.checkpoint.earlier_files import follow_role, list_continued_files
from shoal.fleet.checkpoint.log_ends import describe_lost_rows
from shoal.frameworks.save_journal import Moment, SaveJournal, Undone, name_rewind
from shoal.trainers.logs import Logs, Rewind, locate_records, measure, watch_logs

if TYPE_CHECKING:
    from shoal.trainers.peers import Peers


class Directories(Protocol):
    """Those to which a trainer writes."""

    def list_all(self) -> list[Path]: ...
    def state_dict(self) -> dict[str, Any]: ...
    def load_state_dict(self, state: dict[str, Any], /) -> None: ...


class Saves:
    """The framework's saves, numbered from 1 over all trainings. The ranks of a disk share the journal.

    The run can go back to its last mark, and to shoal's newest checkpoint. So the files that existed at
    these two points are kept, and no others.

    Attributes:
        count: The saves that have begun. Those between two marks count as one.
    """

    def __init__(self, directory: Path) -> None:
        self.count = 0
        self._journal = SaveJournal(directory)
        self._marked = 0
        self._checkpointed = 0
        # What the saves after the checkpoint and up to this number have changed.
        self._examined = 0
        self._changed: set[Path] = set()

    def mark(self) -> int:
        self._marked = self.count
        return self.count

    def go_back(self, count: int) -> None:
        self.count = count
        self._marked = count
        self._checkpointed = count
        self._examined = count

    def _list_later(self) -> list[Moment]:
        return [save for save in self._journal.list_saves() if save.step > self.count]

    def count_later(self) -> int:
        return len({save.step for save in self._list_later()})

    def undo_later(self, other_versions: Path) -> Undone:
        return self._journal.undo(self._list_later(), other_versions)

    @contextmanager
    def recording(self, output_dir: Path) -> Iterator[None]:
        self.count = self._marked + 1
        self._journal.note_checkpoint()  # Any mark may become one.
        moment = Moment(self.count, time.time_ns())
        try:
            with self._journal.recording(moment, output_dir, output_dir):
                yield
        finally:
            self._journal.close()

    def release_replaced(self) -> None:
        """Drop the versions that were both written and replaced between the checkpoint and the last mark."""
        saves = self._journal.list_saves()
        for number in range(self._examined + 1, self._marked + 1):
            parts = [save for save in saves if save.step == number]
            self._journal.release(parts, only=self._changed)
            self._changed.update(self._journal.list_changes(parts))
        self._examined = self._marked

    def note_checkpoint(self) -> None:
        """The checkpoint before this one serves only if this one is damaged, and gets no file back."""
        saves = self._journal.list_saves()
        self._journal.forget(save for save in saves if save.step <= self._checkpointed)
        self._journal.release(save for save in saves if save.step <= self._marked)
        self._checkpointed = self._marked
        self._examined = self._marked
        self._changed.clear()


class RunFiles:
    """This process's part in the run's files. It lasts over all trainings of the script."""

    def __init__(self, run_dir: Path, logs: Logs) -> None:
        self.logs = logs
        self.also_go_back: Callable[[], None] = lambda: None  # for a converted state
        self._run_dir = run_dir
        self._records = locate_records(run_dir)
        self.saves = Saves(self._records / "saves")
        self._choices = 0
        self._has_begun = False
        self._is_primary = False
        self._stored_rows = 0

    def state(self) -> dict[str, Any]:
        """Return this rank's part of a mark."""
        state = {"logs": self.logs.mark(), "saves": self.saves.mark()}
        self._store_record()
        return state

    def _store_record(self) -> None:
        """The next primary may be on another machine."""
        if self._is_primary and self._stored_rows != self.logs.recorded:
            self._stored_rows = self.logs.recorded
            with unobserved():
                bucket_files.store_record(self.logs.record)

    def follow_first_attempt(
        self, peers: Peers, directories: Directories, saved: list[dict[str, Any]] | None
    ) -> bool:
        """Watch a trainer's logs. If there was an earlier attempt, move it there and return True. Collective.

        Args:
            saved: Each rank's part of the mark, which has their state as ``directories``.
        """
        self.logs.add_outputs(directories.list_all())
        chosen = saved and [state["directories"] for state in saved]
        if (first := self._repeat_choice(peers, directories.state_dict(), chosen)) is not None:
            self._take_turns(peers, lambda: directories.load_state_dict(first))
            self.logs.follow_links()
            self.logs.add_outputs(directories.list_all())
        return first is not None

    def _repeat_choice(self, peers: Peers, own: Any, saved: list[Any] | None) -> Any:
        """Return what this rank has chosen at this point of an earlier attempt, or None. Collective.

        A rank that did not exist then gets rank 0's choice.

        Args:
            own: Its present choice, as JSON values. The first attempt's are recorded.
            saved: The ranks' choices in the checkpoint, if there is one.
        """
        self._choices += 1
        path = self._records / f"choice-{self._choices}.json"
        with unobserved():
            is_reader = saved is None and peers.rank == 0
            content = bucket_files.read_record(path) if is_reader else None
            chosen, contents = zip(*peers.gather((own, content)), strict=True)
            earlier = json.loads(contents[0]) if contents[0] else saved
            if earlier is None and peers.rank == 0:
                write_json(path, list(chosen))
                bucket_files.store_record(path)
        return earlier and earlier[peers.rank if peers.rank < len(earlier) else 0]

    def _take_turns(self, peers: Peers, action: Callable[[], None]) -> None:
        """Run ``action`` on rank 0, and then on the others, one at a time on each disk. Collective."""
        if peers.rank == 0:
            action()
        peers.gather(None)
        if peers.rank != 0:
            with unobserved():
                self._records.mkdir(parents=True, exist_ok=True)
            with holding_lock(self._records / "turn.lock", required=False):
                action()
        peers.gather(None)

    def begin(
        self, peers: Peers, saved: list[dict[str, Any]] | None, step: int, step_save: Path
    ) -> bool:
        """End the set-up, and take the files back to ``saved``, or to the run's start. Collective.

        Only a process's first call does that, and returns True. If a rank dies here, the next attempt
        repeats all of it.

        Args:
            step: The mark's.
            step_save: The directory in which the framework saves that step.
        """
        if self._has_begun:
            return False
        self._has_begun = True
        marks = [state["logs"] for state in saved or ()]
        self.saves.go_back(saved[0]["saves"] if saved else 0)
        with self.logs.keeping_files_open():
            if peers.rank == 0 and worker_env.bucket_url:
                self.logs.extend_record(bucket_files.read_record(self.logs.record) or b"")
            rewind = self.logs.plan_rewind(marks, peers.gather(self.logs.process))
            peers.gather(None)  # All have read this attempt's rows before the run's files return.
            self._follow_role(peers, rewind, step)
            end_setup()
            peers.gather(None)
            self._take_turns(peers, lambda: self._go_back(rewind, peers, step_save))
        removed = self.logs.continue_events(rewind)
        if removed and worker_env.bucket_url:
            bucket_files.delete_later(list(map(bucket_files.name_key, removed)))
        if peers.rank == 0:
            self.logs.inherit(marks)
            self._is_primary = True
            self._store_record()
        return True

    def _follow_role(self, peers: Peers, rewind: Rewind, step: int) -> None:
        if (saved := find_saved_files()) is None:
            return
        has_vanished = follow_role(saved, is_primary=peers.rank == 0)
        if has_vanished and step:
            with unobserved():
                lengths = ((path, each.size_bytes) for path, each in rewind.extents.items() if each)
                if any(measure(path, size_bytes) is None for path, size_bytes in lengths):
                    _note(describe_lost_rows(list_continued_files(saved), step))

    def _go_back(self, rewind: Rewind, peers: Peers, step_save: Path) -> None:
        with unobserved():
            other_versions = name_rewind(self._run_dir)
            is_single = self.saves.count_later() == 1
            undone = self.saves.undo_later(other_versions)
            is_repeated = is_single and _discard_repeated(undone, step_save.resolve())
            cut = rewind.apply(other_versions)
            self.also_go_back()
        for path in undone.restored:
            bucket_files.keep(path)
        if peers.rank == 0 and not is_repeated:
            _note(undone.describe())
        if not worker_env.bucket_url:
            return
        for path in cut:
            # A former primary's copy must not replace the log that rank 0 continues.
            if peers.rank != 0:
                bucket_files.note_copy(path, path)
            elif not path.exists():  # This machine's launcher may never have seen it.
                bucket_files.delete_later([bucket_files.name_key(path)])


def _discard_repeated(undone: Undone, step_save: Path) -> bool:
    """If the one save that was undone is that of the mark's own step, delete it, since it follows again.

    It may also have written beside its directory, as TRL does with its model card.
    """
    inside = [path.is_relative_to(step_save) for path in undone.withdrawn]
    if undone.failed or (inside and not any(inside)):
        return False
    for place in undone.places:
        shutil.rmtree(place, ignore_errors=True)
        with suppress(OSError):  # It has other versions.
            place.parent.rmdir()
    return True


def _note(text: str) -> None:
    if text:
        trainer_link.record("note", text=text)


@cache
def _create_files(pid: int) -> RunFiles:
    return RunFiles(worker_env.require_run_dir().resolve(), watch_logs())


def find_run_files() -> RunFiles:
    """Return this worker's."""
    return _create_files(os.getpid())
