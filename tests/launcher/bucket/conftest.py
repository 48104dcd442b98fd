import secrets
from types import SimpleNamespace

import pytest
from obstore.store import MemoryStore

from shoal._support.bucket import Bucket
from shoal._support.bucket_requests import serve_requests
from tests.launcher.bucket.server import BUCKET, serve_s3


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with serve_s3(tmp_path_factory.mktemp("s3")) as proxy:
        yield proxy


@pytest.fixture
def memory_url(monkeypatch):
    """The URL of a store in this process's memory, which has no limit on writes."""
    store = MemoryStore()
    monkeypatch.setattr("shoal._support.bucket.find_login", lambda: SimpleNamespace(settings={}))
    monkeypatch.setattr("obstore.store.from_url", lambda *_, **__: store)
    monkeypatch.setattr("shoal._support.bucket.WRITE_INTERVAL_SECONDS", 0.0)
    with serve_requests(Bucket("s3://memory/run")):  # This process also acts as its workers.
        yield "s3://memory/run"


@pytest.fixture
def url(s3):
    return f"s3://{BUCKET}/{secrets.token_hex(4)}/run"
