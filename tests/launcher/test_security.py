"""Every listener of a real run, asked without the token."""

import contextlib
import http.client
import json
import os
import ssl
from pathlib import Path

import pytest

from shoal.distributed.control.http import TOKEN_HEADER
from tests.distributed.control.test_security import make_certificate
from tests.launcher.supervised import until

pytestmark = pytest.mark.processes

# Each worker writes down the port of its Gloo device, the one listener that is not shoal's.
SCRIPT = """
import os, pathlib, time, torch, shoal
here = pathlib.Path(__file__).parent
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with shoal.init(model, optimizer, sync=shoal.sync.Leader(sync_every=2)) as fleet:
    for _ in fleet.epochs(1):
        for x in fleet.batches(torch.randn(64, 4), local_batch=2):
            fleet.backward(model(x).square().mean())
            fleet.step()
            if fleet.step_count >= 8 and not (here / "finish").exists():
                port = fleet._session.world._rendezvous.group.port
                (here / f"gloo-{port}").touch()
                while not (here / "finish").exists():
                    time.sleep(0.02)
"""
ROUTES = ["POST /status", "POST /quorum", "POST /get", "POST /set", "GET /where", "GET /latest"]


def find_listeners(pids):
    """Return the addresses and ports at which these processes listen."""
    sockets = set()
    for descriptor in (path for pid in pids for path in Path(f"/proc/{pid}/fd").iterdir()):
        with contextlib.suppress(FileNotFoundError):
            sockets.add(os.readlink(descriptor))
    tables = [path for path in map(Path, ("/proc/net/tcp", "/proc/net/tcp6")) if path.exists()]
    rows = [line.split() for path in tables for line in path.read_text().splitlines()[1:]]
    own = [row[1].split(":") for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in sockets]
    return {(address, int(port, 16)) for address, port in own}


def test_no_listener_answers_without_the_token(run, tmp_path):
    certificate = make_certificate(tmp_path)
    one = run(SCRIPT, "--workers=2", f"--tls-cert={certificate}")
    until(lambda: len(list(tmp_path.glob("gloo-*"))) == 2 or one.process.poll(), "training", 120)
    listeners = find_listeners([one.process.pid, *one.pids().values()])
    assert {address for address, _ in listeners} == {"0100007F"}, one.err
    gloo = {int(path.name[5:]) for path in tmp_path.glob("gloo-*")}
    ports = {port for _, port in listeners} - gloo
    assert len(ports) >= 5, "the supervisor, and each worker's state and weight servers"
    token = json.loads((one.run_dir / "control.json").read_text())["token"]
    context = ssl.create_default_context(cafile=certificate)
    context.check_hostname = False

    def ask(port, route, headers):
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=30, context=context)
        with contextlib.closing(connection):
            connection.request(*route.split(), b"{}", headers)
            return connection.getresponse().status

    for port in ports:
        for headers in ({}, {TOKEN_HEADER: "another"}, {"X-Shoal-Proof": ""}):
            assert {ask(port, route, headers) for route in ROUTES} <= {401, 403}
        assert {ask(port, route, {TOKEN_HEADER: token}) for route in ROUTES} <= {200, 400, 404}
    one.finish()
    assert one.wait() == 0, one.err
