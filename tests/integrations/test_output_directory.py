"""A later worker sees the output directories as the first one did, and then writes to the first one's."""

import contextlib
import glob
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from shoal._support import created_files, file_events
from shoal.frameworks import output_directory
from shoal.frameworks.output_directory import OutputDirectories
from shoal.launcher.worker.first_view import FirstView
from shoal.launcher.worker.setup_files import SetupGuard


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOAL_RUN_DIR", str(tmp_path / "run"))
    monkeypatch.setattr(output_directory, "identify_command", lambda: "command")
    Path("run").mkdir()


@contextlib.contextmanager
def worker(name, command="train.py"):
    """Run a block as one worker's process."""
    start_dir, run_dir = Path.cwd(), Path("run").resolve()
    created = created_files.record_created_files(run_dir, name, [command])
    guard, view = SetupGuard(run_dir, 0.0, name), FirstView(created)
    if name != "w0":
        guard.begin()
        view.begin()
    try:
        yield view
    finally:
        view.end()
        guard.end()
        file_events.remove_observer(created.before_change)
        created_files._current = None
        os.chdir(start_dir)


def write(path, text="text"):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def list_files(directory="out"):
    return sorted(str(path) for path in Path(directory).rglob("*") if path.is_file())


def train_first(directory="out"):
    with worker("w0"):
        write(f"{directory}/arguments.txt", "first")
        outputs = OutputDirectories([f"{directory}/checkpoints", directory])
        write(f"{directory}/checkpoints/1.ckpt")
        write(f"{directory}/best.ckpt")
        return outputs.describe_worker()


CHECKS = {
    "exists": lambda: os.path.exists("out"),
    "is_dir": lambda: Path("out/checkpoints").is_dir(),
    "isfile": lambda: os.path.isfile("out/best.ckpt"),
    "access": lambda: os.access("out/best.ckpt", os.F_OK),
    "glob": lambda: glob.glob("out/checkpoints/*"),
    "listdir": lambda: os.makedirs("out", exist_ok=True) or os.listdir("out"),
    "walk": lambda: [name for _, _, names in os.walk("out") for name in names],
    "parent": lambda: "out" in os.listdir(),
}


@pytest.mark.parametrize("check", CHECKS.values(), ids=CHECKS)
def test_a_check_for_existing_output_passes_until_training(check):
    train_first()
    with worker("w2"):
        assert not check()
    with worker("w3", command="other.py"):
        assert check()
    with worker("w4"):
        OutputDirectories(["out"])
        assert check()


def test_files_from_before_the_run_and_outside_its_output_are_seen():
    write("out/earlier.ckpt")
    with worker("w0"):
        write("data/cache")
        OutputDirectories(["out", "."])
        write("out/new.ckpt")
        write("marker")
    with worker("w2"):
        assert os.listdir("out") == ["earlier.ckpt"]
        assert os.path.exists("data/cache") and os.path.exists("marker")


def test_a_directory_can_be_created_once_more():
    train_first()
    with worker("w2"):
        os.makedirs("out/checkpoints")
        write("out/new")
        assert sorted(os.listdir("out")) == ["checkpoints", "new"]
        with pytest.raises(FileExistsError):
            os.mkdir("out")


@pytest.mark.parametrize("clear", [shutil.rmtree, lambda name: Path(name).rmdir()])
def test_clearing_the_output_loses_nothing(clear):
    train_first()
    files = list_files()
    with worker("w2"):
        os.makedirs("out", exist_ok=True)
        clear("out")
        os.mkdir("out")
    assert list_files() == files


def test_what_a_set_up_has_written_is_seen_after_the_next_collective():
    train_first()
    with worker("w2"):
        assert glob.glob("out/*") == []
        created_files.find_created_files().note_collective()
        assert glob.glob("out/*") == ["out/arguments.txt"]


def test_a_set_ups_file_is_found_by_name_until_that_fails_a_set_up():
    train_first()
    with worker("w2") as view:
        assert view.note_failure() == ""
        assert os.path.exists("out/arguments.txt")
        assert "found the run's own out/arguments.txt" in view.note_failure()
    with worker("w3"):
        assert not os.path.exists("out/arguments.txt")


def test_a_second_training_finds_the_first_ones_files_but_not_its_own():
    with worker("w0"):
        for name in ("one", "two"):
            OutputDirectories([f"out/{name}"])
            write(f"out/{name}/best.ckpt")
    with worker("w2"):
        OutputDirectories(["out/one"])
        assert glob.glob("out/*/*") == ["out/one/best.ckpt"]


@pytest.mark.parametrize(
    ("first", "own"), [("out/10-00", "out/10-05"), ("out/monday/23-59", "out/tuesday/00-01")]
)
def test_the_directory_above_the_trainers_becomes_a_link(first, own):
    state = train_first(first)
    with worker("w2"):
        write(f"{own}/arguments.txt", "later")
        write(f"{own}/config/model.txt")
        outputs = OutputDirectories([f"{own}/checkpoints"])
        assert outputs.follow(f"{own}/checkpoints", f"{first}/checkpoints", state)
        write(f"{own}/final.pt")
    names = ["arguments.txt", "best.ckpt", "checkpoints/1.ckpt", "config/model.txt", "final.pt"]
    assert list_files(first) == [f"{first}/{name}" for name in names]
    assert Path(own, "arguments.txt").read_text() == "first"
    assert [path.read_text() for path in Path("run").glob("other_versions/*/*")] == ["later"]


@pytest.mark.parametrize("is_directory_older", [False, True])
def test_a_new_file_that_no_set_up_has_written_is_not_moved(is_directory_older):
    state = train_first("out/a")
    if is_directory_older:
        os.mkdir("out/b")
    with worker("w2"):
        write("out/b/arguments.txt")
        subprocess.run(["sh"], input=b"echo notes > out/b/theirs", check=True)
        assert OutputDirectories(["out/b"]).follow("out/b", "out/a", state)
    assert not Path("out/b").is_symlink()
    assert list_files("out/b") == ["out/b/arguments.txt", "out/b/theirs"]


def test_a_machine_without_the_first_directory_creates_it():
    state = train_first("out/a")
    shutil.rmtree("out")
    with worker("w2"):
        assert OutputDirectories(["out/b"]).follow("out/b", "out/a", state)
        write("out/b/final.pt")
    assert list_files("out/a") == ["out/a/final.pt"]


def test_another_command_keeps_its_directory():
    state = train_first("out/a") | {"command": "another"}
    with worker("w2"):
        assert not OutputDirectories(["out/b"]).follow("out/b", "out/a", state)
    assert not os.path.lexists("out/b")


def test_each_rank_keeps_a_directory_that_is_named_after_it(monkeypatch):
    state = train_first("out/rank0")
    monkeypatch.setattr(output_directory, "read_start_rank", lambda: 1)
    with worker("w2"):
        OutputDirectories(["out/rank1"]).follow("out/rank1", "out/rank0", state)
    assert not os.path.lexists("out/rank1")


@pytest.mark.parametrize(("first", "own"), [("saves", "saves"), ("a", "b")])
def test_a_worker_that_has_entered_its_directory_moves_to_the_first_one(first, own):
    with worker("w0"):
        write("out/a/train.log")
        os.chdir("out/a")
        state = OutputDirectories([first]).describe_worker()
    with worker("w2"):
        write("out/b/train.log")
        os.chdir("out/b")
        assert OutputDirectories([own]).follow(own, first, state)
        write("final.pt")
    assert list_files("out/a") == ["out/a/final.pt", "out/a/train.log"]


def test_a_later_worker_finds_the_inputs_in_a_directory_that_the_set_up_enters():
    for name in ("w0", "w1"):
        with worker(name):
            os.makedirs("work", exist_ok=True)
            os.chdir("work")
            if not os.path.exists("train.csv"):
                write("train.csv")
            assert glob.glob("*.csv") == ["train.csv"]
            OutputDirectories(["saves"])


def test_a_temporary_directory_stays_one_that_can_be_removed():
    first = train_first("first/out")
    with worker("w1"), tempfile.TemporaryDirectory(dir=Path.cwd()) as directory:
        own = f"{directory}/out"
        assert OutputDirectories([own]).follow(own, "first/out", first)
        assert Path(own, "best.ckpt").exists()
    assert list_files("first") and not Path(directory).exists()
