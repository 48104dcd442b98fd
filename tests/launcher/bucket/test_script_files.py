"""Which of a script's files reach the bucket, and how a new primary continues them."""

import contextlib
import os
import subprocess
import threading
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import shoal
from shoal._support import file_events, saved_files
from shoal._support.bucket import Bucket, StoredObject
from shoal._support.upload_notes import Role
from shoal.fleet.checkpoint import bucket_files, earlier_files
from shoal.fleet.checkpoint.earlier_files import follow_role
from shoal.fleet.checkpoint.log_ends import describe_lost_rows
from shoal.launcher.storage.bucket import pacing, staying_files
from shoal.launcher.storage.bucket.results import find_results
from shoal.launcher.storage.bucket.storage import BucketStorage
from shoal.launcher.storage.lease import LeaseRecord, StoredLease
from shoal.launcher.worker.setup_files import SetupGuard
from shoal.migrate.buckets import read_modified_ns
from tests.launcher.bucket.test_mirror import create_uploader, record_calls, write_files
from tests.launcher.supervised import until


class Machine:
    """An empty disk and its launcher's uploader. This process acts as its workers, one at a time."""

    def __init__(self, directory, url, monkeypatch):
        self.directory, self.run_dir, self.url = directory, directory / "run", url
        self._monkeypatch = monkeypatch
        directory.mkdir()
        self.uploader = create_uploader(Bucket(url), self.run_dir)

    def enter(self):
        self._monkeypatch.chdir(self.directory)
        self._monkeypatch.setenv("SHOAL_RUN_DIR", str(self.run_dir))
        self._monkeypatch.setenv("SHOAL_BUCKET_URL", self.url)

    @contextlib.contextmanager
    def worker(self, name="w0", *, outputs=("out",), **ending):
        self.enter()
        saved = saved_files.watch_saves(self.url, self.run_dir, name)
        saved.add_outputs(map(Path, outputs))
        try:
            yield saved
            assert saved.close(**ending)
        finally:
            file_events.remove_observer(saved.before_change)
            saved_files._current = None
        saved.set_role(Role.ENDED)
        self.flush()

    def flush(self):
        self.enter()
        assert self.uploader.flush(0) == ""


@pytest.fixture
def machine(tmp_path, memory_url, monkeypatch):
    return lambda name: Machine(tmp_path / name, memory_url, monkeypatch)


@pytest.fixture
def read(memory_url):
    def read(prefix="external-files"):
        bucket = Bucket(memory_url)
        return {k.removeprefix(f"{prefix}/"): bucket.read(k)[0] for k in bucket.list(prefix)}

    return read


def train(saved, *, is_primary=True):
    follow_role(saved, is_primary=is_primary)
    saved.end_setup()


def write_unseen(*names):
    """Write as another program, or as native code."""
    script = "".join(f"mkdir -p $(dirname {name}); echo 8 >> {name}\n" for name in names)
    subprocess.run(["sh", "-e"], input=script.encode(), check=True)


def list_staying(machine):
    """Every file counts as new."""
    found = staying_files.list_staying(Bucket(machine.url), machine.run_dir, 0)
    return sorted(os.path.relpath(path) for path in found)


# How the worker learns of its outputs: from a trainer, or not at all, as in a port and in restart mode.
@pytest.fixture(params=[("out",), ()], ids=["trainer", "plain"])
def outputs(request):
    return request.param


def test_what_the_script_writes_under_its_working_directory_is_uploaded(machine, read, outputs):
    first = machine("first")
    write_files(first.directory, {"out/old": b"old", "data.bin": b"\0" * 8, "map.bin": b"\0" * 8})
    with first.worker(outputs=outputs) as saved:
        write_files(Path(), {"vocabulary": b"1", "out/arguments": b"2"})
        train(saved)
        np.memmap("data.bin")  # It opens the file for an update.
        np.memmap("map.bin")[0] = 1
        os.utime("map.bin", (1, 1))
        write_files(Path(), {"scores.txt": b"4", "out/removed": b"5"})
        write_files(Path(), dict.fromkeys(["data/cache-1f.arrow", "out/a.lock"], b"6"))
        torch.save({}, "draft")
        first.flush()
        os.rename("draft", "final.pt")
        os.remove("out/removed")
        write_unseen("out/foreign", "out/old", "foreign")
    assert sorted(read()) == ["final.pt", "map.bin", "out/arguments", "scores.txt", "vocabulary"]
    assert list_staying(first) == ["data.bin", "foreign", "out/foreign", "out/old"]


def test_all_files_of_a_directory_that_the_run_has_made_are_uploaded(machine, read, outputs):
    first = machine("first")
    with first.worker(outputs=outputs) as saved:
        os.makedirs("out")
        os.makedirs("experiments/mine")
        train(saved)
        write_unseen("out/native", "out/zarr/0", "experiments/mine/a", "experiments/another/a")
        os.utime("out/native", (1, 1))
        subprocess.run(["cp", "out/native", "copy"], check=True)
    assert sorted(read()) == ["copy", "experiments/mine/a", "out/native", "out/zarr/0"]
    assert list_staying(first) == ["experiments/another/a"]


def test_a_replacement_knows_which_directories_the_run_has_made(machine, read):
    first = machine("first")
    with first.worker() as saved:
        os.mkdir("out")
        train(saved)
    with first.worker("w1") as saved:
        train(saved)
        write_unseen("out/native")
    assert list(read()) == ["out/native"]


@pytest.mark.parametrize("is_in_setup", [True, False])
def test_hidden_files_stay_and_are_named(machine, read, monkeypatch, outputs, is_in_setup):
    first = machine("first")
    monkeypatch.setenv("HOME", str(first.directory))
    write_files(first.directory, {".bash_history": b"secret"})
    hidden = [".aws/sso/token", ".env", "out/.env", "out/.hydra/.env", "run/.env", "run/out/.env"]
    shown = ["out/.hydra/config.yaml", "out/dcp/.metadata"]
    with first.worker(outputs=outputs) as saved:
        if not is_in_setup:
            train(saved)
        write_files(Path(), dict.fromkeys(hidden, b"secret") | dict.fromkeys(shown, b"1"))
        with open(".bash_history", "a") as history:
            history.write("ls")
        write_unseen("out/.netrc")
        train(saved)
    assert (read(), read("out")) == (dict.fromkeys(shown, b"1"), {})
    hidden[0] = ".aws"
    assert list_staying(first) == sorted([*hidden, ".bash_history", "out/.netrc"])


def test_an_output_directory_may_be_in_a_hidden_one(machine, read):
    with machine("first").worker(outputs=[".work/out"]) as saved:
        train(saved)
        write_files(Path(), dict.fromkeys([".work/out/a", ".work/out/.env", ".work/b"], b"1"))
    assert list(read()) == ["_.work/out/a"]


def test_the_target_of_a_link_is_uploaded_only_if_it_is_a_result(machine, read, tmp_path, outputs):
    first = machine("first")
    write_files(tmp_path, {"private/key": b"secret", "first/old": b"secret"})
    with first.worker(outputs=outputs) as saved:
        train(saved)
        write_files(Path(), {"out/epoch.ckpt": b"1", "out/swapped": b"2", "run/control.json": b"3"})
        os.symlink("epoch.ckpt", "out/last.ckpt")
        for link in ("out/link", "run/link", "out/draft"):
            os.symlink(tmp_path / "private/key", link)
        os.replace("out/draft", "out/swapped")
        os.symlink("../old", "out/old")
        os.symlink("control.json", "run/token")
        os.symlink(tmp_path / "private", "out/folder")
        Path("out/folder/written").write_text("secret")
    assert read() == {"out/epoch.ckpt": b"1", "out/last.ckpt": b"1"}
    assert Bucket(first.url).list().keys().isdisjoint(["link", "token"])
    links = ["out/folder", "out/link", "out/old", "out/swapped", "run/link", "run/token"]
    assert list_staying(first) == ["../private/written", "old", *links]


def test_a_repeated_set_ups_version_is_uploaded_only_if_its_file_is(machine, read, tmp_path):
    first = machine("first")
    paths = [tmp_path / "key.json", Path("arguments"), Path("run/note")]
    with first.worker() as saved:
        for path in paths:
            path.write_text("first")
        train(saved)
    with first.worker("w1") as saved:
        guard = SetupGuard(first.run_dir, 0.0, "w1")
        guard.begin()
        for path in paths:
            path.write_text(f"second {path.name}")
        guard.end()
        train(saved)
    assert sorted(read("other_versions").values()) == [b"second arguments", b"second note"]
    assert list_staying(first) == ["../key.json", f"run/other_versions/w1{tmp_path}/key.json"]


def test_an_older_directory_is_no_result_under_a_new_name(machine, read):
    first = machine("first")
    write_files(first.directory, {"earlier/model.pt": b"old"})
    with first.worker() as saved:
        train(saved)
        write_files(Path(), {"earlier/note": b"1", ".draft/model.pt": b"2"})
        os.rename("earlier", "backup")
        os.rename(".draft", "final")
    assert read() == {"backup/note": b"1", "final/model.pt": b"2"}


def test_weights_count_anywhere_and_so_do_the_files_beside_them(
    machine, read, tmp_path, monkeypatch
):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    write_files(tmp_path, {"volume/old": b"old", "home/old": b"old"})
    first = machine("first")
    results = ["home/net.pt", "odd/best", "volume/config.json", "volume/model.safetensors"]
    with first.worker(outputs=()) as saved:
        train(saved)
        others = ["hf/hub/model.pt", "home/.hidden/model.pt", "home/token", "odd/notes"]
        write_files(tmp_path, dict.fromkeys([*others, *results], b"1"))
        bucket_files.keep(tmp_path / "odd/best")
    assert sorted(read(f"external-files{tmp_path}")) == results
    others[0] = "hf/hub"
    assert list_staying(first) == [f"../{name}" for name in [*others, "volume/old"]]


def test_another_ranks_files_beside_the_weights_count_too(machine, read, tmp_path):
    first = machine("first")
    (tmp_path / "volume").mkdir()
    for name, file in (("w0", "model.pt"), ("w1", "predictions-1.csv")):
        with first.worker(name, outputs=(), is_restart_mode=True) as saved:
            saved.end_setup()
            (tmp_path / "volume" / file).write_text("1")
    assert sorted(read(f"external-files{tmp_path}/volume")) == ["model.pt", "predictions-1.csv"]


def test_weights_that_the_set_up_downloads_are_no_result(machine, read, tmp_path):
    first = machine("first")
    with first.worker() as saved:
        write_files(Path(), dict.fromkeys(["base/model.safetensors", "out/initial.pt"], b"1"))
        write_files(tmp_path, {"models/model.pt": b"1"})
        write_unseen("base/other.safetensors")
        train(saved)
    with first.worker("w1") as saved:
        train(saved, is_primary=False)
    assert list(read()) == ["out/initial.pt"]
    assert list_staying(first)[:2] == ["../models/model.pt", "base/model.safetensors"]


def test_a_loggers_directory_gives_only_the_runs_own_files(machine, read, tmp_path):
    (tmp_path / "board").mkdir()
    with machine("first").worker() as saved:
        write_files(tmp_path, {"board/index": b"1"})
        saved.add_outputs([tmp_path / "board"], is_shared=True)
        train(saved)
        write_unseen(tmp_path / "board/another-runs")
    assert list(read(f"external-files{tmp_path}")) == ["board/index"]


def test_a_directory_that_the_set_up_enters_is_a_working_directory(machine, read, tmp_path):
    with machine("first").worker(outputs=()) as saved:
        os.mkdir(tmp_path / "work")
        os.chdir(tmp_path / "work")
        write_files(Path(), {".hydra/overrides": b"1", "large": bytes(2**22 + 1)})
        train(saved)
    assert sorted(read(f"external-files{tmp_path}")) == ["work/.hydra/overrides", "work/large"]


def test_what_stays_is_kept_when_the_run_has_ended_elsewhere(machine, monkeypatch):
    first, lines = machine("first"), []
    staying = dict.fromkeys([".env", "checkpoints/.mine", "out/.state/x"], b"only here")
    with first.worker() as saved:
        train(saved)
        write_files(first.run_dir, staying | {"out/result": b"1", ".launch": b"earlier"})
    storage = BucketStorage(Bucket(first.url), first.run_dir, 0, lines.append)
    finished = StoredLease(LeaseRecord(seconds=1, exit_code=0))
    monkeypatch.setattr(storage.lease, "read", lambda: finished)
    for _ in range(2):
        storage.fetch_if_finished()
    (kept,) = first.directory.glob("run~*")
    files = filter(Path.is_file, kept.rglob("*"))
    assert {str(path.relative_to(kept)): path.read_bytes() for path in files} == staying
    assert lines == [f"The run has continued without the files that are now in {kept}."]


def test_the_launcher_names_what_is_new_and_stays(machine, monkeypatch):
    monkeypatch.setattr("shoal.launcher.storage.bucket.storage._NAMED_FILES", 2)
    first, lines = machine("first"), []
    write_files(first.directory, {"old": b"1", "data/old": b"1"})
    since_ns = (first.directory / "data/old").stat().st_ctime_ns + 1
    tick = first.run_dir / "tick.lock"
    until(lambda: tick.touch() or tick.stat().st_ctime_ns >= since_ns, "the file clock's next tick")
    with first.worker() as saved:
        train(saved)
        write_files(Path(), dict.fromkeys([".env", ".saves/model.pt", "result"], b"1"))
        write_unseen("data/new")
    storage = BucketStorage(Bucket(first.url), first.run_dir, 0, lines.append)
    storage._uploader, storage._started_ns = first.uploader, since_ns
    storage.close()
    listing = first.run_dir / ".not-uploaded.txt"
    assert lines == [
        "These new files are not uploaded, and stay on this machine: .env, .saves and 1 more. "
        f"{listing} lists all."
    ]
    assert listing.read_text().split() == [".env", ".saves", "data/new"]


def test_the_second_file_with_one_key_is_uploaded_too(machine, read, tmp_path):
    first, outside = machine("first"), tmp_path / "results"
    inside = first.directory / outside.relative_to("/")
    with first.worker(outputs=[outside]) as saved:
        train(saved)
        write_files(inside, {"a": b"inside", "b": b"inside"})
        write_files(outside, {"a": b"outside", "b": b"outside"})
        (outside / "b").unlink()
    assert list(read().values()) == [b"inside"] * 2
    assert list(read("other_versions").values()) == [b"outside"]


def test_a_result_that_cannot_be_handed_to_the_launcher_is_a_failure(machine, read, caplog):
    first = machine("first")
    with first.worker() as saved:
        train(saved)
        (first.run_dir / "external-files").touch()  # No link can be made, as on a full disk.
        Path("final.pt").write_text("1")
        assert not saved.close() and "Cannot note the script's results" in caplog.text
        (first.run_dir / "external-files").unlink()
    assert read() == {"final.pt": b"1"}


def test_an_attempt_without_a_step_uploads_its_results(machine, read, monkeypatch, tmp_path):
    monkeypatch.setenv("SHOAL_RUN_FILES", "{}")
    for name in ("first", "second"):
        with machine(name).worker(is_restart_mode=True, outputs=()):
            write_files(Path(), {"model.pt": name.encode(), "scores": name[0].encode()})
    assert read() == {"model.pt": b"second", "scores": b"s"}


def test_a_set_up_that_fails_uploads_nothing(machine, read):
    with machine("first").worker(has_failed=True):
        write_files(Path(), {"base/model.pt": b"1", "data/rows": b"1"})
    assert read() == {}


def test_a_data_set_neither_holds_back_newer_files_nor_is_fetched_again(machine, read, monkeypatch):
    monkeypatch.setattr(earlier_files, "TAKEOVER_FILES", 1)
    uploads, downloads = (record_calls(monkeypatch, name) for name in ("upload", "download"))
    for name in ("w0", "x1"):
        with machine(name).worker(name) as saved:
            write_files(Path(), dict.fromkeys(["data/a", "data/b"], b"1"))
            for path in Path("data").iterdir():
                os.utime(path, (1, 1))
            train(saved)
            os.makedirs("out", exist_ok=True)
            with open("out/log", "a") as log:
                log.write(name)
            earlier_files.download_remaining_files(saved)
    keys = [f"external-files/{name}" for name in ("out/log", "data/a", "data/b", "out/log")]
    assert (uploads, downloads, read()["out/log"]) == (keys, keys[:1], b"w0x1")


def test_a_new_primary_keeps_the_file_that_is_in_the_way(machine, read, caplog):
    with machine("first").worker() as saved:
        train(saved)
        write_files(Path(), {"best.json": b"the run's", "log": b"1\n2\n"})
    labels = {"path": ".aws/credentials", "modified_ns": str(2 * 10**18)}
    Bucket(saved.url).upload("external-files/_.aws/credentials", b"from release 0.8", labels)
    second = machine("second")
    write_files(second.directory, {"best.json": b"the user's", "log": b"1\n"})
    os.utime(second.directory / "best.json", (1, 1))
    with second.worker("x1") as saved:
        train(saved)
    assert (Path("best.json").read_text(), Path("log").read_text()) == ("the run's", "1\n2\n")
    (kept,) = Path("_shoal-other-versions").glob("*/*")
    assert kept.read_text() == "the user's" and str(kept) in caplog.text
    assert read("other_versions") == {} and not Path(".aws").exists()


def test_a_worker_without_a_role_counts_as_a_writer_until_its_text_is_uploaded(machine, read):
    first = machine("first")
    with first.worker(is_restart_mode=True) as saved:
        saved.end_setup()
        first.flush()
        assert read("writers") == {"w0": b"other"}
        Path("scores.json").write_text("1")
        saved.set_role(Role.ENDED)
        first.uploader._publish_roles()
        assert (read("writers"), read()) == ({}, {"scores.json": b"1"})


@pytest.mark.parametrize("mode", ["w", "a"])
def test_a_log_that_the_set_up_leaves_open_is_uploaded_during_training(machine, read, mode):
    first = machine("first")
    (first.directory / "train.log").touch()
    with first.worker() as saved, open("train.log", mode, buffering=1) as log:
        train(saved)
        log.write("step 1\n")
        first.flush()
        assert read() == {"train.log": b"step 1\n"}


@pytest.mark.parametrize("place", ["out", "run/out", "."])
def test_a_new_primary_continues_a_log_that_its_set_up_has_opened(machine, read, place):
    for number, name in enumerate(["w0", "x1", "x2"]):
        with machine(name).worker(name) as saved:
            os.makedirs(place, exist_ok=True)
            with open(f"{place}/log.csv", "w") as log:
                log.write("step\n")
                train(saved)
                log.write(f"{number}\n")
                log.flush()
                os.utime(log.fileno(), ns=(2 * 10**18 + number,) * 2)  # The file clock is coarse.
    logs = read("out") if place == "run/out" else read()
    assert list(logs.values()) == [b"step\n0\n1\n2\n"]


def test_a_log_that_the_primary_opens_before_its_first_step_stays_whole(machine, read):
    second = machine("second")
    with second.worker("x1") as saved:
        follow_role(saved, is_primary=True)
        os.mkdir("out")
        with open("out/events.out.tfevents.1", "wb", buffering=0) as log:
            saved.end_setup()
            log.write(b"\0 1")
            second.flush()
            log.write(b" 2")
            earlier_files.download_remaining_files(saved)
            log.write(b" 3")
    assert read() == {"out/events.out.tfevents.1": b"\0 1 2 3"}


def test_another_workers_set_up_does_not_replace_the_runs_file(machine, read):
    for name, text in (("w0", b"first"), ("x1", b"later one")):
        with machine(name).worker(name) as saved:
            write_files(Path(), {"out/arguments": text})
            train(saved, is_primary=name == "w0")
    assert read() == {"out/arguments": b"first"}
    assert list(read("other_versions").values()) == [b"later one"]


def test_an_unseen_object_is_kept_once_for_each_machine(machine, read):
    machines = [machine("first"), machine("second")]
    for turn in range(6):
        with machines[turn % 2].worker(f"x{turn}") as saved:
            train(saved, is_primary=False)
            write_files(Path(), {"out/log": b"%d" % turn * (turn + 1)})
    assert read() == {"out/log": b"555555"}
    assert sorted(read("other_versions").values()) == [b"3333", b"44444"]


def test_a_checkpoint_is_replaced_without_a_download_or_a_copy(machine, read, monkeypatch):
    downloads = record_calls(monkeypatch, "download")
    for name in ("w0", "x1"):
        with machine(name).worker(name) as saved:
            saved.has_trainer = True
            train(saved)
            write_files(Path(), {"out/last.ckpt": name.encode()})
    assert (read(), read("other_versions"), downloads) == ({"out/last.ckpt": b"x1"}, {}, [])


@pytest.mark.parametrize("store", ["with version IDs", "with quotes"])
def test_a_seen_object_is_known_although_its_listing_differs(machine, read, monkeypatch, store):
    def list_as_the_store(bucket, prefix=None, list_objects=Bucket.list):
        listed = list_objects(bucket, prefix).items()
        return {key: replace(each, version={"e_tag": each.etag}) for key, each in listed}

    def describe_as_the_store(bucket, key, describe=Bucket.describe):
        if (found := describe(bucket, key)) is None:
            return None
        etag = found[0].etag
        version = {"e_tag": etag, "version": "7"} if "IDs" in store else {"e_tag": f'"{etag}"'}
        return replace(found[0], version=version), found[1]

    monkeypatch.setattr(Bucket, "list", list_as_the_store)
    monkeypatch.setattr(Bucket, "describe", describe_as_the_store)
    for name, text in (("w0", b"step 2, loss 0.12345"), ("x1", b"step 12, loss 0.1")):
        with machine(name).worker(name) as saved:
            saved.has_trainer = True
            train(saved)
            write_files(Path(), {"best.json": text, "last.ckpt": text})
            earlier_files.download_remaining_files(saved)
            assert Path("best.json").read_bytes() == text
    assert (read(), read("other_versions")) == ({"best.json": text, "last.ckpt": text}, {})


def test_no_label_has_a_name_that_a_proxy_drops(machine, memory_url):
    with machine("first").worker() as saved:
        train(saved)
        Path("log").write_text("1")
    labels = Bucket(memory_url).describe("external-files/log")[1]
    assert read_modified_ns(labels) == Path("log").stat().st_mtime_ns
    assert all(name.isalpha() for name in labels)


def test_large_files_follow_after_training_and_are_not_uploaded_again(machine, monkeypatch):
    monkeypatch.setattr(earlier_files, "TAKEOVER_BYTES", 5)
    with machine("first").worker() as saved:
        train(saved)
        write_files(Path(), {"out/log": b"1", "out/best.pt": b"123456"})
    uploads = record_calls(monkeypatch, "upload")
    with machine("second").worker("x1") as saved:
        train(saved)
        assert os.listdir("out") == ["log"]
        earlier_files.download_remaining_files(saved)
        assert Path("out/best.pt").read_bytes() == b"123456"
    assert uploads == []


@pytest.mark.parametrize("breaks", [False, True])
def test_a_port_has_all_earlier_files_after_its_loop(machine, monkeypatch, breaks):
    monkeypatch.setattr(earlier_files, "TAKEOVER_BYTES", 5)
    with machine("first").worker() as saved:
        train(saved)
        write_files(Path(), {"best.pt": b"123456", "best.ckpt": b"123456"})
    with machine("second").worker("x1") as saved:
        train(saved)
        monkeypatch.delenv("SHOAL_RUN_DIR")
        model = torch.nn.Linear(1, 1)
        fleet = shoal.init(model, torch.optim.SGD(model.parameters(), lr=0.1))
        monkeypatch.setenv("SHOAL_RUN_DIR", str(saved.notes.run_dir))
        for _ in fleet.epochs(2):
            for x in fleet.batches(torch.ones(2, 1), local_batch=2):
                fleet.backward(model(x).mean())
                fleet.step()
            assert not Path("best.pt").exists()
            if breaks:
                break
        assert Path("best.pt").read_bytes() == Path("best.ckpt").read_bytes() == b"123456"
        fleet.close()


def test_a_record_reaches_another_machine(machine):
    first, second = machine("first"), machine("second")
    first.enter()
    write_files(first.run_dir, {".saves/start.json": b"1"})
    bucket_files.store_record(first.run_dir / ".saves/start.json")
    second.enter()
    assert bucket_files.read_record(second.run_dir / ".saves/start.json") == b"1"
    assert bucket_files.read_record(second.run_dir / ".saves/other.json") is None


def test_the_rows_that_a_vanished_machine_has_lost_are_named(tmp_path, monkeypatch):
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.summary.writer.record_writer import RecordWriter

    monkeypatch.chdir(tmp_path)
    write_files(tmp_path, {"metrics.csv": b"loss,step\n1,9\n2,19\n3", "scores.csv": b"a\n1\n"})
    (tmp_path / "board").mkdir()
    with (events := tmp_path / "board/events.out.tfevents.1").open("wb") as file:
        for step in (0, 300, 400):
            RecordWriter(file).write(Event(wall_time=1.0, step=step).SerializeToString())
        file.truncate(file.tell() - 1)
    text = describe_lost_rows([events, *tmp_path.glob("*.csv")], 500)
    assert "vanished at step 500" in text and "scores" not in text
    assert "at step 19 in metrics.csv" in text and "at step 300 in board" in text
    assert describe_lost_rows([], 5).endswith("after that are missing.")


def test_a_new_primary_waits_for_the_last_ones_logs(machine, monkeypatch):
    first, second = machine("first"), machine("second")
    with first.worker() as leaving:
        train(leaving)
        write_files(Path(), {"out/log": b"1\n"})
        first.flush()
        leaving.before_release.append(lambda: Path("out/log").write_text("1\n2\n"))

        def hand_over(_seconds):
            first.enter()
            follow_role(leaving, is_primary=False)
            first.uploader._publish_roles()
            second.enter()

        file_events.remove_observer(leaving.before_change)
        with second.worker("x1") as saved, monkeypatch.context() as patch:
            patch.setattr(earlier_files, "note_progress", lambda: None)
            patch.setattr(earlier_files, "time", _with_sleep(hand_over))
            train(saved)
            assert Path("out/log").read_text() == "1\n2\n"
        file_events.add_observer(leaving.before_change)


def _with_sleep(sleep):
    return SimpleNamespace(time=time.time, monotonic=time.monotonic, sleep=sleep)


def test_a_vanished_primary_is_not_awaited(machine, memory_url, monkeypatch):
    monkeypatch.setattr(earlier_files, "SILENT_SECONDS", 0.0)
    Bucket(memory_url).write("writers/w0", b"primary")
    with machine("second").worker("x1") as saved:
        assert follow_role(saved, is_primary=True)  # Its last files are lost.
    assert Bucket(memory_url).list("writers") == {}


def test_a_key_is_deleted_again_after_it_has_returned(machine, memory_url):
    first, bucket = machine("first"), Bucket(memory_url)
    for _ in range(2):
        bucket.write("external-files/out/checkpoint-8/weights", b"1")
        first.enter()
        bucket_files.delete_later(bucket.list("external-files"))
        first.flush()
        assert bucket.list("external-files") == {}


def test_the_end_names_what_the_bucket_lacks(tmp_path, memory_url):
    bucket, lines = Bucket(memory_url), []
    storage = BucketStorage(bucket, tmp_path, 0, lines.append)

    def find_missing(*finishers):
        return storage.find_missing_results(threading.Event().wait, finishers, needs_model=False)

    bucket.write("writers/x1", b"primary")
    assert "The last files of x1 did not reach" in find_missing("w0", "x1")
    assert find_missing("w0") == "" and "has no file of weights" in lines.pop()
    bucket.write("external-files/final.ckpt", b"1")
    assert (find_missing("w0"), lines) == ("", [])


@pytest.mark.parametrize(
    ("keys", "model"),
    [
        ("out/adapter_model.safetensors out/checkpoint-8/adapter_model.safetensors", "out/"),
        ("out/checkpoint-8/model.safetensors out/checkpoint-8/optimizer.pt", "out/checkpoint-8/"),
        ("final.ckpt logs/epoch=1-step=8.ckpt predictions_0.pt", "final.ckpt"),
        ("logs/epoch=0.ckpt logs/last.ckpt predictions_0.pt", "logs/last.ckpt"),
        ("run/best_model run/split.npz", "run/best_model"),
        ("net.pt out/training_args.bin", "net.pt"),
    ],
)
def test_the_model_among_the_objects(memory_url, keys, model):
    objects = {f"external-files/{k}": StoredObject(1, n, {}) for n, k in enumerate(keys.split())}
    assert find_results("s3://b/r", objects, [])["model"] == f"s3://b/r/external-files/{model}"


def list_upload_times(sizes, *, is_log):
    """``sizes`` gives the file's size at each second."""
    schedule, times, sent = pacing.UploadPacing(), [], None
    for second, size in enumerate(sizes):
        if size != sent and schedule.is_due("file", (size, size), second, is_log=is_log):
            schedule.note_upload("file", second)
            times.append(second)
            sent = size
    return times


def test_a_checkpoint_is_uploaded_once_it_is_complete():
    assert list_upload_times([*range(1, 200), 200, 200, 200], is_log=False) == [200]


def test_a_growing_log_is_uploaded_less_often_the_larger_it_is():
    assert list_upload_times(range(1, 36), is_log=True) == [10, 21, 32]
    assert list_upload_times(range(10**7, 10**7 + 250), is_log=True) == [10, 111, 212]
