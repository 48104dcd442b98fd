"""Each call that downloads, replaces or deletes, with an object of the user's in its way."""

import contextlib
import json
import os
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal._support.bucket import Bucket
from shoal._support.bucket_keys import MARK
from shoal._support.run_objects import RunObjects
from shoal._support.upload_notes import Role
from shoal.cli import main
from shoal.errors import UsageError
from shoal.fleet.checkpoint import bucket_files, earlier_files
from shoal.launcher.storage.bucket import mirror
from shoal.launcher.storage.bucket.results import find_results
from shoal.launcher.storage.bucket.storage import BucketStorage
from shoal.launcher.storage.lease import HeldLease, LeaseRecord
from tests.launcher.bucket.test_mirror import (
    create_uploader,
    download,
    record_calls,
    write_checkpoint,
    write_files,
)
from tests.launcher.bucket.test_script_files import machine, train  # noqa: F401

USERS = b"the user's"
START = b'{"kind":"start","time":1}\n'
AUTO_RESUME = SimpleNamespace(auto_resume=True, resume=True)


@pytest.fixture
def bucket(memory_url):
    return Bucket(memory_url)


def begin(bucket):
    RunObjects(bucket).write_mark(bucket.list())


@pytest.fixture(params=["before the run", "during the run"])
def plant(request, bucket):
    """Return a function that begins a run, and puts the user's objects under its prefix."""

    def plant(*keys):
        if request.param == "during the run":
            begin(bucket)
        for key in keys:
            bucket.write(key, USERS)
        begin(bucket)

    return plant


def list_users(bucket):
    return sorted(key for key in bucket.list() if bucket.read(key)[0] == USERS)


@contextlib.contextmanager
def supervising(bucket, directory):
    with contextlib.closing(BucketStorage(bucket, directory, 0, print)) as storage:
        previous = storage.lease.read()
        lease = HeldLease(storage.lease, LeaseRecord(seconds=3600, address="127.0.0.1:1"), previous)
        launch = previous.record.launch
        storage.prepare_supervisor(lease, launch, has_survivors=False, is_wanted=lambda: True)
        yield storage
        lease.release(75, hands_over=False)


@pytest.mark.parametrize(
    "key",
    [
        *("model.safetensors", "summary.json", "report.html", "run.json", "events.jsonl"),
        *("logs/w0.log", "metrics/scores.jsonl", "external-files/final.pt", "other_versions/a"),
        *("checkpoints/step-000000000001/weights", "writers/w0", "claims.jsonl", MARK),
    ],
)
def test_a_prefix_without_a_run_is_refused_if_it_has_one_of_shoals_names(bucket, tmp_path, key):
    bucket.write(key, USERS)
    with pytest.raises(UsageError, match=f"holds no run, but has {key}"):
        BucketStorage(bucket, tmp_path, 0, print).check_start(AUTO_RESUME)


@pytest.mark.parametrize("options", [[], ["--resume"], ["--auto-resume"]])
def test_a_refused_command_changes_nothing(bucket, tmp_path, monkeypatch, capsys, options):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    bucket.write("model.safetensors", USERS)
    assert main(["run", *options, "--run-dir", bucket.url, "train.py"]) == 2
    assert "holds no run, but has model.safetensors" in capsys.readouterr().err
    assert list(bucket.list()) == list_users(bucket) == ["model.safetensors"]


def test_a_launch_that_ended_before_its_first_step_leaves_the_prefix_usable(bucket, tmp_path):
    bucket.write("data/rows", USERS)
    with supervising(bucket, tmp_path / "run") as storage:
        write_files(tmp_path / "run", {"logs/x1.log": b"1", "external-files/arguments": b"2"})
        assert storage.flush()
    BucketStorage(bucket, tmp_path, 0, print).check_start(AUTO_RESUME)
    bucket.write("report.html", USERS)
    with pytest.raises(UsageError, match=r"but has report\.html, which"):
        BucketStorage(bucket, tmp_path, 0, print).check_start(AUTO_RESUME)


def test_a_run_whose_lease_was_deleted_is_still_a_run(bucket, tmp_path):
    bucket.write("events.jsonl", START)
    with pytest.raises(UsageError, match="already contains a run"):
        config = SimpleNamespace(auto_resume=False, resume=False)
        BucketStorage(bucket, tmp_path, 0, print).check_start(config)


def test_a_resume_downloads_only_the_runs_objects(bucket, plant, tmp_path):
    nested = "other/checkpoints/step-000000000001/manifest.json"
    plant("data/rows", "out/notes", "other/lease.json", nested)
    bucket.upload("other/out/best", USERS, {"run": "another", "machine": "1"})
    first = create_uploader(bucket, tmp_path / "first")
    write_files(tmp_path / "first", {"out/best": b"1"})
    assert first.flush(0) == ""
    assert download(bucket, tmp_path / "second") == {"best": b"1"}


def test_a_data_set_from_before_the_run_costs_no_request_per_object(bucket, tmp_path, monkeypatch):
    for number in range(5):
        bucket.write(f"data/{number}", USERS)
    objects = bucket.list()
    RunObjects(bucket).write_mark({"lease.json": replace(objects["data/4"], time=2e10)})
    described = record_calls(monkeypatch, "describe")
    assert (download(bucket, tmp_path), described) == ({}, [MARK])


@pytest.mark.parametrize("origin", ["an earlier release", "a copy", "a copy with its labels"])
def test_files_without_the_runs_label_still_resume(bucket, tmp_path, origin):
    bucket.write("events.jsonl", START)
    labels = {"run": "another", "time": "2e10", "earlier": "foreign"} if "labels" in origin else {}
    bucket.upload("out/last.pt", b"1", labels)
    if "copy" in origin:
        bucket.upload(MARK, b"", labels)
    for name in ("first", "second"):
        with supervising(bucket, tmp_path / name):
            assert (tmp_path / name / "out/last.pt").read_bytes() == b"1"
        bucket.write("added", USERS)
    assert not (tmp_path / "second/added").exists()


@pytest.mark.parametrize("name", ["out/best", "model.safetensors", "summary.json", "report.html"])
def test_an_upload_keeps_the_object_that_has_its_name(bucket, plant, tmp_path, name):
    own = b"1" * len(USERS)
    write_files(tmp_path, {name: own})
    os.utime(tmp_path / name, (1, 1))  # The object looks like its upload.
    plant(name)
    assert create_uploader(bucket, tmp_path, objects=bucket.list()).flush(0) == ""
    (kept,) = list_users(bucket)
    assert kept.startswith("other_versions/") and bucket.read(name)[0] == own


def test_a_deletion_spares_an_object_that_the_user_has_replaced(bucket, tmp_path):
    begin(bucket)
    uploader = create_uploader(bucket, tmp_path)
    write_files(tmp_path, {"replaced": b"1", "own": b"2"})
    assert uploader.flush(0) == ""
    bucket.write("replaced", USERS)
    for name in ("replaced", "own"):
        (tmp_path / name).unlink()
    assert uploader.flush(0) == ""
    assert sorted(bucket.list()) == [MARK, "replaced"]


def test_a_new_primary_neither_fetches_nor_rotates_them(bucket, plant, machine):  # noqa: F811
    keys = ["out/checkpoint-8/.keep", "out/checkpoint-8/notes", "out/last.ckpt", "writers/list"]
    plant(*keys)
    second = machine("second")
    with second.worker("x1") as saved:
        train(saved)
        workers_bucket = bucket_files.find_bucket()
        earlier_files.download_if_newer(workers_bucket, "out/last.ckpt", Path("last.ckpt"))
        assert workers_bucket.list("out") == {}
        bucket_files.delete_later(keys)
    assert not (second.run_dir / "out").exists() and not Path("last.ckpt").exists()
    assert list_users(bucket) == keys


def test_a_vanished_writers_cleanup_spares_them(bucket, machine, monkeypatch):  # noqa: F811
    monkeypatch.setattr(earlier_files, "SILENT_SECONDS", 0.0)
    for key in ("writers/w0", "writers/roles.txt"):
        bucket.write(key, b"primary")
    machine("second").enter()
    earlier_files.wait_for_writers(bucket_files.find_bucket(), Role.PRIMARY)
    assert list(bucket.list()) == ["writers/roles.txt"]


def test_the_launchers_cleanups_spare_them(bucket, plant, tmp_path, monkeypatch):
    monkeypatch.setattr(mirror, "PART_BYTES", 16)
    keys = ["agents/list", "checkpoints/best.pt", "checkpoints/files/notes", "events.jsonl.bak"]
    keys += ["joins/list", "probes/linear.pt", "writers/.keep", "writers/list"]
    plant(*keys)
    bucket.check()
    with supervising(bucket, tmp_path / "run") as storage:
        for step in range(5):
            write_checkpoint(tmp_path / "run", step, weights=b"%d" % step)
            write_files(tmp_path / "run", {"events.jsonl": b'{"thinned":%d}' % step + b"\n" * 20})
            assert storage.flush()
        assert storage.find_missing_results(pytest.fail, [], needs_model=False) == ""
    assert list_users(bucket) == keys


def test_their_weights_are_not_named_as_the_result(bucket, plant, tmp_path):
    plant("pretrained/model.safetensors", "model.safetensors")
    assert find_results(bucket.url, bucket.list(), []) == {}
    write_files(tmp_path, {"last.pt": b"1"})
    assert create_uploader(bucket, tmp_path).flush(0) == ""
    assert find_results(bucket.url, bucket.list(), []) == {"model": f"{bucket.url}/last.pt"}


def test_a_local_directory_that_no_launch_has_made_is_kept(bucket, tmp_path):
    write_files(tmp_path / "run", {"notes": USERS})
    with supervising(bucket, tmp_path / "run"):
        assert json.loads((tmp_path / "run/control.json").read_text())
    assert [path.read_bytes() for path in tmp_path.glob("run~*/notes")] == [USERS]
