"""After a repeated set-up, the run's files are those of an undisturbed run."""

import contextlib
import fcntl
import logging
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest
import safetensors.torch
import torch

from shoal._support import file_events
from shoal.launcher.worker.kept_files import KeptFiles
from shoal.launcher.worker.setup_files import SetupGuard

LOG = "epoch,score\n0,3.0\n1,1.0\n"
OTHERS = Path("run/other_versions/w2")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("run").mkdir()
    Path("log.csv").write_text(LOG)


@contextlib.contextmanager
def repeated_setup(name="w2", started_at=0.0):
    guard = SetupGuard(Path("run").resolve(), started_at, name)
    guard.begin()
    try:
        yield guard
    finally:
        guard.end()


def as_survivor(command):
    subprocess.run(["sh", "-c", command], check=True)


def describe(directory="."):
    return {
        str(path): os.readlink(path) if path.is_symlink() else path.is_dir() or path.read_bytes()
        for path in Path(directory).rglob("*")
        if path.parts[0] != "run" or directory != "."
    }


def replace_atomically(path):
    Path("draft").write_text("other")
    os.replace("draft", path)


def clear_folder(path):
    shutil.rmtree(path.parent)
    path.parent.mkdir()


DESTROYERS = {
    "open": lambda path: path.write_text("other"),
    "os.open": lambda path: os.close(os.open(path, os.O_WRONLY | os.O_TRUNC)),
    "truncate": lambda path: os.truncate(path, 2),
    "unlink": Path.unlink,
    "replace": replace_atomically,
    "copy": lambda path: shutil.copy("log.csv", path),
    "rmtree": lambda path: shutil.rmtree(path.parent),
    "rmtree and mkdir": clear_folder,
    "through a link": lambda path: path.with_name("link").write_text("other"),
    "torch.save": lambda path: torch.save({}, path),
    "imported torch.save": lambda path, save=torch.save: save({}, path),
    "safetensors": lambda path: safetensors.torch.save_file({"a": torch.ones(1)}, path),
    "FileHandler": lambda path: logging.FileHandler(path, mode="w").close(),
    "twice": lambda path: (path.write_text("a"), path.unlink(), path.write_text("b")),
}


@pytest.mark.parametrize("destroy", DESTROYERS.values(), ids=DESTROYERS)
def test_the_runs_files_are_back_without_a_copy(destroy, caplog):
    Path("out/empty").mkdir(parents=True)
    best = Path("out/best")
    best.write_text("the best model")
    Path("out/link").symlink_to("best")
    Path("out/DONE").touch()
    before = describe()
    with best.open() as held:
        with repeated_setup():
            destroy(best)
            assert describe() != before
        assert os.path.samestat(os.fstat(held.fileno()), best.stat())
    assert describe() == before
    assert len(caplog.messages) == 1
    assert "Put back: out" in caplog.text


@pytest.mark.parametrize("name", ["out", "out/best"])
def test_what_was_renamed_is_back(name):
    Path("out").mkdir()
    Path("out/best").write_text("the best model")
    with repeated_setup():
        os.rename(name, "backup")
        Path("out").mkdir(exist_ok=True)
        Path("out/best").write_text("baseline")
    assert Path("out/best").read_text() == "the best model"


def test_setup_reads_its_own_version_which_is_stored(caplog):
    Path("config.yaml").write_text("lr: 0.1\n")
    with repeated_setup():
        Path("config.yaml").write_text("lr: 0.2\n")
        assert Path("config.yaml").read_text() == "lr: 0.2\n"
    assert Path("config.yaml").read_text() == "lr: 0.1\n"
    assert (OTHERS / "config.yaml").read_text() == "lr: 0.2\n"
    assert caplog.messages == [
        "Set-up ran again and changed the run's files. Put back: config.yaml. "
        "The other versions are in run/other_versions/w2."
    ]


def test_an_equal_file_needs_no_message(caplog):
    with repeated_setup():
        Path("log.csv").write_text(LOG)
    assert not caplog.messages
    assert not OTHERS.exists()


def test_an_open_log_continues_with_one_header():
    with contextlib.ExitStack() as files:
        with repeated_setup():
            log = files.enter_context(open("log.csv", "w"))
            log.write("epoch,score\n")
        log.write("2,2.0\n")
    assert Path("log.csv").read_text() == LOG + "2,2.0\n"
    assert not OTHERS.exists()


def test_an_open_binary_file_stays_with_its_writer(caplog):
    Path("samples.bin").write_bytes(b"\0earlier")
    with contextlib.ExitStack() as files:
        with repeated_setup():
            file = files.enter_context(open("samples.bin", "wb"))
        file.write(b"\0new")
    assert Path("samples.bin").read_bytes() == b"\0new"
    assert (OTHERS / "samples.bin").read_bytes() == b"\0earlier"
    assert "was not put back" in caplog.text


@pytest.mark.parametrize("folder", ["run", "run/checkpoints"])
def test_shoals_checkpoints_cannot_be_removed_with_their_folder(folder):
    manifest = Path("run/checkpoints/step-000000000100/manifest.json")
    manifest.parent.mkdir(parents=True)
    manifest.write_text("{}")
    with repeated_setup():
        shutil.rmtree(folder, ignore_errors=True)
        assert manifest.exists()


def test_a_backup_by_renaming_is_a_file_of_its_own():
    with repeated_setup():
        os.rename("log.csv", "log.bak")
    Path("log.csv").write_text("later")
    assert Path("log.bak").read_text() == LOG


def test_a_survivor_keeps_writing_to_its_open_file():
    with open("log.csv", "a", buffering=1) as survivors:
        with repeated_setup():
            Path("log.csv").write_text("epoch,score\n")
            survivors.write("2,2.0\n")
        survivors.write("3,4.0\n")
    assert Path("log.csv").read_text() == LOG + "2,2.0\n3,4.0\n"


@pytest.mark.parametrize(
    ("change", "command"),
    [
        (lambda log: log.write_text("epoch,score\n"), "echo 2,2.0 >> log.csv"),
        (lambda log: log.write_text(""), "echo 2,2.0 >> log.csv"),
        (Path.unlink, "printf 'epoch,score\n2,2.0\n' >> log.csv"),
        (lambda log: log.write_text("epoch,score\n"), f"printf '{LOG}2,2.0\n' > log.csv"),
    ],
)
def test_a_survivors_rows_follow_the_earlier_ones(change, command):
    with repeated_setup():
        change(Path("log.csv"))
        as_survivor(command)
    assert Path("log.csv").read_text() == LOG + "2,2.0\n"


@pytest.mark.parametrize("saves", [1, 2])
def test_a_survivors_newer_model_stands(saves):
    torch.save("best", "best.pt")
    torch.save("better", "better.pt")
    with repeated_setup():
        torch.save("baseline", "best.pt")
        as_survivor("cp better.pt best.pt")
        if saves == 2:
            torch.save("baseline", "best.pt")
    assert torch.load("best.pt") == "better"
    assert torch.load(OTHERS / "best.pt") == "best"


def test_of_two_setups_the_last_puts_the_file_back():
    with contextlib.ExitStack() as files:
        with repeated_setup("w2") as slow:
            Path("log.csv").write_text("epoch,score\n")
            file_events.remove_listener(slow)  # Each would have a process of its own.
            with repeated_setup("w3"):
                log = files.enter_context(open("log.csv", "w", buffering=1))
                log.write("epoch,score\n")
            log.write("2,2.0\n")
            assert Path("log.csv").read_text() == "epoch,score\n"
        log.write("3,4.0\n")
    assert Path("log.csv").read_text() == LOG + "2,2.0\n3,4.0\n"


KILLED = """
import os, pathlib
from shoal.launcher.worker.setup_files import SetupGuard
SetupGuard(pathlib.Path("run").resolve(), 0.0, "w1").begin()
log = open("log.csv", "w")
os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize("successor", ["worker", "launcher"])
def test_a_kill_during_setup_loses_nothing(successor):
    assert subprocess.run([sys.executable, "-c", KILLED], check=False).returncode == -9
    assert Path("log.csv").read_text() == ""
    if successor == "worker":
        with repeated_setup():
            assert Path("log.csv").read_text() == LOG
    else:
        KeptFiles(Path("run").resolve(), "w1").put_back_all()
    assert Path("log.csv").read_text() == LOG


def test_what_is_not_the_runs_output_is_left_alone(caplog, monkeypatch):
    monkeypatch.setenv("HF_HOME", "cache")
    names = [
        "cache/hub/model",
        "__pycache__/a.pyc",
        "data.lock",
        "train.pid",
        "run/metrics/w0.jsonl",
    ]
    for path in map(Path, names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("content")
    Path("STOP").touch()
    with open("mutex", "w") as held, repeated_setup():
        fcntl.flock(held, fcntl.LOCK_EX)
        with open("mutex", "w") as again, pytest.raises(BlockingIOError):
            fcntl.flock(again, fcntl.LOCK_EX | fcntl.LOCK_NB)
        Path("new").write_text("set-up's own")
        for name in (*names, "STOP", "new"):
            os.remove(name)
        Path(os.devnull).write_text("nothing")
        with tempfile.TemporaryDirectory() as directory:
            as_survivor(f"echo content > {directory}/download")
    assert not any(map(os.path.exists, (*names, "STOP", "new", directory)))
    assert not caplog.messages


def test_a_file_that_is_older_than_the_run_is_overwritten():
    with repeated_setup(started_at=time.time() + 60):
        Path("log.csv").write_text("new")
    assert Path("log.csv").read_text() == "new"


def test_training_writes_freely():
    save = torch.save
    with repeated_setup():
        pass
    Path("log.csv").write_text("new")
    assert torch.save is save
    assert not Path("run/.setup").exists()


def test_a_librarys_wrapper_outlasts_setup(monkeypatch):
    monkeypatch.setattr(torch, "save", torch.save)
    with repeated_setup():
        torch.save = wrapper = lambda *arguments, save=torch.save: save(*arguments)
    assert torch.save is wrapper


def test_a_file_on_another_mount_or_without_hard_links(monkeypatch):
    Path("disk/out").mkdir(parents=True)
    Path("disk/out/best").write_text("the best model")
    before = describe()
    monkeypatch.setattr(os.path, "ismount", lambda path: path.name in ("disk", ""))
    with repeated_setup():
        shutil.rmtree("disk/out")
        assert [path.read_text() for path in Path("disk").iterdir()] == ["the best model"]
    assert describe() == before

    def refuse(*_arguments, **_options):
        raise PermissionError

    monkeypatch.setattr(os, "link", refuse)
    with repeated_setup():
        Path("disk/out/best").write_text("baseline")
    assert describe() == before


SCRIPT = """
import os, pathlib, signal, sys
import torch, torch.distributed as dist
import shoal
import banner

def die_once(name):
    if not os.path.exists(name):
        open(name, "w").close()
        os.kill(os.getpid(), signal.SIGKILL)

shoal.init_process_group()
model = torch.nn.Linear(1, 1)
if is_first := dist.get_rank() == 0:
    log = open("scores.csv", "w", buffering=1)
    log.write("epoch,score\\n")
    torch.save(-1, "best.pt")
    pathlib.Path("arguments").write_text(sys.argv[1])
    if os.path.exists("died"):
        die_once("died in set-up")
fleet = shoal.init(model, torch.optim.SGD(model.parameters(), 0.1))
for epoch in fleet.epochs(int(sys.argv[1])):
    for (x,) in fleet.batches((torch.ones(4, 1),), local_batch=1):
        if is_first and epoch == 2:
            die_once("died")
        fleet.backward(model(x).sum())
        fleet.step()
    if is_first:
        log.write(f"{epoch},0.5\\n")
        with open("notes", "a") as notes:
            notes.write(f"{epoch}")
        if epoch == 1:
            torch.save(epoch, "best.pt")
"""


@pytest.mark.processes
def test_two_kills_of_rank_0_and_a_resume(monkeypatch):
    Path("train.py").write_text(SCRIPT)
    library = Path("site-packages/banner.py").resolve()  # The fork server imports it.
    library.parent.mkdir()
    library.write_text("with open('notes', 'w') as file: file.write('epochs ')")
    monkeypatch.setenv("PYTHONPATH", str(library.parent), prepend=os.pathsep)
    Path("scores.csv").write_text("of an earlier run\n")

    def launch(*arguments):
        options = ["--workers", "2:2", "--no-report", "--run-dir", "run"]
        command = [sys.executable, "-m", "shoal", "run", *options, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    for epochs, options in ((3, []), (5, ["--resume"])):
        assert "Put back: " in launch(*options, "train.py", str(epochs))
        rows = "".join(f"{epoch},0.5\n" for epoch in range(epochs))
        assert Path("scores.csv").read_text() == "epoch,score\n" + rows
        assert Path("notes").read_text() == "epochs " + "01234"[:epochs]
        assert torch.load("best.pt") == 1
    assert Path("died in set-up").exists()
    assert Path("arguments").read_text() == "3"
    assert [path.read_text() for path in Path("run").glob("other_versions/*/arguments")] == ["5"]
