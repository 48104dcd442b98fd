"""A real S3 server (SeaweedFS) on loopback, behind a proxy that can interrupt the service."""

import contextlib
import json
import shutil
import socket
import socketserver
import subprocess
import threading

import pytest

from shoal._support.bucket import Bucket
from shoal._support.processes import die_with_parent
from shoal.errors import UsageError
from tests.launcher.supervised import until
from tests.prerequisites import require
from tests.support.processes import reserve_port

KEY_ID = "dummy-key-id"
SECRET = "dummy-secret-key"
BUCKET = "runs"


class Proxy(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 64

    def __init__(self, target_port):
        super().__init__(("127.0.0.1", 0), None)
        self.target = ("127.0.0.1", target_port)
        self.is_down = False

    @contextlib.contextmanager
    def serving(self):
        with self:
            threading.Thread(target=self.serve_forever, daemon=True).start()
            try:
                yield self
            finally:
                self.shutdown()

    def finish_request(self, request, _):
        def copy(source, target):
            with contextlib.suppress(OSError):
                target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while (data := source.recv(1 << 20)) and not self.is_down:
                    target.sendall(data)
            for end in (source, target):
                with contextlib.suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)

        with contextlib.suppress(OSError), socket.create_connection(self.target) as upstream:
            replies = threading.Thread(target=copy, args=(upstream, request), daemon=True)
            replies.start()
            copy(request, upstream)
            replies.join()

    @contextlib.contextmanager
    def outage(self):
        self.is_down = True
        try:
            yield
        finally:
            self.is_down = False

    @property
    def environment(self):
        """With keys and an endpoint, the client never asks a metadata address."""
        return {
            "AWS_ACCESS_KEY_ID": KEY_ID,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.server_address[1]}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }


@contextlib.contextmanager
def serve_s3(directory):
    """Yield the proxy of a server with one bucket, and point this process's client at it."""
    require(shutil.which("weed"), "SeaweedFS is not installed")
    credentials = [{"accessKey": KEY_ID, "secretKey": SECRET}]
    identity = {"name": "test", "credentials": credentials, "actions": ["Read", "Write", "List"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    parts = ("master", "volume", "filer", "s3")
    ports = {f"{part}.{kind}": reserve_port() for part in parts for kind in ("port", "port.grpc")}
    command = [
        *("weed", "server", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-dir=."),
        *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-master.peers=none"),
        *("-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock", "-volume.minFreeSpace=0"),
        *("-master.volumeSizeLimitMB=256", "-volume.max=64"),
        *(f"-{name}={port}" for name, port in ports.items()),
    ]
    master = f"-master=127.0.0.1:{ports['master.port']}.{ports['master.port.grpc']}"
    with contextlib.ExitStack() as stack:
        log = stack.enter_context((directory / "weed.log").open("wb"))
        output = {"cwd": directory, "stdout": log, "stderr": log}
        server = stack.enter_context(
            subprocess.Popen(command, preexec_fn=die_with_parent, **output)
        )
        stack.callback(server.kill)
        proxy = stack.enter_context(Proxy(ports["s3.port"]).serving())
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for name, value in proxy.environment.items():
            patch.setenv(name, value)

        patch.setattr("shoal._support.bucket.WRITE_INTERVAL_SECONDS", 0.0)  # SeaweedFS has no limit

        def is_ready():
            assert server.poll() is None, (directory / "weed.log").read_text()
            with contextlib.suppress(OSError, UsageError):
                socket.create_connection(proxy.target).close()
                create = f"s3.bucket.create -name {BUCKET}\n".encode()
                subprocess.run(["weed", "shell", master], input=create, timeout=60, **output)
                Bucket(f"s3://{BUCKET}/ready").check()
                return True
            return False

        until(is_ready, "the S3 server", 90)
        yield proxy
