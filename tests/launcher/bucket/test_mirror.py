"""Uploads, downloads and the commands that read a bucket, against a store in memory."""

import contextlib
import hashlib
import json
import os
import shutil
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from shoal._support.bucket import Bucket, BucketError
from shoal._support.bucket_keys import is_record
from shoal.cli import main
from shoal.errors import UsageError
from shoal.fleet.checkpoint import bucket_files
from shoal.launcher.storage.bucket import mirror
from shoal.launcher.storage.bucket.copy import fetch_study, name_directory, open_run
from shoal.launcher.storage.bucket.lease import BucketLease, check_holder
from shoal.launcher.storage.lease import LeaseLost, LeaseRecord
from shoal.launcher.worker.setup_files import SetupGuard

HOUR = 3600.0


@pytest.fixture
def url(memory_url):
    return memory_url


def write_checkpoint(run_dir, step, **files):
    path = run_dir / "checkpoints" / f"step-{step:012d}"
    path.mkdir(parents=True, exist_ok=True)
    entries = {}
    for name, content in files.items():
        (path / name).write_bytes(content)
        entries[name] = {"bytes": len(content), "sha256": hashlib.sha256(content).hexdigest()}
    (path / "manifest.json").write_text(json.dumps({"format": 1, "files": entries}))


def create_uploader(bucket, directory, check_lease=lambda: None, objects=None):
    directory.mkdir(exist_ok=True)
    uploader = mirror.RunUploader(
        bucket,
        directory,
        objects or {},
        check_lease=check_lease,
        is_wanted=bool,
        on_error=print,
    )
    uploader.close()  # the test decides when it uploads
    return uploader


def download(bucket, directory):
    mirror.download_files(bucket, bucket.list(), directory)
    mirror.download_checkpoints(bucket, bucket.list(), directory, print)
    files = (path for path in directory.rglob("*") if path.is_file())
    return {p.name: p.read_bytes() for p in files if p.name != "manifest.json"}


def test_a_journal_is_uploaded_in_parts_and_restored_whole(url, tmp_path, monkeypatch):
    monkeypatch.setattr(mirror, "PART_BYTES", 8)
    bucket = Bucket(url)
    uploader = create_uploader(bucket, tmp_path / "run")
    (tmp_path / "run/control.json").write_text("the token")
    content = b""
    for added in (b"12345", b"678", b"9" * 17, b"0"):
        content += added
        (tmp_path / "run/events.jsonl").write_bytes(content)
        assert uploader.flush(0) == ""
        assert download(bucket, tmp_path / str(len(content))) == {"events.jsonl": content}


@pytest.mark.parametrize("name", ["events.jsonl", "metrics/w0.jsonl"])
def test_a_thinned_journal_replaces_its_longer_copies(url, tmp_path, monkeypatch, name):
    monkeypatch.setattr(mirror, "PART_BYTES", 16)
    bucket = Bucket(url)
    uploader = create_uploader(bucket, tmp_path / "run")
    upload = bucket.upload

    def lose_second_part(key, content):
        if key.endswith("-1"):
            raise BucketError("lost")
        upload(key, content)

    earlier = None
    for generation in range(4):
        content = b'{"thinned":%d}' % generation + b"%d" % generation * (30 - generation)
        write_files(tmp_path / "run", {name: content})
        if earlier:
            monkeypatch.setattr(bucket, "upload", lose_second_part)
            assert "lost" in uploader.flush(0)
            assert download(bucket, tmp_path / str(generation)) == earlier
            monkeypatch.setattr(bucket, "upload", upload)
        assert uploader.flush(0) == ""
        earlier = download(bucket, tmp_path / "copy")
        assert earlier == {Path(name).name: content}
    assert len(bucket.list()) == 1 + 2 * 3


@pytest.mark.parametrize("step", [1, 2], ids=["same step", "next step"])
@pytest.mark.parametrize("uploads", [0, 1, 2])
def test_an_interrupted_upload_leaves_the_earlier_checkpoint(url, tmp_path, step, uploads):
    bucket = Bucket(url)
    checks = []

    def die_before_manifest():
        if checks:
            raise LeaseLost

    uploader = create_uploader(bucket, tmp_path / "run", die_before_manifest)
    write_checkpoint(tmp_path / "run", 1, state=b"old", weights=b"old weights")
    assert uploader.flush(0) == ""
    write_checkpoint(tmp_path / "run", step, state=b"new", weights=b"new weights")
    checks.append(True)
    remaining = iter(range(uploads))

    def upload(key, *content):
        if next(remaining, None) is None:
            raise BucketError("killed")
        Bucket.upload(bucket, key, *content)

    bucket.upload = upload
    with contextlib.suppress(LeaseLost):
        assert uploader.flush(0) == "killed"
    assert download(bucket, tmp_path / "copy") == {"state": b"old", "weights": b"old weights"}


def test_a_takeover_stops_uploads_before_the_holders_next_renewal(url, tmp_path, monkeypatch):
    monkeypatch.setattr(mirror, "PART_BYTES", 8)
    bucket = Bucket(url)
    lease = BucketLease(Bucket(url))
    lease.acquire(LeaseRecord(launch="old", seconds=1000), lease.read())
    uploader = create_uploader(bucket, tmp_path, lambda: check_holder(bucket, "old"))

    def upload_during_takeover(key, *content):
        lease.acquire(LeaseRecord(seconds=1000), lease.read())
        Bucket.upload(bucket, key, *content)

    bucket.upload = upload_during_takeover
    (tmp_path / "events.jsonl").write_bytes(b"1" * 30)
    write_checkpoint(tmp_path, 1)
    for _ in range(2):
        with contextlib.suppress(LeaseLost):
            uploader.flush(0)
    assert set(bucket.list()) == {"lease.json", "events.jsonl"}


def test_two_survivors_upload_the_first_checkpoint_at_once(url, tmp_path, monkeypatch):
    bucket = Bucket(url)

    def list_with_older_files(prefix=None):
        found = Bucket.list(bucket, prefix).items()
        return {key: replace(o, time=o.time - HOUR * ("/files/" in key)) for key, o in found}

    monkeypatch.setattr(bucket, "list", list_with_older_files)
    fast = create_uploader(bucket, tmp_path / "fast")
    # The fast one runs between the slow one's files and its manifest.
    slow = create_uploader(bucket, tmp_path / "slow", check_lease=lambda: fast.flush(0))
    write_checkpoint(tmp_path / "fast", 1, weights=b"fast")
    write_checkpoint(tmp_path / "slow", 1, weights=b"slow")
    assert slow.flush(0) == ""
    assert download(bucket, tmp_path / "copy") == {"weights": b"slow"}


def test_three_checkpoints_are_kept_and_a_damaged_one_is_skipped(url, tmp_path):
    bucket = Bucket(url)
    uploader = create_uploader(bucket, tmp_path / "run")
    for step in range(1, 6):
        write_checkpoint(tmp_path / "run", step, weights=b"%d" % step, **{"frozen-0": b"same"})
        assert uploader.flush(0) == ""
    (keys,) = mirror.list_manifests(bucket.list()).values()
    assert list(map(mirror.parse_step, keys)) == [3, 4, 5]
    bucket.write(f"checkpoints/files/{hashlib.sha256(b'5').hexdigest()}", b"x")
    assert download(bucket, tmp_path / "copy") == {"weights": b"4", "frozen-0": b"same"}


def test_later_checkpoints_displace_no_earlier_one_that_is_written_after_them(url, tmp_path):
    bucket = Bucket(url)
    for run, steps in ("first", (1, 8, 9)), ("resumed", (2,)):
        uploader = create_uploader(bucket, tmp_path / run)
        for step in steps:
            write_checkpoint(tmp_path / run, step, weights=b"%d" % step)
            assert uploader.flush(0) == ""
    (keys,) = mirror.list_manifests(bucket.list()).values()
    assert list(map(mirror.parse_step, keys)) == [1, 2, 8, 9]


@pytest.mark.parametrize("damage", [None, b"", b"sane"], ids=["deleted", "cut", "changed"])
def test_a_damaged_file_is_uploaded_again(url, tmp_path, damage):
    bucket = Bucket(url)
    uploader = create_uploader(bucket, tmp_path / "run")
    for step, frozen in enumerate((b"first", b"same")):
        write_checkpoint(tmp_path / "run", step, **{"frozen-0": frozen})
        assert uploader.flush(0) == ""
    key = f"checkpoints/files/{hashlib.sha256(b'same').hexdigest()}"
    bucket.delete(key) if damage is None else bucket.write(key, damage)
    if damage:  # only a download can find this
        damaged = mirror.download_checkpoints(bucket, bucket.list(), tmp_path / "next", print)
        uploader = create_uploader(bucket, tmp_path / "run")
        uploader.damaged |= damaged
    write_checkpoint(tmp_path / "run", 2, weights=b"2", **{"frozen-0": b"same"})
    assert uploader.flush(0) == ""
    assert download(bucket, tmp_path / "copy") == {"weights": b"2", "frozen-0": b"same"}


def test_a_scripts_own_files_are_stored_whole_under_any_name(url, tmp_path, monkeypatch):
    monkeypatch.setattr(mirror, "PART_BYTES", 8)
    bucket = Bucket(url)
    uploader = create_uploader(bucket, tmp_path / "run")
    names = ["checkpoints/best.pt", "checkpoints/step-5/ema.pt", "agents/a.pt", "probes/b.pt"]
    names += ["predictions.jsonl", "train.log.1", "best/model.safetensors"]
    for content in (b"first" * 5, b"second" * 2):
        for name in names:
            (tmp_path / "run" / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / "run" / name).write_bytes(content)
        assert uploader.flush(0) == ""
        assert sorted(bucket.list()) == sorted(names)
        expected = {Path(name).name: content for name in names}
        assert download(bucket, tmp_path / str(len(content))) == expected


def test_a_resume_uploads_what_is_newer_here_and_downloads_the_rest(url, tmp_path):
    bucket = Bucket(url)
    for name, age_seconds in (("newer", -HOUR), ("older", HOUR)):
        bucket.write(name, b"there")
        (tmp_path / name).write_bytes(b"local")
        os.utime(tmp_path / name, (bucket.list()[name].time - age_seconds,) * 2)
    assert download(bucket, tmp_path) == {"newer": b"local", "older": b"there"}
    uploader = create_uploader(bucket, tmp_path, objects=bucket.list())
    bucket.write("older", b"another machine's")
    assert uploader.flush(0) == ""
    assert [bucket.read(name)[0] for name in ("newer", "older")] == [b"local", b"another machine's"]


def test_similar_urls_have_different_local_directories():
    assert name_directory("s3://bucket/a/b") != name_directory("s3://bucket/a-b")


def test_advice_takes_a_studys_url(url, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    command = ["run", "--advice", url, "train.py"]
    assert main(command) == 2
    assert f"{url} is empty" in capsys.readouterr().err

    def advise_script(study, *_):
        raise UsageError(f"Read {(study / 'searches/a.jsonl').read_text()}")

    monkeypatch.setattr("shoal.cli.advise.advise_script", advise_script)
    for content in ("first", "second"):
        Bucket(url).write("searches/a.jsonl", content.encode())
        assert main(command) == 2
        assert f"Read {content}" in capsys.readouterr().err
    assert fetch_study(Path(url)) == fetch_study(Path(url))


def test_status_and_resize_leave_no_copy(url, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Bucket(url).write("events.jsonl", b'{"kind":"end","time":1,"exit_code":75}\n')
    assert main(["status", url]) == 0
    assert main(["resize", url, "2"]) == 2
    assert f"--run-dir {url}" in capsys.readouterr().err
    assert not os.listdir()


def write_files(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


def record_calls(monkeypatch, method):
    keys, original = [], getattr(Bucket, method)
    monkeypatch.setattr(
        Bucket, method, lambda self, key, *rest: keys.append(key) or original(self, key, *rest)
    )
    return keys


def test_deleted_files_of_the_script_are_deleted_in_the_bucket(url, tmp_path):
    bucket = Bucket(url)
    bucket.write("from an earlier launch", b"1")
    download(bucket, tmp_path)
    bucket.write("from another machine", b"2")
    uploader = create_uploader(bucket, tmp_path, objects=bucket.list())
    write_files(tmp_path, {"out/old/weights": b"3", "logs/w0.log": b"4"})
    assert uploader.flush(0) == ""
    shutil.rmtree(tmp_path / "out")
    for name in ("from an earlier launch", "logs/w0.log"):
        (tmp_path / name).unlink()
    write_files(tmp_path, {"out/new/weights": b"5"})
    assert uploader.flush(0) == ""
    assert sorted(bucket.list()) == ["from another machine", "logs/w0.log", "out/new/weights"]
    shutil.rmtree(tmp_path)  # not the script's doing
    assert uploader.flush(0) == ""
    assert "out/new/weights" in bucket.list()


def test_what_a_repeated_setup_changes_does_not_reach_the_bucket(url, tmp_path):
    bucket = Bucket(url)
    uploader = create_uploader(bucket, tmp_path)
    write_files(tmp_path, {"best.pt": b"best", "results.csv": b"rows"})
    assert uploader.flush(0) == ""
    guard = SetupGuard(tmp_path, 0.0, "w2")
    guard.begin()
    try:
        (tmp_path / "best.pt").write_bytes(b"baseline")
        (tmp_path / "results.csv").unlink()
        assert uploader.flush(0) == ""
    finally:
        guard.end()
    assert [bucket.read(key)[0] for key in ("best.pt", "results.csv")] == [b"best", b"rows"]


def test_a_file_is_deleted_only_once_its_replacement_is_uploaded(url, tmp_path, monkeypatch):
    bucket = Bucket(url)
    bucket.write("another machine's", b"1")
    uploader = create_uploader(bucket, tmp_path / "run")
    write_files(tmp_path, {"run/old": b"2", "disk/linked": b"3"})
    (tmp_path / "run/external-files").mkdir()
    (tmp_path / "run/external-files/linked").symlink_to(tmp_path / "disk/linked")
    assert uploader.flush(0) == ""
    (tmp_path / "run/old").rename(tmp_path / "run/new")
    shutil.rmtree(tmp_path / "disk")  # as when it is unmounted
    monkeypatch.setenv("SHOAL_RUN_DIR", str(tmp_path / "run"))
    bucket_files.delete_later(["another machine's"])
    with monkeypatch.context() as failure:
        failure.setattr(bucket, "upload", lambda *_: open("/"))  # noqa: SIM115
        assert uploader.flush(0)
    assert sorted(bucket.list()) == ["another machine's", "external-files/linked", "old"]
    assert uploader.flush(0) == ""
    assert sorted(bucket.list()) == ["external-files/linked", "new"]


def test_a_download_does_not_replace_what_the_script_has_written_meanwhile(url, tmp_path):
    bucket = Bucket(url)
    bucket.write("last.ckpt", b"old")
    bucket.download = lambda _: (tmp_path / "last.ckpt").write_bytes(b"new") and [b"old"]
    assert download(bucket, tmp_path) == {"last.ckpt": b"new"}


def test_one_file_does_not_stop_the_others(url, tmp_path):
    bucket = Bucket(url)

    def upload(key, *content):
        if key == "a-forbidden":
            raise BucketError("AccessDenied")
        Bucket.upload(bucket, key, *content)

    bucket.upload = upload
    uploader = create_uploader(bucket, tmp_path)
    write_files(tmp_path, dict.fromkeys(["a\nb", "a-forbidden", "model.safetensors", "z"], b"1"))
    write_checkpoint(tmp_path, 1, weights=b"1")
    assert uploader.flush(0) == "a-forbidden: AccessDenied"
    assert {"a%0Ab", "model.safetensors", "z"} < bucket.list().keys()
    assert mirror.find_durable_checkpoint(bucket, bucket.list())["step"] == 1


def test_a_checkpoint_comes_first_and_does_not_wait_for_a_slow_file(url, tmp_path, monkeypatch):
    monkeypatch.setattr(mirror, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(mirror, "FILES_SECONDS", HOUR)
    bucket = Bucket(url)
    has_begun, is_written, has_manifest = (threading.Event() for _ in range(3))
    keys = []

    def upload(key, *content):
        if key == "slow":
            has_begun.set()
            assert has_manifest.wait(60)
        keys.append(key.partition("/")[0])
        Bucket.upload(bucket, key, *content)

    bucket.upload = upload
    bucket.write = lambda key, _: keys.append("manifest") or has_manifest.set()
    write_files(tmp_path, {"slow": b"1"})
    options = {"check_lease": lambda: None, "on_error": print}
    uploader = mirror.RunUploader(
        bucket,
        tmp_path,
        {},
        is_wanted=lambda name: name == "slow" or is_written.is_set(),
        **options,
    )
    with contextlib.closing(uploader):
        assert has_begun.wait(60)
        write_checkpoint(tmp_path, 1, weights=b"1")
        write_files(tmp_path, dict.fromkeys(["events.jsonl", "z", "summary.json"], b"1"))
        is_written.set()
        assert uploader.flush(0) == ""
    assert keys[keys.index("manifest") :] == ["manifest", "slow", "z", "summary.json"]
    assert sorted(keys[:2]) == ["checkpoints", "events.jsonl"]


def test_a_new_supervisor_restores_the_run_beside_its_workers(url, tmp_path, monkeypatch):
    monkeypatch.setattr(mirror, "PART_BYTES", 4)
    bucket = Bucket(url)
    first, second = tmp_path / "first", tmp_path / "second"
    events = {"events.jsonl": b"123456789", "run.json": b"{}"}
    write_files(
        first, events | {"metrics/w0.jsonl": b"12345", "metrics/x1.jsonl": b"1", "best": b"1"}
    )
    write_files(first, {"external-files/model": b"1"})
    write_files(second, {"metrics/x1.jsonl": b"12", "own": b"1"})
    leaving, successor = create_uploader(bucket, first), create_uploader(bucket, second)
    assert leaving.flush(0) == ""
    downloads = record_calls(monkeypatch, "download")
    successor.restore(is_record)
    assert {name: (second / name).read_bytes() for name in events} == events
    assert "metrics/w0.jsonl.1" in downloads and "metrics/x1.jsonl" not in downloads
    downloads.clear()
    successor.restore(lambda name: name == "best")
    assert downloads == ["best"]
    write_files(first, {"metrics/w0.jsonl": b"1234567"})
    assert leaving.flush(0) == ""
    uploads = record_calls(monkeypatch, "upload")
    (second / "best").unlink()
    downloads.clear()
    successor.restore(lambda name: name not in events and mirror.is_input(name))
    assert downloads == ["metrics/w0.jsonl.1"]
    assert (second / "metrics/w0.jsonl").read_bytes() == b"1234567"
    assert successor.flush(0) == ""
    assert "own" in uploads and not any("w0" in key for key in uploads)
    assert "best" not in bucket.list() and bucket.read("metrics/x1.jsonl")[0] == b"12"


def test_status_needs_only_the_bucket_and_its_journals(url, tmp_path, monkeypatch, capsys):
    bucket = Bucket(url)
    uploader = create_uploader(bucket, tmp_path / "run")
    files = {"events.jsonl": b'{"kind":"start","time":1}\n', "out/tokenizer.json": b"{}"}
    write_files(tmp_path / "run", files)
    for step in (1, 2):
        write_checkpoint(tmp_path / "run", step, weights=b"%d" % step)
        assert uploader.flush(0) == ""
    bucket.delete(f"checkpoints/files/{hashlib.sha256(b'2').hexdigest()}")
    downloads = record_calls(monkeypatch, "download")
    for seconds, state in ((HOUR, "running"), (-HOUR, "unreachable")):
        bucket.write("lease.json", json.dumps({"launch": "a", "seconds": seconds}).encode())
        assert main(["status", url, "--json"]) == 0
        status = json.loads(capsys.readouterr().out)
        assert (status["state"], status["checkpoint_step"]) == (state, 1)
    for _ in range(3):  # as --watch does
        with open_run(Path(url), cache=tmp_path / "cache"):
            assert downloads == ["events.jsonl"] * 3


def test_a_distributed_checkpoint_keeps_its_hidden_metadata(url, tmp_path):
    bucket = Bucket(url)
    uploader = create_uploader(bucket, tmp_path / "run")
    write_files(tmp_path / "run", {"out/.metadata": b"index", "out/.metadata.tmp": b"draft"})
    assert uploader.flush(0) == ""
    assert [name for name in bucket.list() if name.startswith("out/")] == ["out/.metadata"]


def test_a_checkpoint_of_many_shards_is_uploaded_although_it_is_pruned(url, tmp_path, monkeypatch):
    def upload_slowly(*arguments, upload=Bucket.upload):
        shutil.rmtree(tmp_path / "run/checkpoints", ignore_errors=True)
        upload(*arguments)

    bucket = Bucket(url)
    uploader = create_uploader(bucket, tmp_path / "run")
    shards = {"first": b"1", "second": b"2", "third": b"3"}
    write_checkpoint(tmp_path / "run", 1, **shards)
    monkeypatch.setattr(Bucket, "upload", upload_slowly)
    assert uploader.flush(0) == ""
    assert download(bucket, tmp_path / "copy") == shards


def test_a_checkpoints_files_move_at_the_same_time(url, tmp_path, monkeypatch):
    monkeypatch.setattr("shoal._support.bucket._CHUNK_BYTES", 7)
    bucket, barrier = Bucket(url), threading.Barrier(2, timeout=30)

    def meeting(transfer):
        return lambda *arguments: (barrier.wait(), transfer(*arguments))[1]

    bucket.upload = meeting(bucket.upload)
    bucket.download_in_parallel = meeting(bucket.download_in_parallel)
    files = {name: os.urandom(100) for name in ("a", "b", "frozen-a", "frozen-b")}
    uploader = create_uploader(bucket, tmp_path / "run")
    write_checkpoint(tmp_path / "run", 1, **files)
    assert uploader.flush(0) == ""
    assert download(bucket, tmp_path / "copy") == files
