"""A restarted Trainer's saves, directories and best checkpoint. Threads stand for its ranks."""

import contextlib
import json
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal._support import created_files, file_events
from shoal._support.trainer_progress import trainer_link
from shoal.errors import UsageError
from shoal.frameworks import output_directory
from shoal.trainers.files import RunFiles, Saves
from shoal.trainers.logs import Logs
from shoal.trainers.transformers import files as trainer_files
from shoal.trainers.transformers.files import TrainerFiles
from tests.whole_result.comparison import compare_exactly
from tests.whole_result.launch import Program


class ThreadPeers:
    is_first_on_disk = True

    def __init__(self, rank, barrier, values):
        self.rank = rank
        self.size = barrier.parties
        self._barrier = barrier
        self._values = values

    def gather(self, value):
        self._values[self.rank] = value
        self._barrier.wait()
        values = list(self._values)
        self._barrier.wait()
        return values

    def send_directory(self, source_rank, directory, is_receiver):
        source = self.gather(directory)[source_rank]
        if is_receiver:
            shutil.copytree(source, directory)
        self.gather(None)


class Rank:
    """One process of an attempt, whose trainer saves as ``Trainer`` does."""

    local = threading.local()

    def __init__(self, output_dir, peers, saved, step=0, **options):
        run_dir = Path(f"run{peers.rank or ''}").resolve()
        self.local.files = RunFiles(run_dir, Logs(run_dir))
        self.peers = peers
        self.args = SimpleNamespace(
            output_dir=output_dir, save_total_limit=None, load_best_model_at_end=True
        )
        self.state = SimpleNamespace(global_step=step, best_model_checkpoint=None, best_metric=None)
        self.callback_handler = SimpleNamespace(callbacks=[])
        self.files = TrainerFiles(self, peers, saved, **options)
        self.files.begin()

    def save_best(self, step):
        """It replaces the best checkpoint, as under ``save_total_limit=1``."""
        state, previous = self.state, self.state.best_model_checkpoint
        state.global_step, state.best_metric = step, 1 / step
        with self.files.saving():
            if self.peers.rank == 0:
                (directory := Path(self.args.output_dir, f"checkpoint-{step}")).mkdir(parents=True)
                (directory / "model.safetensors").write_text(str(step))
                (directory / "trainer_state.json").write_text(json.dumps(vars(state)))
                state.best_model_checkpoint = str(directory)
                if previous:
                    shutil.rmtree(previous)
        self.files.after_save()

    def mark(self):
        return json.loads(json.dumps(self.peers.gather(self.files.state())))

    def load_best(self):
        self.files.finish()
        return Path(self.state.best_model_checkpoint, "model.safetensors").read_text()


def launch(output_dirs, train, saved=None, **options):
    barrier, values = threading.Barrier(len(output_dirs), timeout=30), [None] * len(output_dirs)

    def run(rank):
        return train(Rank(output_dirs[rank], ThreadPeers(rank, barrier, values), saved, **options))

    with ThreadPoolExecutor(len(output_dirs)) as pool:
        return list(pool.map(run, range(len(output_dirs))))


@pytest.fixture(autouse=True)
def worker(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOAL_RUN_DIR", str(tmp_path / "run"))
    monkeypatch.setattr(trainer_files, "find_run_files", lambda: Rank.local.files)


def list_names(directory):
    return sorted(path.name for path in Path(directory).iterdir())


def save_twice(rank):
    rank.save_best(2)
    mark = rank.mark()
    rank.save_best(4)
    return mark


def test_a_save_after_the_mark_is_withdrawn_and_the_best_checkpoint_returns(monkeypatch):
    notes = []
    monkeypatch.setattr(trainer_link, "record", lambda _kind, text: notes.append(text))
    (mark,) = launch(["out"], save_twice)
    assert list_names("out") == ["checkpoint-4"]
    assert launch(["out"], Rank.load_best, mark) == ["2"]
    assert list_names("out") == ["checkpoint-2"]
    assert len(list(Path("run/other_versions").glob("*/out/checkpoint-4/*"))) == 2
    assert len(notes) == 1 and "have gone back with the run" in notes[0]


def test_a_save_that_follows_again_at_once_is_not_kept(monkeypatch):
    notes = []
    monkeypatch.setattr(trainer_link, "record", lambda _kind, text: notes.append(text))
    (mark,) = launch(["out"], save_twice)
    launch(["out"], Rank.mark, mark, step=4)
    assert list_names("out") == ["checkpoint-2"]
    assert not notes and not Path("run/other_versions").exists()


def test_a_directory_that_the_later_rank_has_created_is_withdrawn():
    (output_dir := Path("out")).mkdir()
    early, late = Saves(Path("saves").resolve()), Saves(Path("saves").resolve())
    with early.recording(output_dir):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(late.recording(output_dir)(os.mkdir), "out/checkpoint-2").result()
        Path("out/checkpoint-2/model").touch()
    early.go_back(0)
    early.undo_later(Path("later"))
    assert list_names("out") == [] and list_names("later/out/checkpoint-2") == ["model"]


def test_a_past_training_leaves_the_saves_alone():
    def finish(rank):
        rank.files.finish()
        return rank.state.best_model_checkpoint

    (mark,) = launch(["out"], save_twice)
    assert launch(["out"], finish, mark, is_past=True) == [None]
    assert list_names("out") == ["checkpoint-4"]


def test_only_the_versions_of_the_checkpoint_and_the_last_mark_are_kept():
    directory, last = Path("saves").resolve(), Path("out/last")
    last.parent.mkdir()

    def list_kept():
        return sorted(path.read_text() for path in directory.glob("_shoal-kept-*"))

    saves = Saves(directory)
    for number in range(1, 7):
        saves.mark()
        if number == 2:
            saves.note_checkpoint()
        with saves.recording(last.parent):
            last.write_text(str(number))
        saves.release_replaced()
    assert list_kept() == ["1", "5"]
    for count in (5, 1):
        saves.go_back(count)
        assert not saves.undo_later(Path(f"later{count}")).failed
        assert last.read_text() == str(count)
    assert list_kept() == []


def test_a_shared_disk_gets_no_copy_of_the_best_checkpoint():
    def train(rank):
        save_twice(rank)
        return rank.load_best()

    assert launch(["out", "out"], train) == ["4", "4"]
    assert list_names("out") == ["checkpoint-4"]


def test_the_best_checkpoint_outlasts_two_primaries_and_reaches_each_rank():
    mark, _ = launch(["a", "b"], save_twice)
    shutil.rmtree("a")
    shutil.rmtree("run")
    mark, _ = launch(["c", "b"], Rank.mark, mark)
    assert "checkpoint-2" in list_names("c")
    shutil.rmtree("b")
    assert launch(["d", "c", "e"], Rank.load_best, mark) == ["2"] * 3


def test_a_best_checkpoint_that_no_machine_has_is_named(caplog):
    (mark,) = launch(["a"], save_twice)
    with pytest.raises(UsageError, match="Cannot load the best model"):
        launch(["b"], Rank.load_best, mark)
    assert "checkpoint-2, is not on this machine" in caplog.text


@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_a_restart_uses_the_first_dated_directory(has_checkpoint, monkeypatch):
    monkeypatch.setattr(output_directory, "identify_command", lambda: "command")

    @contextlib.contextmanager
    def setting_up(name):
        created = created_files.CreatedFiles(Path("run").resolve(), name, [])
        monkeypatch.setattr(created_files, "_current", created)
        file_events.add_observer(created.before_change)
        try:
            Path("out", name).mkdir(parents=True)
            yield f"out/{name}"
        finally:
            file_events.remove_observer(created.before_change)

    with setting_up("monday") as directory:
        (mark,) = launch([directory], Rank.mark)
    with setting_up("tuesday") as directory:
        used = launch(
            [directory], lambda rank: rank.args.output_dir, mark if has_checkpoint else None
        )
    assert used == ["out/monday"]
    assert Path("out/tuesday").readlink() == Path("monday")


@pytest.mark.release_check
@pytest.mark.timeout(900)
def test_kills_in_hooks_and_saves_leave_torchruns_files(tmp_path):
    (tmp_path / "inputs").mkdir()
    script = str(Path(__file__).with_name("files_script.py"))
    kills = ["0:on_train_begin:0", "1:on_save:2", "0:on_step_end:3", "0:rotation:8", "0:on_save:12"]
    plain, disturbed = (Program([script, *each], tmp_path / "inputs") for each in ([], kills))
    plain.run(plain.build_torchrun_command(), tmp_path / "torchrun", is_recorded=False)
    command = disturbed.build_shoal_command("transformers", ["--max-restarts=9"])
    disturbed.run(command, tmp_path / "shoal", is_recorded=False)
    assert list_names(tmp_path / "shoal/.kills") == sorted(kills)
    links = [path for path in (tmp_path / "shoal/out").iterdir() if path.is_symlink()]
    assert len({link.resolve() for link in links}) == 1
    ignore = [".kills", *(f"out/{link.name}" for link in links)]
    comparison = compare_exactly(tmp_path / "torchrun", tmp_path / "shoal", ignore=ignore)
    assert not comparison.differences, comparison.format_report()
    assert {"train.log", "saves.txt"} < set(comparison.compared)
