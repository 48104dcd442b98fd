"""Which of Accelerate's files go back with the run. The fleet is a fake, and the files are real."""

import itertools
import time
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal.fleet.session import Lifecycle
from shoal.frameworks.save_journal import SaveJournal
from shoal.ports.accelerate import files
from shoal.ports.accelerate.files import AcceleratorFiles

CHECKPOINTS = Path("run/checkpoints")


class Worker:
    """A fleet and its session in one. ``moment`` is the entry of the checkpoint that it resumes."""

    def __init__(self, step=0, moment=None, *, is_primary=True, may_continue=True, has_run=True):
        self._session = self
        self.is_primary = is_primary
        self.long_operation = nullcontext
        self.notes = []
        self.on_membership_change = []
        self.progress = SimpleNamespace(step=step)
        self.member = SimpleNamespace(has_left=False, is_writer=is_primary, lifecycle=None)
        self.saver = SimpleNamespace(is_saving_checkpoint=False)
        self.worker_state = SimpleNamespace(is_resumed=step > 0)
        self.recorder = SimpleNamespace(
            run_dir="run", busy=nullcontext, notify=lambda _, t: self.notes.append(t)
        )
        self.checkpoints = None
        if has_run:
            self.checkpoints = SimpleNamespace(directory=CHECKPOINTS, has_step=lambda _: False)
        self.files = AcceleratorFiles(self, self._session, may_continue=may_continue)
        if step:
            self.files.load_moment(moment)

    @property
    def step_count(self):
        return self.progress.step

    def save(self, step, name="last"):
        self.progress.step = step
        with self.files.recording(Path("out", name), Path("out")):
            Path("out", name).write_text(str(step))

    def checkpoint(self, step):
        self.progress.step = step
        self.saver.is_saving_checkpoint = True
        moment = self.files.mark_moment()
        self.saver.is_saving_checkpoint = False
        (CHECKPOINTS / f"step-{step}").mkdir(parents=True)
        return moment


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Start a worker in place of the previous one."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(files, "list_checkpoints", lambda d: sorted(d.glob("step-*")))
    clock = SimpleNamespace(time_ns=itertools.count(1).__next__, strftime=time.strftime)
    monkeypatch.setattr(files, "time", clock)
    Path("out").mkdir()
    workers = []

    def start_worker(*arguments, begins=True, **options):
        if workers:
            workers[-1].files.end()
        workers.append(Worker(*arguments, **options))
        if begins:
            workers[-1].files.begin()
        return workers[-1]

    yield start_worker
    workers[-1].files.end()


def read_outputs():
    return {path.name: int(path.read_text()) for path in Path("out").iterdir()}


def list_kept_versions():
    return sorted(int(path.read_text()) for path in Path("run/.saves").rglob("_shoal-kept-*"))


def test_a_resume_undoes_only_the_saves_after_its_checkpoint(start):
    first = start()
    first.save(2)
    moment = first.checkpoint(2)
    first.save(3)
    first.save(3, "best")
    second = start(2, moment)
    assert read_outputs() == {"last": 2}
    (place,) = Path("run/other_versions").iterdir()
    assert sorted(path.name for path in (place / "out").iterdir()) == ["best", "last"]
    assert second.notes == [
        f"The framework's checkpoints have gone back with the run. Later ones are in {place}."
    ]


def test_a_save_in_the_step_of_the_newest_checkpoint_can_still_be_undone_after_the_next(start):
    first = start()
    first.save(1)
    moment = first.checkpoint(2)
    first.save(2)
    first.save(3)
    start(2, moment)
    assert read_outputs() == {"last": 1}


def test_versions_are_kept_only_for_the_newest_checkpoint(start):
    first = start()
    first.save(1)
    older = first.checkpoint(1)
    first.save(2)
    first.checkpoint(3)
    first.save(4)
    assert list_kept_versions() == [2]
    second = start(1, older)
    assert second.notes[0].startswith("1 of the framework's files, such as out/last, cannot go")


def test_a_save_is_forgotten_once_it_precedes_every_checkpoint(start):
    worker = start()
    worker.save(1, "early")
    worker.save(2, "timely")
    journal = SaveJournal(Path("run/.saves/checkpoints"))
    assert [save.step for save in journal.list_saves()] == [1, 2]
    worker.checkpoint(2)
    worker.save(3)
    assert [save.step for save in journal.list_saves()] == [2, 3]


@pytest.mark.parametrize(
    ("options", "outputs"),
    [
        pytest.param({}, {}, id="the run starts again"),
        pytest.param({"may_continue": False}, {"last": 1}, id="another run"),
        pytest.param({"is_primary": False}, {"last": 1}, id="not the primary"),
        pytest.param({"step": 1}, {"last": 1}, id="a checkpoint without a moment"),
        pytest.param({"has_run": False}, {"last": 1}, id="no run directory"),
    ],
)
def test_who_undoes_the_saves_of_a_run_without_checkpoints(start, options, outputs):
    start().save(1)
    start(**options)
    assert read_outputs() == outputs


@pytest.mark.parametrize("by_directory", [False, True])
def test_the_saves_up_to_the_one_that_the_script_has_loaded_stay(start, by_directory):
    first = start()
    for step in (1, 2, 3):
        first.save(step, f"save-{step}")
    second = start(begins=False)
    if by_directory:
        second.files.start_from(Path("out/save-2"))
    else:
        second.files.start_at(2)
        second.progress.step = 2
    second.files.begin()
    assert read_outputs() == {"save-1": 1, "save-2": 2}


@pytest.mark.parametrize(("step", "outputs"), [(0, {"last": 2}), (1, {"best": 1, "last": 2})])
def test_a_successor_undoes_the_saves_only_if_no_step_has_committed(start, step, outputs):
    start().save(1, "best")
    successor = start(is_primary=False)
    successor.progress.step = step
    successor.member.is_writer = True
    for callback in successor.on_membership_change:
        callback()
    successor.save(2)
    assert read_outputs() == outputs


def test_the_state_for_a_joiner_undoes_no_save(start):
    first = start()
    moment = first.files.mark_moment()
    first.save(2)
    start(1, moment)
    assert read_outputs() == {"last": 2}


def test_a_finished_run_keeps_its_results_and_frees_the_earlier_versions(start):
    first = start()
    first.save(1)
    first.checkpoint(1)
    first.save(2)
    moment = first.checkpoint(2)
    first.member.lifecycle = Lifecycle.FINISHED
    first.save(2, "result")
    assert list_kept_versions() == [1]
    start(2, moment)
    assert list_kept_versions() == []
    assert read_outputs() == {"last": 2, "result": 2}


def test_a_choice_holds_for_its_step_of_the_same_run(start):
    first = start()
    assert first.files.read_choice("version") is None
    first.save(1)
    first.files.write_choice("version", 7)
    assert start(1, begins=False).files.read_choice("version") == 7
    assert start(2, begins=False).files.read_choice("version") is None
    assert start(1, begins=False, may_continue=False).files.read_choice("version") is None


@pytest.mark.parametrize(("step", "outputs"), [(0, {"later": 5}), (1, {})])
def test_only_a_resumed_run_withdraws_files_by_their_names(start, step, outputs):
    Path("out/later").write_text("5")
    start(step).files.withdraw([Path("out/later").resolve()], Path("out"))
    assert read_outputs() == outputs
