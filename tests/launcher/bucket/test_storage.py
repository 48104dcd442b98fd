"""The lease, uploads and refusals, against a real S3 server."""

import contextlib
import hashlib
import json
import os
import threading
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal._support.urls import parse_url
from shoal.cli import main
from shoal.errors import ResumableStop, UsageError
from shoal.launcher.bucket import mirror
from shoal.launcher.bucket.copy import fetch_study, name_directory
from shoal.launcher.bucket.lease import (
    AgentHeartbeat,
    BucketLease,
    BucketObserver,
    check_holder,
)
from shoal.launcher.bucket.store import Bucket, BucketError, WriteConflict
from shoal.launcher.lease import LeaseLost
from shoal.launcher.status import format_status
from tests.launcher.bucket.server import KEY_ID, SECRET

pytestmark = pytest.mark.slow
HOUR = 3600.0


def write_checkpoint(run_dir, step, **files):
    path = run_dir / "checkpoints" / f"step-{step:012d}"
    path.mkdir(parents=True, exist_ok=True)
    entries = {}
    for name, content in files.items():
        (path / name).write_bytes(content)
        entries[name] = {"bytes": len(content), "sha256": hashlib.sha256(content).hexdigest()}
    (path / "manifest.json").write_text(json.dumps({"format": 1, "files": entries}))


def create_uploader(bucket, directory, check_lease=lambda: None, objects=None, **options):
    directory.mkdir(exist_ok=True)
    uploader = mirror.RunUploader(
        bucket,
        directory,
        objects or {},
        check_lease=check_lease,
        is_wanted=bool,
        on_error=print,
        **options,
    )
    uploader.close()  # the test decides when it uploads
    return uploader


def download(bucket, directory):
    mirror.download_files(bucket, bucket.list(), directory)
    mirror.download_checkpoints(bucket, bucket.list(), directory, print)
    files = (path for path in directory.rglob("*") if path.is_file())
    return {p.name: p.read_bytes() for p in files if p.name != "manifest.json"}


def test_urls_and_directories_are_told_apart():
    assert parse_url(Path("s3://bucket/runs/first/")) == "s3://bucket/runs/first"
    assert parse_url("gs://bucket/first") == "gs://bucket/first"
    assert [parse_url(path) for path in ("runs/s3:/x", "/s3:/x", "12:30")] == [None] * 3
    for wrong in ("s3://bucket", "r2://bucket/run", "s3://id:secret@bucket/run"):
        with pytest.raises(UsageError, match="s3://my-bucket") as error:
            parse_url(wrong)
        assert "secret" not in str(error.value)


@pytest.mark.parametrize("fault", ["secret", "key", "bucket", "unconditional"])
def test_an_unusable_bucket_is_refused_before_training(url, tmp_path, monkeypatch, capsys, fault):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("open('trained', 'w')")
    if fault == "bucket":
        url = "s3://missing/run"
    elif fault == "unconditional":
        monkeypatch.setattr(
            Bucket, "replace", lambda self, key, data, _: self.write(key, data) or {}
        )
    else:
        name = {"secret": "AWS_SECRET_ACCESS_KEY", "key": "AWS_ACCESS_KEY_ID"}[fault]
        monkeypatch.setenv(name, "a-wrong-credential")
    assert main(["run", "--run-dir", url, "train.py"]) == 2
    error = capsys.readouterr().err
    assert f"Cannot use {url}" in error and len(error.splitlines()) == 1
    assert not any(key in error for key in (KEY_ID, SECRET, "a-wrong-credential"))
    assert os.listdir() == ["train.py"]


def test_a_plain_http_endpoint_names_the_variable_that_allows_it(url, monkeypatch, capsys):
    monkeypatch.delenv("AWS_ALLOW_HTTP")
    assert main(["status", url]) == 2
    assert "needs AWS_ALLOW_HTTP=true" in capsys.readouterr().err
    with pytest.raises(UsageError, match="needs AWS_ALLOW_HTTP=true"):
        Bucket(url).check()


@pytest.mark.parametrize(("status", "error"), [(501, UsageError), (503, ResumableStop)])
def test_a_store_that_rejects_conditional_writes_is_not_awaited(url, monkeypatch, status, error):
    """Some stores answer ``If-None-Match`` with 501 Not Implemented, which is no outage."""

    class Handler(BaseHTTPRequestHandler):
        def do_PUT(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(status)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        try:
            with pytest.raises(error, match=f"status code: {status}"):
                Bucket(url).check(wait_seconds=0.01)
        finally:
            server.shutdown()


def test_one_launcher_takes_an_expired_lease_and_the_holder_learns_of_it(url):
    bucket = Bucket(url)
    now = 0.0
    observer = BucketObserver(bucket, HOUR, lambda: now)
    first = BucketLease(bucket, HOUR, None)
    lost = []
    first.on_lost = lambda: lost.append(True)
    with pytest.raises(WriteConflict):
        BucketLease(bucket, HOUR, None)
    with contextlib.closing(AgentHeartbeat(bucket, first.record)) as agent:
        observer.poll()
        now += HOUR
        agent._write()
        observer.poll()
        assert observer.is_supervisor_lost and not observer.is_free
    observer.poll()
    assert observer.is_free
    second = BucketLease(bucket, HOUR, observer.stored)
    with pytest.raises(WriteConflict):
        BucketLease(bucket, HOUR, observer.stored)
    first.close(0)
    assert lost
    check_holder(bucket, second.record.launch)
    second.close(None)


def test_an_outage_expires_no_lease(s3, url):
    bucket = Bucket(url)
    now = 0.0
    observer = BucketObserver(bucket, HOUR, lambda: now)
    BucketLease(bucket, HOUR, None).close(None)
    observer.poll()
    with s3.outage():
        now += 2 * HOUR
        observer.poll()
        assert observer.error is not None and not observer.is_free
    observer.poll()
    assert not observer.is_supervisor_lost


def test_a_killed_agent_is_no_successor_but_an_outage_proves_nothing(s3, url, monkeypatch):
    bucket = Bucket(url)
    lease = BucketLease(bucket, HOUR, None)
    assert lease.has_agents() is False
    with contextlib.closing(AgentHeartbeat(bucket, lease.record)):
        assert lease.has_agents()
        stale = {
            key: replace(o, time=o.time - 2 * HOUR) for key, o in bucket.list("agents").items()
        }
        monkeypatch.setattr(bucket, "list", lambda _: stale)
        assert lease.has_agents() is False
        with s3.outage(), pytest.raises(BucketError):
            lease.update()
        assert lease.has_agents() is None
    lease.close(None)


def test_only_an_outage_is_awaited_at_the_start(s3, url, monkeypatch):
    with s3.outage():
        with pytest.raises(ResumableStop, match="Cannot reach"):
            Bucket(url).check(0.01)
        Bucket(url).check(HOUR, lambda _: setattr(s3, "is_down", False))
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "a-wrong-credential")
    with pytest.raises(UsageError, match="Cannot use"):
        Bucket(url).check(HOUR)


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

    def upload(key, content):
        if next(remaining, None) is None:
            raise BucketError("killed")
        Bucket.upload(bucket, key, content)

    bucket.upload = upload
    with contextlib.suppress(LeaseLost):
        assert uploader.flush(0) == "killed"
    assert download(bucket, tmp_path / "copy") == {"state": b"old", "weights": b"old weights"}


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
        uploader = create_uploader(bucket, tmp_path / "run", damaged=damaged)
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


def test_status_keeps_watching_through_an_outage(s3, url, monkeypatch, capsys):
    bucket = Bucket(url)
    bucket.write("events.jsonl", b'{"kind":"start","time":1}\n')

    def toggle_outage(_seconds):
        s3.is_down = not s3.is_down
        if not s3.is_down:
            bucket.write("events.jsonl", b'{"kind":"end","time":2,"exit_code":0}\n')

    monkeypatch.setattr("shoal.cli.status.time", SimpleNamespace(sleep=toggle_outage))
    assert main(["status", url, "--watch", "--json"]) == 0
    shown = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [bool(status["read_error"]) for status in shown] == [False, True, False]
    assert shown[-1]["state"] == "finished"
    assert f"Cannot read {url}" in format_status(shown[1])


def test_status_and_resize_leave_no_copy(url, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Bucket(url).write("events.jsonl", b'{"kind":"end","time":1,"exit_code":75}\n')
    assert main(["status", url]) == 0
    assert main(["resize", url, "2"]) == 2
    assert f"--run-dir {url}" in capsys.readouterr().err
    assert not os.listdir()
