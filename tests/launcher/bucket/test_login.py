"""The search for AWS keys. Each case runs in a network that has only loopback, with an empty home."""

import json
import os
import re
import shutil
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from shoal._support.bucket import Bucket, BucketError
from shoal.errors import UsageError

ISOLATE = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-"]
URL = "s3://runs/a"


class Handler(BaseHTTPRequestHandler):
    def do_PUT(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        login = re.search(r"Credential=(\w+)/\d+/([\w-]+)/", self.headers["Authorization"]).groups()
        self.server.logins.append(login)
        body = b"<Error><Code>ExpiredToken</Code></Error>" * (login[0] in self.server.expired)
        self.send_response(400 if body else 200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", "1")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def write_keys(key_id):
    keys = f"aws_access_key_id = {key_id}\naws_secret_access_key = dummy-secret-key"
    Path(".aws/credentials").write_text(f"[lab]\n{keys}\n")


def check_profile(store):
    """Its keys, region and endpoint apply, and a new login replaces keys that have expired."""
    os.environ["AWS_PROFILE"] = "lab"
    write_keys("first")
    bucket = Bucket(URL)
    bucket.write("a", b"1")
    assert store.logins == [("first", "eu-north-1")]
    store.expired.add("first")
    with pytest.raises(UsageError, match=r"keys have expired \(ExpiredToken\). Log in again.$"):
        bucket.check()
    write_keys("second")
    until_written(bucket)
    assert store.logins[-1] == ("second", "eu-north-1")


def check_renewal(store):
    """Keys that are about to expire are renewed before a request fails."""

    def issue(key_id):
        expiration = (datetime.now(UTC) + timedelta(minutes=2)).isoformat()
        keys = {"AccessKeyId": key_id, "SecretAccessKey": "dummy-secret-key", "SessionToken": "t"}
        Path("issued.json").write_text(json.dumps({"Version": 1, "Expiration": expiration} | keys))

    os.environ["AWS_PROFILE"] = "renewed"
    issue("third")
    bucket = Bucket(URL)
    bucket.write("a", b"1")
    assert store.logins[-1][0] == "third"
    issue("fourth")
    while store.logins[-1][0] != "fourth":  # obstore keeps keys for a moment.
        bucket.write("a", b"1")


def check_refusals(_store):
    os.environ["AWS_PROFILE"] = "missing"
    with pytest.raises(UsageError, match=r"profile \(missing\) could not be found"):
        Bucket(URL)
    os.environ["AWS_PROFILE"] = "keyless"
    with pytest.raises(UsageError, match=f"Cannot use {URL}: found no AWS keys"):
        Bucket(URL).check(wait_seconds=3600)


def until_written(bucket):
    while True:
        try:
            return bucket.write("a", b"1")
        except BucketError as error:  # obstore keeps keys for a moment.
            assert "expired" in str(error)


def run_checks():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as store:
        store.logins, store.expired = [], set()
        threading.Thread(target=store.serve_forever, daemon=True).start()
        place = f"region = eu-north-1\nendpoint_url = http://127.0.0.1:{store.server_port}\n"
        os.mkdir(".aws")
        Path(".aws/config").write_text(
            f"[profile lab]\n{place}[profile keyless]\n{place}"
            f"[profile renewed]\n{place}credential_process = cat issued.json\n"
        )
        for check in (check_profile, check_renewal, check_refusals):
            check(store)
            print(check.__name__)


@pytest.mark.release_check
def test_a_bucket_takes_the_login_of_the_aws_command_line(tmp_path):
    from tests.prerequisites import require

    can_isolate = shutil.which("unshare") and subprocess.call([*ISOLATE, "true"]) == 0
    require(can_isolate, "No network namespace can be made")
    variables = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "AWS_ALLOW_HTTP": "true"}
    variables["AWS_EC2_METADATA_DISABLED"] = "true"
    command = [*ISOLATE, sys.executable, __file__]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, timeout=100)
    assert done.returncode == 0, done.stderr.decode()
    assert done.stdout.split() == [b"check_profile", b"check_renewal", b"check_refusals"]


if __name__ == "__main__":
    run_checks()
