"""Whatever a script does to files through Python is undone."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from shoal.check.file_changes import undo_changes

RECORD = """
import os, shutil, sqlite3, sys
from pathlib import Path
from shoal.check.file_changes import FileChangeRecorder

originals = Path(sys.argv[1])
FileChangeRecorder(originals, originals, print).install()
"""
SCRIPT = """
Path("link").write_text("through the link")
with open("appended", "a") as file:
    file.write("more")
os.truncate("truncated", 0)
shutil.rmtree("best")
os.makedirs("new/deep")
Path("new/deep/weights").write_text("new")
os.rename("new", "best")
os.rename("moved", "elsewhere")
os.remove("link")
os.symlink("appended", "link")
os.remove("becomes_directory")
os.mkdir("becomes_directory")
sqlite3.connect("runs.db").execute("create table runs (id)")
import tokenizers
tokenizers.Tokenizer(tokenizers.models.BPE()).save("tokenizer.json")
"""


def describe(directory):
    return {
        path: os.readlink(path) if path.is_symlink() else path.is_dir() or path.read_bytes()
        for path in directory.rglob("*")
    }


@pytest.fixture
def project(tmp_path):
    project = tmp_path / "project"
    for name in ("target", "appended", "truncated", "becomes_directory", "best/a/b", "moved/c"):
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(name)
    (project / "link").symlink_to("target")
    return project


def run_and_kill(project, script, **variables):
    """Return the directory of the originals."""
    originals = project.parent / "originals"
    originals.mkdir()
    command = [sys.executable, "-c", f"{RECORD}{script}\nos.kill(os.getpid(), 9)", str(originals)]
    assert subprocess.run(command, cwd=project, env=os.environ | variables).returncode == -9
    return originals


def assert_undone(project, script, **variables):
    before = describe(project)
    originals = run_and_kill(project, script, **variables)
    assert describe(project) != before
    undo_changes(originals)
    assert describe(project) == before


def test_the_changes_of_a_killed_process_are_undone(project):
    assert_undone(project, SCRIPT)


def test_files_that_became_hard_links_of_each_other_get_their_own_contents_back(project):
    # timm's CheckpointSaver links the best checkpoint to the last one.
    script = """
Path("draft").write_text("new")
os.replace("draft", "appended")
os.remove("truncated")
os.link("appended", "truncated")
"""
    assert_undone(project, script)


def test_writes_through_hard_links_are_undone(project):
    os.link(project / "appended", project / "twin")
    script = """
os.link("truncated", "alias")
for name in ("alias", "appended", "twin"):
    Path(name).write_text(f"new {name}")
"""
    assert_undone(project, script)


def test_undoing_does_not_delete_files_behind_a_new_link(project):
    script = """
os.mkdir("latest")
Path("latest/c").write_text("new")
shutil.rmtree("latest")
os.symlink("moved", "latest")
"""
    assert_undone(project, script)


def test_an_original_is_kept_if_a_directory_with_unknown_files_has_its_name(project):
    originals = run_and_kill(project, 'os.remove("target"); os.mkdir("target")')
    (project / "target" / "by_another_program").touch()
    with pytest.raises(IsADirectoryError):
        undo_changes(originals)
    assert "target" in [file.read_text() for file in originals.iterdir()]


@pytest.mark.parametrize("name", ["runs.db", "file:runs.db?mode=rwc"])
def test_sqlite_does_not_replay_the_log_of_a_killed_process(project, name):
    with closing(sqlite3.connect(project / "runs.db")) as database:
        database.executescript("pragma journal_mode=wal; create table runs (id)")
    script = f"""
database = sqlite3.connect({name!r}, uri=True)
database.executescript("insert into runs values (1)")
"""
    assert_undone(project, script)


def test_a_cache_variable_does_not_exempt_the_project(project):
    assert_undone(project, 'Path("target").write_text("new")', XDG_CACHE_HOME=str(project.parent))


def test_changes_in_the_temporary_directory_are_undone(project):
    script = 'Path("moved/c").write_text("new"); Path("moved/d").touch()'
    assert_undone(project, script, TMPDIR=str(project / "moved"))


def test_a_cache_keeps_its_downloads_and_gets_its_older_files_back(project):
    script = """
Path("best/a/b").write_text("new")
shutil.rmtree("best/a")
Path("best/incomplete").write_text("download")
os.rename("best/incomplete", "best/model")
"""
    expected = describe(project) | {project / "best/model": b"download"}
    undo_changes(run_and_kill(project, script, XDG_CACHE_HOME="best"))
    assert describe(project) == expected


def test_a_large_mapped_file_is_neither_copied_nor_changed(project):
    os.truncate(project / "target", 2**27)
    script = """
import numpy
for name in ("target", "appended"):
    data = numpy.memmap(name)
    data[0] = 0
    data.flush()
    assert data[:2].tolist() == [0, ord(name[1])]
"""
    originals = run_and_kill(project, script)
    assert max(file.stat().st_size for file in originals.iterdir()) < 2**10
    assert (project / "appended").read_bytes() == b"\0ppended"
    undo_changes(originals)
    assert (project / "appended").read_text() == "appended"
    with (project / "target").open("rb") as file:
        assert file.read(6) == b"target"
