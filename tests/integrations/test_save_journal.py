"""An undo returns a directory to its state before the recorded saves."""

import errno
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch

from shoal.frameworks.save_journal import Moment, SaveJournal

OUT = Path("out")


@pytest.fixture
def journal(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (OUT / "old").mkdir(parents=True)
    for name in ("old/weights", "best", "other"):
        (OUT / name).write_text(name)
    (OUT / "last").symlink_to("best")
    os.utime(OUT / "old", (5, 5))
    journal = SaveJournal(tmp_path / "run/.saves")
    yield journal
    journal.close()


def read_tree():
    return {
        str(path): path.readlink() if path.is_symlink() else path.is_dir() or path.read_bytes()
        for path in OUT.rglob("*")
        if "_shoal-other-versions" not in path.parts
    }


def undo(journal):
    successor = SaveJournal(journal.directory)
    return successor.undo(successor.list_saves(), Path("run/later").resolve())


CHANGES = [
    lambda: (OUT / "new").mkdir(),
    lambda: (OUT / "new/weights").write_text("new"),
    lambda: torch.save(1, OUT / "best"),
    lambda: (OUT / "last").unlink(),
    lambda: (OUT / "last").symlink_to("new"),
    lambda: (OUT / "old").rename(OUT / "removed"),
    lambda: shutil.rmtree(OUT / "removed"),
]


@pytest.mark.parametrize("count", range(1, len(CHANGES) + 1))
def test_a_save_that_is_cut_short_is_undone(journal, count):
    before = read_tree()
    with pytest.raises(KeyboardInterrupt), journal.recording(Moment(1, 0), OUT, OUT):
        for change in CHANGES[:count]:
            change()
        raise KeyboardInterrupt
    undo(journal)
    assert read_tree() == before
    assert (OUT / "old").stat().st_mtime == 5


@pytest.mark.parametrize("disk", ["same", "other", "without links"])
def test_later_versions_are_kept_on_their_own_file_system(journal, monkeypatch, disk):
    def restrict(function):
        def call(source, target, **options):
            has_no_links = disk == "without links" and function.__name__ == "link"
            if has_no_links or (disk != "same" and Path.cwd() / "run" in Path(target).parents):
                raise OSError(errno.EXDEV, "Invalid cross-device link")
            function(source, target, **options)

        monkeypatch.setattr(os, function.__name__, call)

    restrict(os.link)
    restrict(os.rename)
    before = read_tree()
    inode = (OUT / "best").stat().st_ino
    for step, change in enumerate([*CHANGES, (OUT / "other").unlink]):
        with journal.recording(Moment(step, 0), OUT, OUT):
            change()
    # Trainer would push any further name to the Hub.
    assert {path.name for path in OUT.glob("[!_]*")} == {"new", "best", "last"}
    (place,) = undo(journal).places
    assert read_tree() == before
    assert place.is_relative_to(OUT.resolve()) == (disk != "same")
    assert torch.load(place / "out/best") == 1
    assert (place / "out/new/weights").read_text() == "new"
    assert (OUT / "best").stat().st_ino == inode


def test_what_another_experiment_has_written_stays(journal):
    with journal.recording(Moment(1, 0), OUT, OUT), ThreadPoolExecutor() as other:
        for change in CHANGES[:3]:
            change()
        other.submit((OUT / "theirs").write_text, "theirs").result()
    for name in ("new/weights", "best"):
        (OUT / name).write_text("theirs")
    before = read_tree()
    undo(journal)
    assert read_tree() == before


def test_a_file_that_a_thread_writes_later_is_undone(journal):
    with journal.recording(Moment(1, 0), OUT / "best", OUT):
        pass
    with ThreadPoolExecutor() as background:
        background.submit((OUT / "best").write_text, "later").result()
    journal.close()
    undo(journal)
    assert (OUT / "best").read_text() == "best"


def test_one_version_is_kept_for_each_checkpoint(journal):
    for step in range(6):
        with journal.recording(Moment(step, 0), OUT, OUT):
            (OUT / "best").write_text(str(step))
        if step == 2:
            journal.note_checkpoint()
    assert {path.read_text() for path in journal.directory.glob("_*")} == {"best", "2"}
    journal.release(journal.list_saves()[:3])
    assert {path.read_text() for path in journal.directory.glob("_*")} == {"2"}


def test_a_version_that_cannot_return_is_reported(journal):
    with journal.recording(Moment(1, 0), OUT, OUT):
        (OUT / "best").write_text("later")
        (OUT / "other").unlink()
    journal.release(journal.list_saves())
    assert [path.name for path in undo(journal).failed] == ["best", "other"]


def test_the_copy_of_a_run_leaves_the_originals_files_alone(journal):
    with journal.recording(Moment(1, 0), OUT, OUT):
        (OUT / "best").write_text("later")
    copied = SaveJournal(shutil.copytree(journal.directory, Path("copy").resolve()))
    assert undo(copied).failed and not list(copied.directory.iterdir())
    assert (OUT / "best").read_text() == "later"
    undo(journal)
    assert (OUT / "best").read_text() == "best"
