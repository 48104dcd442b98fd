"""Who gets the token of a run in a bucket."""

import contextlib
import json
from dataclasses import replace

import pytest

from shoal._support.bucket import Bucket, BucketError
from shoal.cli import main
from shoal.errors import UsageError
from shoal.launcher.membership.registry import WorkerRegistry
from shoal.launcher.storage.bucket import admission
from shoal.launcher.storage.bucket.copy import find_supervisor
from shoal.launcher.storage.bucket.storage import BucketStorage
from shoal.launcher.storage.lease import HeldLease, LeaseRecord
from shoal.launcher.supervisor.server import ControlHandlers, ControlServer

TOKEN = "the-marked-token-of-this-run"


@pytest.fixture
def written(memory_url, monkeypatch):
    """All that the bucket has ever held."""
    contents = []

    def recording(write):
        return lambda bucket, key, content, *rest: (
            contents.append(key.encode() + content) or write(bucket, key, content, *rest)
        )

    for method in ("write", "replace"):
        monkeypatch.setattr(Bucket, method, recording(getattr(Bucket, method)))
    return contents


@pytest.fixture
def supervisor(written, memory_url, tmp_path, monkeypatch):
    monkeypatch.setattr(admission, "ANSWER_SECONDS", 0.01)
    monkeypatch.setattr(admission, "_POLL_SECONDS", 0.01)
    monkeypatch.setattr(admission, "WAIT_SECONDS", 60.0)
    monkeypatch.delenv("SHOAL_TOKEN", raising=False)
    handlers = ControlHandlers(WorkerRegistry(start=1), dict, dict)
    with (
        contextlib.closing(ControlServer("127.0.0.1", 0, TOKEN, handlers)) as server,
        contextlib.closing(BucketStorage(Bucket(memory_url), tmp_path, 0, print)) as storage,
    ):
        server.start()
        record = LeaseRecord(seconds=3600, address=f"127.0.0.1:{server.port}", token=TOKEN)
        lease = HeldLease(storage.lease, record, storage.lease.read())
        storage.prepare_supervisor(lease, "", has_survivors=False, is_wanted=lambda: False)
        yield storage, record
        lease.release(0, hands_over=False)


def test_a_writer_gets_the_token_and_the_bucket_never_holds_it(supervisor, written, memory_url):
    storage, record = supervisor
    assert storage.lease.read().record == replace(record, token="")
    assert storage.request_token(storage.lease.read().record) == TOKEN
    assert main(["resize", memory_url, "1"]) == 0
    assert any(content.startswith(b"joins/") for content in written)
    assert not any(TOKEN.encode() in content for content in written)
    assert storage.bucket.list("joins") == {}


def test_a_reader_sees_the_state_and_needs_the_token_for_control(
    supervisor, memory_url, monkeypatch, capsys
):
    def refuse(*_):
        raise BucketError("AccessDenied")

    monkeypatch.setattr(Bucket, "write", refuse)
    capsys.readouterr()
    assert main(["status", memory_url, "--json"]) == 0
    output = capsys.readouterr()
    status = json.loads(output.out)
    assert (status["state"], status["has_supervisor"], output.err) == ("running", False, "")
    assert main(["resize", memory_url, "1"]) == 2
    assert "use keys that may write there, or set its SHOAL_TOKEN" in capsys.readouterr().err
    monkeypatch.setenv("SHOAL_TOKEN", TOKEN)
    assert main(["resize", memory_url, "1"]) == 0


def test_a_damaged_request_keeps_nobody_out(supervisor):
    storage, record = supervisor
    for name in ("0" * 64, "notes.txt"):
        storage.bucket.write(f"joins/{record.launch}/{name}", b"")
    assert storage.request_token(record) == TOKEN
    assert not any(each.size_bytes for each in storage.bucket.list("joins").values())


def test_the_token_in_an_earlier_releases_lease_is_not_used(memory_url, monkeypatch):
    monkeypatch.setattr(admission, "WAIT_SECONDS", 0.0)
    monkeypatch.delenv("SHOAL_TOKEN", raising=False)
    lease = {"launch": "a" * 16, "seconds": 10, "address": "127.0.0.1:1", "token": TOKEN}
    Bucket(memory_url).write("lease.json", json.dumps(lease).encode())
    with pytest.raises(UsageError, match="does not answer"):
        find_supervisor(memory_url)
    assert list(Bucket(memory_url).list()) == ["lease.json"]
