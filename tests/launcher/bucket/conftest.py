import secrets

import pytest

from tests.launcher.bucket.server import BUCKET, serve_s3


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with serve_s3(tmp_path_factory.mktemp("s3")) as proxy:
        yield proxy


@pytest.fixture
def url(s3):
    return f"s3://{BUCKET}/{secrets.token_hex(4)}/run"
