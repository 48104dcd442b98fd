"""Whatever a script does to files through Python is undone."""

import os
import subprocess
import sys

from shoal.check.file_changes import undo_changes

SCRIPT = """
import os, shutil, sqlite3, sys
from pathlib import Path
from shoal.check.file_changes import FileChangeRecorder

originals = Path(sys.argv[1])
FileChangeRecorder(originals, originals, print).install()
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
os.kill(os.getpid(), 9)
"""


def describe(directory):
    return {
        path: os.readlink(path) if path.is_symlink() else path.is_dir() or path.read_bytes()
        for path in directory.rglob("*")
    }


def test_the_changes_of_a_killed_process_are_undone(tmp_path):
    project = tmp_path / "project"
    originals = tmp_path / "originals"
    originals.mkdir()
    for name in ("target", "appended", "truncated", "becomes_directory", "best/a/b", "moved/c"):
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(name)
    (project / "link").symlink_to("target")
    before = describe(project)
    environment = {name: value for name, value in os.environ.items() if name != "TMPDIR"}
    command = [sys.executable, "-c", SCRIPT, str(originals)]
    assert subprocess.run(command, cwd=project, env=environment).returncode == -9
    assert describe(project) != before
    undo_changes(originals)
    assert describe(project) == before
