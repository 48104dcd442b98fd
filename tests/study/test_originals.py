"""The user's files are restored however the commands that start trials end."""

import os
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from shoal.check.file_changes import FileChangeRecorder
from shoal.study.scripts.originals import ORIGINALS_VARIABLE, undoing_writes


@pytest.fixture
def best(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (tmp_path / "best.pt").write_text("mine")
    return tmp_path / "best.pt"


def write_as_trial(path):
    originals = Path(os.environ[ORIGINALS_VARIABLE])
    FileChangeRecorder(originals, originals, lambda path: None)._keep(path)
    path.write_text("trial")


def test_overlapping_commands_restore_the_first_original(best):
    with ExitStack() as second, undoing_writes(Path()):
        write_as_trial(best)
        second.enter_context(undoing_writes(Path()))
        write_as_trial(best)
    assert best.read_text() == "mine"
    assert list(best.parent.iterdir()) == [best]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_signal_restores(best, number):
    before = signal.signal(number, signal.SIG_DFL)
    try:
        with pytest.raises(KeyboardInterrupt), undoing_writes(Path()):
            write_as_trial(best)
            assert signal.getsignal(number) != signal.SIG_DFL
            signal.raise_signal(number)
    finally:
        signal.signal(number, before)
    assert best.read_text() == "mine"


# The trial outlives its command, and writes once more.
KILLED = """
import os, time
from pathlib import Path
from shoal.check.file_changes import FileChangeRecorder
from shoal.study.scripts.originals import ORIGINALS_VARIABLE, undoing_writes

with undoing_writes(Path()):
    originals, command = Path(os.environ[ORIGINALS_VARIABLE]), os.getpid()
    if os.fork():
        time.sleep(100)
    os.closerange(3, 100)
    FileChangeRecorder(originals, originals, print).install()
    Path("best.pt").write_text("trial")
    os.kill(command, 9)
    time.sleep(1)
    Path("new.pt").touch()
    os._exit(0)
"""


@pytest.mark.processes
def test_a_killed_command_restores_after_its_last_trial(best):
    environment = {**os.environ, "TMPDIR": str(best.parent)}
    # The pipes stay open until the files are restored.
    done = subprocess.run([sys.executable, "-c", KILLED], env=environment, capture_output=True)
    assert (done.returncode, done.stderr) == (-signal.SIGKILL, b"")
    assert best.read_text() == "mine"
    assert list(best.parent.iterdir()) == [best]


def test_originals_that_were_not_restored_are_named_and_kept(best, monkeypatch, caplog):
    with monkeypatch.context() as patch:
        patch.setattr("shoal.study.scripts.originals._restore", lambda originals: None)
        with undoing_writes(Path()):
            write_as_trial(best)
            left = os.environ[ORIGINALS_VARIABLE]
    best.write_text("trained since")
    with undoing_writes(Path()):
        assert f"{best} is in {left}" in caplog.text
    assert best.read_text() == "trained since"
    assert Path(caplog.text.split(" is in ")[1].split()[0].rstrip(".")).read_text() == "mine"
